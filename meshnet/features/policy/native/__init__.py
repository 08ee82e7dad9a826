"""Native policies: their file format, their replication, and the library class `Policies`."""
