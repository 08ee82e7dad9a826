"""The sans-IO policy engine, which compiles policies and workloads into nftables state.

Native policies and Kubernetes' NetworkPolicy are two front ends that produce the same `model`.
"""
