"""Attaching containers: `meshnet attach`, the plugins, the Docker driver and Compose."""
