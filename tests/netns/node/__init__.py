"""The node's lifecycle and commands, and hosts that lack a resource."""
