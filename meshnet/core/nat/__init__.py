"""NAT traversal: discovers public endpoints, classifies NATs and punches direct paths."""
