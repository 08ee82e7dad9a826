"""The container networks, loads and rows that `kernel_path.py` compares."""
