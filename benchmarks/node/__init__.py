"""Benchmarks of a node's start, its idle cost and its outages."""
