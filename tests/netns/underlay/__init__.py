"""The paths between hosts: NAT, relays, path MTU, roaming and the host's other routes."""
