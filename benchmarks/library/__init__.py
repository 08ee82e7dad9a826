"""Benchmarks of the library, and the clients and workloads that compare it with other systems."""
