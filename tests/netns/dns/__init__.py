"""The mesh's DNS service, as containers and hosts use it."""
