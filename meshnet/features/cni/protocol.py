"""Parses CNI invocations and builds their results (CNI specification 1.1.0), without I/O."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping, Sequence
from ipaddress import ip_interface
from typing import Any

from meshnet.containers.address_spec import get_default_routes
from meshnet.values import Value
lazy from meshnet.containers.labels import POD_NAME, POD_NAMESPACE, POD_UID, select_labels
lazy from meshnet.containers.plugin_common import AttachResult

VERSIONS = ("0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0")
# Section 5, "Error". Codes from 100 are plugin-specific.
INCOMPATIBLE_VERSION, UNKNOWN_CONTAINER, INVALID_ENVIRONMENT = 1, 3, 4
IO_FAILURE, DECODING_FAILURE, INVALID_CONFIG = 5, 6, 7
TRY_AGAIN_LATER, NOT_AVAILABLE, LIMITED_CONNECTIVITY, IN_USE, CHECK_FAILED = 11, 50, 51, 100, 101
# The largest input is the attachment list for GC.
MAX_CONFIG_BYTES = 4 * 1024 * 1024
# Linux's PATH_MAX, minus the terminating NUL.
_MAX_PATH_CHARACTERS = 4095
# Keys of the plugin's configuration, which are true by default.
MULTICAST_ROUTE, PUBLISH_PORTS = "multicastRoute", "publishPorts"
KUBERNETES = "kubernetes"
"""The key that marks the pod network of the Kubernetes add-on. It is false by default."""

BANDWIDTH = "bandwidth"
"""The capability for rate limits (CONVENTIONS.md), and the reference plugin that implements it."""

# Section 2: each command, the version that introduced it, and its required variables.
_COMMANDS = {
    "ADD": ("0.3.0", ("CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME")),
    "DEL": ("0.3.0", ("CNI_CONTAINERID", "CNI_IFNAME")),
    "CHECK": ("0.4.0", ("CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME")),
    "STATUS": ("1.1.0", ()),
    "GC": ("1.1.0", ()),
}
_NAME = re.compile(r"[A-Za-z0-9][\w.-]*", re.ASCII)
_INTERFACE = re.compile(r"(?!\.\.?$)[!-.0-9;-~]{1,15}")
_ANY_NETWORK = {4: "0.0.0.0/0", 6: "::/0"}
_TYPE_NAMES = {
    dict: "an object",
    list: "a list",
    str: "a string",
    int: "an integer",
    bool: "true or false",
}


class CniError(Exception):
    """A failed CNI command, with the error ``code`` to report to the runtime."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


class Invocation(Value):
    """One CNI invocation. ``config`` is from standard input, and ``arguments`` from CNI_ARGS."""

    command: str
    version: str
    network: str
    container: str
    namespace: str
    interface: str
    arguments: Mapping[str, str]
    config: Mapping[str, Any]

    @property
    def runtime_config(self) -> Mapping[str, Any]:
        """The CNI capability arguments that the container runtime passes in ``runtimeConfig``."""
        return dict(get_field(self.config, "runtimeConfig", dict))


def get_field(fields: Mapping[str, Any], key: str, kind: type) -> Any:
    """Return a JSON field or ``kind()`` if missing. Raises CniError if it has another type.

    Keys are case-insensitive, as in Go: containerd sends ``HostPort``.
    """
    found = next((value for name, value in fields.items() if name.lower() == key.lower()), None)
    if found is not None and not isinstance(found, kind):
        raise CniError(INVALID_CONFIG, f"{key} must be {_TYPE_NAMES[kind]}")
    return found or kind()


def get_list(fields: Mapping[str, Any], key: str, kind: type) -> list[Any]:
    """Return a JSON field that is a list of ``kind``. Raises CniError for any other type."""
    return [get_field({key: each}, key, kind) for each in get_field(fields, key, list)]


def is_network_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None


def parse_config(data: bytes) -> dict[str, Any]:
    """Parse the CNI network configuration JSON. Raises CniError if it is invalid or too large."""
    if len(data) > MAX_CONFIG_BYTES:
        raise CniError(INVALID_CONFIG, f"the configuration exceeds {MAX_CONFIG_BYTES} bytes")
    try:
        config = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise CniError(DECODING_FAILURE, f"the configuration is not valid JSON: {error}") from None
    if not isinstance(config, dict):
        raise CniError(DECODING_FAILURE, "the configuration is not a JSON object")
    return config


def parse_call(variables: Mapping[str, str], config: Mapping[str, Any]) -> Invocation:
    """Validate the CNI environment variables and configuration. Raises CniError if invalid."""
    command, version = variables.get("CNI_COMMAND", ""), get_field(config, "cniVersion", str)
    if command not in _COMMANDS:
        raise CniError(
            INVALID_ENVIRONMENT, f"CNI_COMMAND is not one of VERSION, {', '.join(_COMMANDS)}"
        )
    first, required = _COMMANDS[command]
    if version not in (supported := VERSIONS[VERSIONS.index(first) :]):
        raise CniError(
            INCOMPATIBLE_VERSION,
            f"cniVersion {version[:20]!r}: {command} needs {', '.join(supported)}",
        )
    if missing := [name for name in required if not variables.get(name)]:
        raise CniError(INVALID_ENVIRONMENT, f"{', '.join(missing)} must be set")
    for name, pattern in (("CNI_CONTAINERID", _NAME), ("CNI_IFNAME", _INTERFACE)):
        if name in required and not pattern.fullmatch(variables[name]):
            raise CniError(INVALID_ENVIRONMENT, f"{name} is too long or has an invalid character")
    if "CNI_NETNS" in required and len(variables["CNI_NETNS"]) > _MAX_PATH_CHARACTERS:
        raise CniError(INVALID_ENVIRONMENT, f"CNI_NETNS exceeds {_MAX_PATH_CHARACTERS} characters")
    if not is_network_name(network := get_field(config, "name", str)):
        raise CniError(INVALID_CONFIG, "invalid network name: use letters, digits, _ . and -")
    get_field(config, "api", str)
    pairs = (each.partition("=") for each in variables.get("CNI_ARGS", "").split(";"))
    return Invocation(
        command,
        version,
        network,
        variables.get("CNI_CONTAINERID", ""),
        variables.get("CNI_NETNS", ""),
        variables.get("CNI_IFNAME", ""),
        {key: value for key, _, value in pairs},
        config,
    )


def get_conventional_args(call: Invocation) -> Mapping[str, Any]:
    """Return ``args.cni``, or nothing if it has another shape, as a plugin may ignore ``args``."""
    with contextlib.suppress(CniError):
        return dict(get_field(get_field(call.config, "args", dict), "cni", dict))
    return {}


def get_subnets(call: Invocation) -> list[str]:
    return list(filter(None, [get_field(call.config, "subnet", str)]))


def is_disabled(call: Invocation, key: str) -> bool:
    """Return True if the configuration sets a key to false. Raises CniError unless boolean."""
    values = [value for name, value in call.config.items() if name.lower() == key.lower()]
    return not get_field(call.config, key, bool) and False in values


def is_pod_network(call: Invocation) -> bool:
    """Return True if the network belongs to the Kubernetes add-on."""
    return call.config.get(KUBERNETES) is True


def get_mac(call: Invocation) -> str:
    from_args = get_conventional_args(call).get("mac")
    fallback = from_args if from_args and isinstance(from_args, str) else call.arguments.get("MAC")
    return str(get_field(call.runtime_config, "mac", str) or fallback or "")


def get_names(call: Invocation) -> list[str]:
    """Return unvalidated DNS names for the container; `ctr` passes only NAMESPACE-NAME as id."""
    name = call.arguments.get("K8S_POD_NAME", "")
    namespace = call.arguments.get("K8S_POD_NAMESPACE")
    if name and namespace not in (None, "", name):
        names = [name, f"{name}.{namespace}"] if namespace == "default" else [f"{name}.{namespace}"]
    elif name:
        names = [name]
    else:
        is_digest = re.fullmatch(r"[0-9a-f]{32,}", call.container)
        names = [] if is_digest else [call.container.removeprefix("default-")]
    return names + [each for each in _get_aliases(call) if each != call.container[:12]]


def _get_aliases(call: Invocation) -> list[str]:
    """Return the aliases, which are a list (CONVENTIONS.md), or with podman a list per network."""
    with contextlib.suppress(CniError):
        return get_list(call.runtime_config, "aliases", str)
    return get_list(get_field(call.runtime_config, "aliases", dict), call.network, str)


def get_hostname(call: Invocation) -> str:
    """Return the default host name of a podman container or a pod, as CNI passes no host name."""
    if call.container[:12] in _get_aliases(call):
        return call.container[:12]
    return call.arguments.get("K8S_POD_NAME", "") if "K8S_POD_UID" in call.arguments else ""


def get_other_addresses(call: Invocation) -> list[str]:
    """Return the addresses that earlier plugins of the chain have assigned to the container."""
    addresses = []
    for each in get_field(get_field(call.config, "prevResult", dict), "ips", list):
        with contextlib.suppress(ValueError, LookupError, TypeError):
            addresses.append(str(ip_interface(str(each["address"])).ip))
    return addresses


def get_labels(call: Invocation, label_keys: Sequence[str] = ()) -> dict[str, str]:
    """Return the pod's labels and those in ``args``, ignoring invalid ones (CONVENTIONS.md)."""
    requested, labels = [], {}
    with contextlib.suppress(CniError):
        requested = get_field(get_conventional_args(call), "labels", list)
    for each in requested:
        with contextlib.suppress(CniError):
            if isinstance(each, dict) and (key := get_field(each, "key", str)):
                labels[key] = get_field(each, "value", str)
    name, namespace = (call.arguments.get(key, "") for key in ("K8S_POD_NAME", "K8S_POD_NAMESPACE"))
    # podman passes any container's name as the pod name: alone, or also as namespace with no UID.
    if name and namespace and (name != namespace or "K8S_POD_UID" in call.arguments):
        labels |= {POD_NAME: name, POD_NAMESPACE: namespace}
        if uid := call.arguments.get("K8S_POD_UID"):
            labels[POD_UID] = uid
    return dict(select_labels(labels, label_keys))


def get_port_mappings(call: Invocation) -> list[dict[str, object]]:
    """Return a CNI invocation's port mappings in the format of ``POST /v1/attach``."""
    return [
        {
            "protocol": get_field(each, "protocol", str).lower() or "tcp",
            "host_address": get_field(each, "hostIP", str),
            "host_port": get_field(each, "hostPort", int),
            "port": get_field(each, "containerPort", int),
        }
        for each in get_list(call.runtime_config, "portMappings", dict)
        if get_field(each, "hostPort", int)  # Kubernetes also lists unpublished ports.
    ]


def get_valid_attachments(call: Invocation) -> list[tuple[str, str]]:
    """Return the (container, interface) pairs that CNI GC must keep. Raises CniError if invalid."""
    # The second key is from an early version of the specification, and libcni 1.2.0 uses it.
    for key in ("cni.dev/valid-attachments", "cni.dev/attachments"):
        if key in call.config:
            return [
                (get_field(each, "containerID", str), get_field(each, "ifname", str))
                for each in get_list(call.config, key, dict)
            ]
    # `cnitool gc` omits the key, and libcni has then already sent DEL for every cached attachment.
    return []


def build_result(call: Invocation, port: str, attached: AttachResult) -> dict[str, object]:
    """Build the CNI ADD result (spec section 5), extending earlier plugins' ``prevResult``."""
    previous, config = get_field(call.config, "prevResult", dict), attached.config
    names = (attached.bridge, port, call.interface)
    ours: list[dict[str, object]] = [
        {"name": name, "mac": mac} for name, mac in zip(names, attached.macs, strict=True)
    ]
    ours[-1] |= {"sandbox": call.namespace}
    ours[-1] |= {"mtu": config["mtu"]} if call.version >= "1.1" else {}
    interfaces, ips = get_field(previous, "interfaces", list) + ours, []
    default_routes = get_default_routes(config)
    gateways = {route["source"]: route["gateway"] for route in default_routes.values()}
    for address in config["addresses"]:
        ip: dict[str, object] = {"address": address, "interface": len(interfaces) - 1}
        if gateway := gateways.get(address.partition("/")[0]):
            ip["gateway"] = gateway
        ips.append(ip | ({"version": "6" if ":" in address else "4"} if call.version < "1" else {}))
    routes = [
        {"dst": _ANY_NETWORK[v], "gw": route["gateway"]} for v, route in default_routes.items()
    ]
    routes += config.get("routes", ())
    return {
        "cniVersion": call.version,
        "interfaces": interfaces,
        "ips": get_field(previous, "ips", list) + ips,
        "routes": get_field(previous, "routes", list) + routes,
        "dns": get_dns_override(call) or _build_dns(call, config["name_server"], config["domain"]),
    }


def _build_dns(call: Invocation, server: str, domain: str) -> dict[str, object]:
    """Combine the mesh's DNS server with the search domains and options that the call requests."""
    dns = {"nameservers": [server], "search": [domain]} if server else {}
    own, requested = (get_field(each, "dns", dict) for each in (call.config, call.runtime_config))
    for key, runtime_key in (("search", "searches"), ("options", "options")):
        if more := get_list(requested, runtime_key, str) or get_list(own, key, str):
            dns[key] = list(dict.fromkeys((*dns.get(key, ()), *more)))
    local_domain = get_field(own, "domain", str)
    return {**dns, **({"domain": local_domain} if local_domain else {})}


def get_dns_override(call: Invocation) -> dict[str, object]:
    """Return overriding DNS settings from the runtime, the network or an earlier plugin."""
    requested = get_field(call.runtime_config, "dns", dict)
    if servers := get_list(requested, "servers", str):
        search, options = get_list(requested, "searches", str), get_list(requested, "options", str)
        return {"nameservers": servers, "search": search, "options": options}
    for source in (call.config, get_field(call.config, "prevResult", dict)):
        if get_field(dns := get_field(source, "dns", dict), "nameservers", list):
            return dict(dns)
    return {}


def get_added_addresses(call: Invocation) -> list[str]:
    """Return the interface's addresses in the CNI ``prevResult``. Raises CniError if absent."""
    previous = get_field(call.config, "prevResult", dict)
    ours = [
        number
        for number, each in enumerate(get_list(previous, "interfaces", dict))
        if each.get("name") == call.interface and each.get("sandbox")
    ]
    if not ours:
        raise CniError(
            INVALID_CONFIG, f"CHECK requires the prevResult of ADD, with {call.interface}"
        )
    ips = get_list(previous, "ips", dict)
    return [get_field(ip, "address", str) for ip in ips if ip.get("interface") in ours]
