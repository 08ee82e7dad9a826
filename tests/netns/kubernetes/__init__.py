"""The host side of the Kubernetes add-on, without a cluster."""
