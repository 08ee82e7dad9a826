"""The enforcer: a helper process that runs the policy engine and writes its nftables tables.

Compiling rules would delay frames in the node's process, which therefore only forwards facts.
"""
