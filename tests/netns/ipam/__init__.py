"""The allocation of overlay addresses, and their conflicts."""
