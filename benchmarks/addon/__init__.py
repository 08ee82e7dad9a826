"""Benchmarks of the Kubernetes add-on."""
