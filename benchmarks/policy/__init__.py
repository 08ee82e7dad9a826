"""Benchmarks of network policy and of the port guards."""
