"""Packages, installation, upgrades, migrations and removal."""
