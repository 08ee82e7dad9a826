"""Validates and resolves the settings for the connection to the API server."""

from __future__ import annotations

import os
import re
from pathlib import Path
from urllib.parse import urlsplit

from meshnet.errors import ConfigError

# An RFC 1123 subdomain, which Kubernetes requires of a Node's name. It is safe in a URL path.
_OBJECT_NAME = re.compile(r"[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?")
_NAMESPACE_NAME = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_VISIBLE_ASCII = re.compile(r"[!-~]+")


def parse_node_name(text: str) -> str:
    """Validate the name of a Node, or "" for none. Raises ValueError."""
    if text and not _OBJECT_NAME.fullmatch(text):
        raise ValueError("expected the name of a Node, as `kubectl get nodes` prints it")
    return text


def parse_namespace_name(text: str) -> str:
    """Validate the name of a namespace. Raises ValueError."""
    if not _NAMESPACE_NAME.fullmatch(text):
        raise ValueError("expected the name of a namespace, as `kubectl get namespaces` prints it")
    return text


def parse_server_url(text: str) -> str:
    """Validate an API server's URL, or "" for the default. Raises ValueError.

    >>> parse_server_url("https://[fd00::1]:6443/")
    'https://[fd00::1]:6443'
    """
    try:
        url = urlsplit(text)
        # Plain HTTP would expose the service account's token and the mesh's key.
        is_valid = url.scheme == "https" and bool(url.hostname) and url.port != 0
    except ValueError:
        is_valid = False
    if text and not (is_valid and _VISIBLE_ASCII.fullmatch(text) and not {*"@?#"} & {*text}):
        raise ValueError("expected an HTTPS URL, such as https://192.0.2.1:6443")
    return text.rstrip("/")


def find_server_url(configured: str) -> str:
    """Return ``configured``, or else the in-cluster URL of the API server. Raises ConfigError."""
    if configured:
        return configured
    host = os.environ.get("KUBERNETES_SERVICE_HOST", "")
    port = os.environ.get("KUBERNETES_SERVICE_PORT") or "443"
    if not host:
        raise ConfigError(
            "cannot find the Kubernetes API server, as KUBERNETES_SERVICE_HOST is not set: "
            "run in a pod, or set --api-server"
        )
    url = f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
    try:
        return parse_server_url(url)
    except ValueError:
        raise ConfigError(
            f"invalid API server address {url!r} in KUBERNETES_SERVICE_HOST and "
            "KUBERNETES_SERVICE_PORT: correct them, or set --api-server"
        ) from None


def read_credential(directory: Path, name: str) -> str:
    """Return the text of ``ca.crt``, ``namespace`` or ``token``, stripped. Raises ConfigError."""
    path = directory / name
    try:
        text = path.read_text(encoding="utf-8-sig", errors="replace").strip()
    except OSError as error:
        reason = error.strerror
    else:
        if text and (name == "ca.crt" or _VISIBLE_ASCII.fullmatch(text)):
            return text
        reason = "it is not a single word of ASCII characters" if text else "it is empty"
    raise ConfigError(
        f"cannot read {path}: {reason}; mount the service account's token in the pod, "
        "or set --kubernetes-credentials"
    )
