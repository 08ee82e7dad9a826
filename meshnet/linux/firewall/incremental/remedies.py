"""Explains why a program cannot write an nftables table."""

from __future__ import annotations

from meshnet.linux import kernel
from meshnet.linux.firewall.incremental.writer import exceeds_send_buffer


def explain_table_error(error: str) -> str:
    """Return the cause of a `ModelWriter` error, followed by a sentence with the remedy."""
    if exceeds_send_buffer(error):
        return (
            "its nftables transaction exceeds the netlink send buffer of a user namespace. "
            "Raise the sysctls net.core.wmem_default and net.core.wmem_max, or run it as root."
        )
    return f"{error}. {kernel.find_remedy(error)[0]}"
