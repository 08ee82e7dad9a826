"""The node's nftables tables, and its coexistence with the host's firewall."""
