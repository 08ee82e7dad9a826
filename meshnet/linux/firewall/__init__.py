"""Owns every firewall rule that meshnet installs on a host.

Features describe the state that they want as a `tables.Ruleset`. `HostFirewall` adds the
`isolation_rules`, applies the difference, restores it after a flush, and removes it at the end.
The fast path's tables last as long as its tunnel devices, so it drives a `ModelWriter` itself.
"""
