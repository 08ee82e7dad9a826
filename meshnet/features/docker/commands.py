"""``meshnet docker network``: creates a Docker network that uses the mesh's drivers."""

from __future__ import annotations

import contextlib
import json
import shlex
import shutil
from itertools import pairwise
from typing import Any, cast

import click

from meshnet.cli.group import CommandGroup
from meshnet.cli.options import node_options
from meshnet.client import Client
from meshnet.containers.address_spec import MULTICAST_OPTION, parse_multicast_option
from meshnet.errors import ConfigError
from meshnet.features.docker import DRIVER, NETWORK_ROUTE
from meshnet.linux.resolv_conf import RESOLV_CONF, read_resolver, split_line
lazy from meshnet.containers.targets import run_runtime_cli


@click.group(cls=CommandGroup)
def docker() -> None:
    """Manage Docker networks on the mesh. The node must run with --docker.

    Examples:
      $ meshnet docker network

    Manual:
      docs/guides/docker.md
    """


@docker.command()
@click.argument("name", default="mesh")
@click.option("--subnet", default="", metavar="CIDR", help="Subnet of the mesh's range to use.")
@click.option("--ipv6", is_flag=True, help="Also assign IPv6 addresses to containers.")
@click.option(
    "--multicast-route/--no-multicast-route",
    default=None,
    help="Route its containers' multicast traffic to the mesh (the default).",
)
@click.option(
    "--env", "as_env", is_flag=True, help="Print variables for a shell or Compose's .env."
)
@node_options
def network(
    name: str,
    subnet: str,
    ipv6: bool,
    multicast_route: bool | None,
    as_env: bool,
    client: Client,
    as_json: bool,
) -> None:
    """Create the network NAME (default: mesh) for `docker run --network`. Run on each host.

    The command keeps an existing network, and prints how to run a container on it. --json prints
    `network`, `subnets`, `name_server` (the host's overlay address) and `dns_options`. --env prints
    two variables: `MESH` has the options of `docker run`, and MESH_DNS_SEARCH the mesh's domain
    followed by the host's search domains.

    Examples:
      $ meshnet docker network
      $ meshnet docker network backend --subnet 10.32.5.0/24
      $ meshnet docker network --env >> .env

    Manual:
      docs/guides/docker.md
    """
    if as_env and as_json:
        raise click.UsageError("--env and --json select different formats: remove one")
    response = client.call("POST", NETWORK_ROUTE, {"subnet": subnet})
    if shutil.which("docker") is None:
        raise ConfigError("command `docker` not found: install Docker")
    if ipv6 and not response["ipv6_subnet"]:
        raise ConfigError("the mesh's range has no paired IPv6 subnet: remove --ipv6")
    subnets = [response["subnet"], *([response["ipv6_subnet"]] if ipv6 else [])]
    networks = _list_networks()
    existing = {
        key: [pool["Subnet"] for pool in each["IPAM"]["Config"]] for key, each in networks.items()
    }
    if name not in existing:
        for other in (other for other, used in existing.items() if response["subnet"] in used):
            raise ConfigError(f"network {other} has {response['subnet']}: choose another --subnet")
        args = ["-d", DRIVER, "--ipam-driver", DRIVER, *(f"--subnet={each}" for each in subnets)]
        args += ["--ipv6"] if ":" in subnets[-1] else []
        args += [f"--opt={MULTICAST_OPTION}=false"] if multicast_route is False else []
        _run_docker("network", "create", *args, "--", name)
    elif (subnet or ipv6) and sorted(existing[name]) != sorted(subnets):
        mismatch = f"{' and '.join(existing[name])}, not {' and '.join(subnets)}"
        raise ConfigError(
            f"network {name} has {mismatch}: to change it, run docker network rm {name}"
        )
    elif multicast_route not in (None, parse_multicast_option(networks[name]["Options"] or {})):
        state = "no" if multicast_route else "a"
        raise ConfigError(
            f"network {name} has {state} multicast route: "
            f"to change it, run docker network rm {name}"
        )
    subnets, server = existing.get(name, subnets), response["name_server"]
    options = _build_dns_options(client, server) if server else []
    if as_json:
        result = {"network": name, "subnets": subnets, "name_server": server}
        click.echo(json.dumps(result | {"dns_options": options}))
        return
    if as_env:
        domains = (value for option, value in pairwise(options) if option == "--dns-search")
        click.echo()  # The file to which the user appends may lack a final newline.
        click.echo(f"MESH={shlex.quote(' '.join(['--network', name, *options]))}")
        click.echo(f"MESH_DNS_SEARCH={shlex.quote(' '.join(domains))}")
        return
    click.echo(f"network {name} has {' and '.join(subnets)}")
    click.echo(shlex.join(["docker", "run", "--network", name, *options, "IMAGE"]))


def _build_dns_options(client: Client, server: str) -> list[str]:
    """Return the options with which a container resolves mesh names through ``server``.

    With `options ndots` on the host, Docker's embedded resolver forwards no single-label query, so
    short names need the search domain. `--dns-search` replaces the host's domains, which follow it.
    """
    dns = cast("dict[str, Any]", client.report())["dns"]
    options = ["--dns", dns.get("well_known_address") or server]
    for domain in dict.fromkeys((dns["domain"], *read_resolver().search)):
        options += ["--dns-search", domain]
    return options + _build_ndots_options()


def _build_ndots_options() -> list[str]:
    """Return the options that replace Docker's `ndots:0`, and keep the host's other options.

    With `ndots:0`, Docker's resolver answers a service's short name with the local replicas.
    """
    inherited: list[str] = []
    with contextlib.suppress(OSError):
        lines = filter(None, map(split_line, RESOLV_CONF.read_text(errors="replace").splitlines()))
        inherited = [each for keyword, *values in lines if keyword == "options" for each in values]
    kept = [each for each in inherited if each != "ndots:0"]
    if any(each.startswith("ndots:") for each in kept):
        return []
    return [word for each in (*kept, "ndots:1") for word in ("--dns-opt", each)]


def _list_networks() -> dict[str, Any]:
    """Return the description of each Docker network that uses the meshnet driver, by name."""
    ids = _run_docker("network", "ls", "-q", "--filter", f"driver={DRIVER}").split()
    found: list[Any] = json.loads(_run_docker("network", "inspect", *ids)) if ids else []
    return {each["Name"]: each for each in found}


def _run_docker(*args: str) -> str:
    try:
        return run_runtime_cli("docker", *args)
    except ConfigError as error:
        raise ConfigError(f"docker {' '.join(args[:2])}: {error}") from None
