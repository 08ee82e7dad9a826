"""Frame forwarding: the TAP device, the bridge, the workers and the kernel's fast paths."""
