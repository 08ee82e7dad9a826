"""The `kubernetes` tier, and the real cluster that it runs on (cluster.py)."""
