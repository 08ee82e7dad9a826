"""What the container features, their commands and their plugins share. It needs no `Node`.

- Metadata: `labels` selects what is replicated, and `selectors` parses the queries on it.
- Runtimes: `docker_client` calls a runtime's API, and `watcher` and `run_states` follow its events.
- Namespaces: `targets` finds one, and `veth` and `container_dns` configure it per `address_spec`.
- Plugins: `plugin_common` and `host_ports` run in one, and `plugin_launcher` installs it.
"""
