"""A policy compiler with sample workloads, whose rules `nft_interpreter` evaluates."""

from functools import cache
from ipaddress import ip_address, ip_network

from meshnet.containers.selectors import parse_ports
from meshnet.features.policy.engine.compiler import Compiler
from meshnet.features.policy.engine.engine import judge_connection
from meshnet.features.policy.engine.rules import build_skeleton
from meshnet.features.policy.model import BridgePort, Guards, Policy, Rule, Workload, build_selector
from support.nft_interpreter import Trace, build_packet
from support.samples import mac

BRIDGE = "meshbr0"
NETWORKS = ip_network("10.32.0.0/16"), ip_network("fd00::/64")
LOCAL, REMOTE = ("host", "db", "web"), ("api", "other", "gateway")
"""``host`` and ``gateway`` are hosts, and the others are containers."""
ADDRESSES = {
    name: {4: f"10.32.0.{number}", 6: f"fd00::{number}"}
    for number, name in enumerate(LOCAL + REMOTE, 1)
} | {
    "secondary": {4: "172.18.0.2", 6: "fd18::2"},
    "outside": {4: "192.0.2.1", 6: "2001:db8::1"},
}
_build_skeleton = cache(build_skeleton)


def pack_addresses(name):
    return tuple(ip_address(each).packed for each in ADDRESSES[name].values())


def build_workload(name):
    is_host, number = name in ("host", "gateway"), list(ADDRESSES).index(name) + 1
    attributes = {"name": (name,), "kind": ("host" if is_host else "container",), "pod": ("no",)}
    has_port = name in LOCAL and not is_host
    return Workload(
        name,
        attributes,
        pack_addresses(name),
        is_local=name in LOCAL,
        port=BridgePort(number, f"veth{name}", mac(number)) if has_port else None,
        secondary=pack_addresses("secondary") if name == "db" else (),
    )


def allow(peer, *ports):
    """Build a rule for a container's name, a `Peer` or None. Without ports, it allows all."""
    if isinstance(peer, str):
        peer = build_selector(name=peer, kind="container")
    ranges = tuple(parse_ports(each) if isinstance(each, str) else each for each in ports)
    return Rule(None if peer is None else (peer,), ranges or None, "text")


class CompiledHost:
    """A host that compiles after each change, and sends packets of one IP ``version``."""

    def __init__(self, version=4):
        self.version = version
        self.compiler = Compiler(BRIDGE)
        for name in LOCAL + REMOTE:
            self.compiler.put_workload(name, build_workload(name))
        self.conditions = {"settings": Guards(), "can_filter": True}
        self.use_skeleton()

    def use_skeleton(self, networks=NETWORKS, **options):
        self.compile(skeleton=_build_skeleton(BRIDGE, networks, **{"is_dedicated": True} | options))

    def compile(self, **conditions):
        self.conditions |= conditions
        return self.compiler.compile(**self.conditions)

    def isolate(self, subject, direction, *rules, name=None, is_audit=False):
        """Apply a policy to a workload's name or a selector. Its default name is its direction."""
        selector = build_selector(name=subject) if isinstance(subject, str) else subject
        policy = Policy(name or direction, direction, selector, rules, is_audit)
        self.compiler.put_policies(policy.name, [policy])
        return self.compile()

    def change(self, name, attributes=None, **fields):
        """Replace a workload by its sample with additional attributes and other fields."""
        sample = build_workload(name)
        fields["attributes"] = sample.attributes | (attributes or {})
        self.compiler.put_workload(name, sample._replace(**fields))
        return self.compile()

    def get_address(self, end):
        return ip_address(ADDRESSES[end][self.version] if end in ADDRESSES else end)

    def trace(self, source, destination, *transport, hook=None, fields=None):
        """Pass a packet through the filter table, by default at the hook that its ends imply."""
        hook = hook or {source: "output", destination: "input"}.get("host", "forward")
        packet = build_packet(*map(self.get_address, (source, destination)), *transport)
        packet["iifname"] = "" if hook == "output" else BRIDGE
        packet["oifname"] = "" if hook in ("input", "prerouting") else BRIDGE
        packet["fib saddr type"] = "local" if source == "host" else "unicast"
        return Trace(self.compiler.filter, hook, packet | (fields or {}))

    def send(self, *arguments, **options):
        return self.trace(*arguments, **options).outcome

    def judge(self, direction, source, destination, protocol="tcp", port=80, host_addresses=()):
        ends = (self.get_address(each).packed for each in (source, destination))
        return judge_connection(self.compiler, direction, *ends, protocol, port, host_addresses)

    def connects(self, *flow):
        """Return whether the rules accept a new connection, and assert that the model agrees."""
        verdicts = [self.judge(direction, *flow) for direction in ("egress", "ingress")]
        is_accepted = self.trace(*flow).is_accepted
        assert is_accepted == all(each.is_allowed for each in verdicts), verdicts
        return is_accepted
