"""The live view: its sampling, its resource usage figures and its page."""
