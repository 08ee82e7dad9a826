"""Encryption, isolation, and the defences against spoofing and local users."""
