"""Access to the Kubernetes API server.

The `helper` process runs a `reflector` per resource on top of the `client`, and exchanges
`messages` with the node. Those three modules need the extra ``kubernetes``; the node imports only
the others, which use the standard library alone.
"""
