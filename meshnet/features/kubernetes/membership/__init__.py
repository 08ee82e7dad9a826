"""Derives the mesh's membership from the cluster: the key, the dial targets and peer removal.

`keyring`, `secret`, `tracker` and `targets` are sans-IO. `rotation` and `dialler` drive them.
`service` runs those drivers in a node, and removes the peers of deleted Nodes.
"""
