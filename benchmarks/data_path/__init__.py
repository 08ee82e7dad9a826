"""Benchmarks of frame forwarding, in user space and on the fast path."""
