"""The replicated definitions of the services, and their VIPs."""
