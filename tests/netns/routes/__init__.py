"""Subnet routes, through gateways into other networks."""
