"""Writes all of meshnet's nftables tables, at a cost that depends only on what has changed.

A `model.TableModel` records its own changes, and `writer.ModelWriter` sends only those.
"""
