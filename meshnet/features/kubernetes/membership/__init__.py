"""Derives the mesh's membership from the cluster: the key, the dial targets and peer removal.

`keyring`, `secret`, `roster` and `targets` are sans-IO. `rotation`, `dialler` and `reclaimer` drive
them, and `service` runs the drivers in a node.
"""
