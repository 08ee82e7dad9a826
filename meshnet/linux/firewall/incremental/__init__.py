"""Maintains nftables tables that are too large to rebuild or compare at every change.

A `model.TableModel` records its own changes, and `writer.ModelWriter` sends only those.
"""
