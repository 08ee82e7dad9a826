"""Services: their load balancer, backends, health checks and names."""
