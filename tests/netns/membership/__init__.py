"""Hosts that join, fail, return and leave, in open and locked meshes."""
