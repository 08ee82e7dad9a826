"""Benchmarks of attaching containers and programs, and of allocating their addresses."""
