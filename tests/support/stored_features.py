"""The commands that create, list and remove an object of each feature that stores state.

Each row's object has the name `probe`. In a command, ``{box}`` is the process id of a network
namespace, and ``{policy}`` the path of a file with `POLICY`.
"""

from typing import NamedTuple

POLICY = '[probe]\nselect = "name=nobody"\naccept = []\n'


class StoredFeature(NamedTuple):
    create: str
    show: str
    remove: str
    backup_file: str = ""
    """The file of `meshnet export` that has the object, unless it ends with its host."""
    is_local: bool = False
    """True if only the host that created the object lists it."""


STORED_FEATURES = {
    "dns": StoredFeature("dns add probe 198.51.100.1", "dns ls", "dns rm probe", "names.toml"),
    "dns/domains": StoredFeature(
        "dns forward probe 198.51.100.53", "dns forwards", "dns unforward probe", "domains.toml"
    ),
    "endpoints": StoredFeature("attach {box} --name probe", "ps", "detach {box}"),
    "ipam": StoredFeature("ipam allocate probe", "ipam show", "ipam release probe", is_local=True),
    "policy": StoredFeature(
        "policy apply {policy}", "policy show", "policy rm probe", "policies.toml"
    ),
    "routes": StoredFeature(
        "route add 198.51.100.0/24 --via probe --force",
        "route ls",
        "route rm 198.51.100.0/24",
        "routes.toml",
    ),
    "services": StoredFeature(
        "service create probe --port 80 --select name=nobody",
        "service ls",
        "service rm probe",
        "services.toml",
    ),
}
"""Each key starts with a package of `meshnet.features`."""
