"""Benchmarks of large meshes, and the components of `control_plane.py`."""
