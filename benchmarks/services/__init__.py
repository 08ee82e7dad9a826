"""Benchmarks of the load balancer, DNS and subnet routes."""
