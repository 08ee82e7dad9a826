"""Records of Services and EndpointSlices, and their join into Services with backends. Sans-IO."""

from collections.abc import Collection
from typing import NamedTuple, TypedDict

# The node decodes a Service with this many backends in about a millisecond.
MAX_BACKENDS = 1000
READY, UNREADY, TERMINATING = "ready", "unready", "terminating"
_STATES = (READY, UNREADY, TERMINATING)


class KubernetesService(NamedTuple):
    """A Service with its backends. ``addresses`` are its ClusterIPs; a headless one has none."""

    addresses: tuple[str, ...] = ()
    ports: tuple[tuple[str, int, int], ...] = ()
    """The protocol, the port, and the target port, which is 0 if it is unknown or varies."""
    backends: tuple[tuple[str, str, str], ...] = ()
    """The address, state and reason of each backend. That of an ExternalName is a DNS name."""


class ServiceSpec(NamedTuple):
    """A Service's own fields. A port is a name, a protocol, a number, and a target number or 0."""

    addresses: tuple[str, ...]
    ports: tuple[tuple[str, str, int, int], ...]
    external_name: str


class SliceEndpoint(NamedTuple):
    """An endpoint of an EndpointSlice. A dual-stack pod has the same ``identity`` in two slices."""

    identity: str
    address: str
    state: str
    is_serving: bool


class EndpointSlice(NamedTuple):
    """An EndpointSlice of the Service ``NAMESPACE/NAME``, with its port numbers by name."""

    service: str
    ports: dict[str, int]
    endpoints: tuple[SliceEndpoint, ...]


class _Port(TypedDict, total=False):
    name: str | None
    protocol: str | None
    port: int | None
    targetPort: int | str | None


class _Spec(TypedDict, total=False):
    type: str
    clusterIPs: list[str] | None
    externalName: str
    ports: list[_Port] | None


class ServiceObject(TypedDict, total=False):
    """The relevant fields of a v1 Service."""

    spec: _Spec


class _Metadata(TypedDict, total=False):
    namespace: str
    labels: dict[str, str] | None


class _Reference(TypedDict, total=False):
    uid: str


class _Conditions(TypedDict, total=False):
    ready: bool | None
    serving: bool | None
    terminating: bool | None


class _Endpoint(TypedDict, total=False):
    addresses: list[str]
    conditions: _Conditions | None
    targetRef: _Reference | None


class EndpointSliceObject(TypedDict, total=False):
    """The relevant fields of a discovery.k8s.io/v1 EndpointSlice."""

    metadata: _Metadata
    addressType: str
    ports: list[_Port] | None
    endpoints: list[_Endpoint] | None


def parse_service(service: ServiceObject) -> ServiceSpec:
    """Extract the record of a Service. Raises KeyError if it has no spec."""
    spec, ports = service["spec"], []
    for each in spec.get("ports") or ():
        number, protocol = each["port"] or 0, (each.get("protocol") or "TCP").lower()
        target = each.get("targetPort") or number
        target = target if isinstance(target, int) else 0
        ports.append((each.get("name") or "", protocol, number, target))
    return ServiceSpec(
        tuple(each for each in spec.get("clusterIPs") or () if each != "None"),
        tuple(ports),
        spec.get("externalName", "") if spec.get("type") == "ExternalName" else "",
    )


def parse_endpoint_slice(item: EndpointSliceObject) -> EndpointSlice:
    """Extract the record of an EndpointSlice. Raises KeyError if it has no namespace."""
    metadata = item["metadata"]
    name = (metadata.get("labels") or {}).get("kubernetes.io/service-name", "")
    ports = {
        p.get("name") or "": number for p in item.get("ports") or () if (number := p.get("port"))
    }
    # kube-proxy ignores slices of the deprecated address type FQDN.
    endpoints = item.get("endpoints") if item.get("addressType") != "FQDN" else None
    parsed = tuple(_parse_endpoint(each) for each in endpoints or () if each.get("addresses"))
    return EndpointSlice(f"{metadata['namespace']}/{name}", ports, parsed)


def _parse_endpoint(endpoint: _Endpoint) -> SliceEndpoint:
    # The API defines absent `ready` and `serving` conditions as true.
    address, conditions = endpoint["addresses"][0], endpoint.get("conditions") or {}
    state = READY
    if conditions.get("ready") is False:
        state = TERMINATING if conditions.get("terminating") else UNREADY
    identity = (endpoint.get("targetRef") or {}).get("uid") or address
    return SliceEndpoint(identity, address, state, conditions.get("serving") is not False)


def join_service(spec: ServiceSpec, slices: Collection[EndpointSlice]) -> KubernetesService:
    """Combine a Service with its EndpointSlices."""
    ports = []
    for name, protocol, number, target in spec.ports:
        # The slices resolve a named target port, which may differ between pods.
        targets = {each.ports[name] for each in slices if name in each.ports} or {target}
        ports.append((protocol, number, targets.pop() if len(targets) == 1 else 0))
    if spec.external_name:
        return KubernetesService((), tuple(ports), ((spec.external_name, READY, "ExternalName"),))
    return KubernetesService(spec.addresses, tuple(ports), _list_backends(slices))


def _list_backends(slices: Collection[EndpointSlice]) -> tuple[tuple[str, str, str], ...]:
    """List each backend once, by its IPv4 address if it has one, and the ready ones first."""
    unique: dict[str, SliceEndpoint] = {}
    for each in sorted(
        (endpoint for item in slices for endpoint in item.endpoints),
        key=lambda each: (_STATES.index(each.state), ":" in each.address, each.address),
    ):
        unique.setdefault(each.identity, each)
    has_ready = any(each.state == READY for each in unique.values())
    return tuple(_judge(each, has_ready) for each in list(unique.values())[:MAX_BACKENDS])


def _judge(endpoint: SliceEndpoint, has_ready: bool) -> tuple[str, str, str]:
    # Without a ready endpoint, kube-proxy uses the terminating ones that still serve (KEP-1669).
    if endpoint.state == TERMINATING and endpoint.is_serving and not has_ready:
        return endpoint.address, READY, "its pod is terminating, but no other backend is ready"
    reasons = {UNREADY: "its pod is not ready", TERMINATING: "its pod is terminating"}
    return endpoint.address, endpoint.state, reasons.get(endpoint.state, "")
