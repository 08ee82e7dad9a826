"""The clients, processes and workloads of test_library.py."""
