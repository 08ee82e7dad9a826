"""Gives every benchmark the programs that `make bench` has unpacked."""

from support.engines import add_unpacked_to_environment

add_unpacked_to_environment()
