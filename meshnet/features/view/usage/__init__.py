"""Measures the resource usage of this host and its containers, and lists their processes."""
