"""Assembles eBPF programs, and loads them and their maps without a compiler or libbpf."""
