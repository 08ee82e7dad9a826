"""Loads the kernel modules that the node needs. The systemd unit runs it outside the sandbox."""

from __future__ import annotations

import sys

from meshnet.linux.firewall.br_netfilter import load_module


def main() -> None:
    """Load br_netfilter, or exit with the cause of the failure."""
    if cause := load_module(is_kubernetes=False):
        sys.exit(f"cannot load br_netfilter{cause}; policies and services need that module")


if __name__ == "__main__":
    main()
