"""The programs of the Kubernetes add-on's pods (docs/guides/kubernetes.md).

``python -m meshnet.node.pod`` is the `launcher`, which is the node's service manager in its pod.
``python -m meshnet.node.pod.cleanup`` removes the add-on from a host.
"""
