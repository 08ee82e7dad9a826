"""Access to the Kubernetes API server.

The `helper` process runs a `reflector` per resource on top of the `client`, and exchanges
`messages` with the node. The node imports none of those three modules.
"""
