"""Counts the connections and DNS look-ups that fail on this host."""
