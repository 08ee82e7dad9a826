"""The eBPF flow cache, which repeats the bridge's decisions (docs/internals/flow-cache.md)."""
