"""Unencrypted baselines: the bare underlay, kernel VXLAN, and Open vSwitch with static flows."""

from meshnet.cli.lab.hosts import OPEN_VSWITCH, LabError, check_tools
from support.ovs_probe import has_datapath
from tunnels.site import Condition, Site

UNENCRYPTED = "none"


class Veth:
    """The bare underlay at its own MTU, which is the upper bound for any tunnel."""

    name = "veth"

    def supports(self, condition: Condition) -> bool:
        return not condition.relayed

    def check(self) -> None:
        """Do nothing: this baseline needs no tools beyond the lab's."""

    def start(self, site: Site) -> None:
        for host in site.hosts:
            host.namespace.ip(f"addr add {host.inner_cidr} dev eth0")

    def get_cipher(self, _site: Site) -> str:
        return UNENCRYPTED


class Vxlan:
    """One VXLAN device per host with a static remote, so that no multicast learning is needed."""

    name = "vxlan"

    def supports(self, condition: Condition) -> bool:
        return condition.is_pair

    def check(self) -> None:
        """Do nothing: this baseline needs no tools beyond the lab's."""

    def start(self, site: Site) -> None:
        near, far = site.hosts
        for host, other in ((near, far), (far, near)):
            host.namespace.ip(
                f"link add vxlan0 type vxlan id 7 dstport 4789 dev eth0"
                f" local {host.underlay} remote {other.underlay}"
            )
            host.configure_device("vxlan0", site.condition.inner_mtu)

    def get_cipher(self, _site: Site) -> str:
        return UNENCRYPTED


class BridgedVxlan:
    """A VXLAN device attached to a bridge, as containers require. The bridge has the address."""

    name = "vxlan-bridge"

    def supports(self, condition: Condition) -> bool:
        return condition.is_pair

    def check(self) -> None:
        """Do nothing: this baseline needs no tools beyond the lab's."""

    def start(self, site: Site) -> None:
        mtu = site.condition.inner_mtu
        near, far = site.hosts
        for host, other in ((near, far), (far, near)):
            host.namespace.ip(
                "link add vxlan0 type vxlan id 7 dstport 4789 dev eth0"
                f" local {host.underlay} remote {other.underlay}",
                f"link add br0 mtu {mtu} type bridge",
                f"link set vxlan0 mtu {mtu} master br0 up",
            )
            host.configure_device("br0", mtu)

    def get_cipher(self, _site: Site) -> str:
        return UNENCRYPTED


class OpenVSwitch:
    """An Open vSwitch bridge on each host, with one static flow per direction."""

    name = "ovs"
    _BRIDGE = "br0"
    _FLOWS = (
        "in_port=LOCAL,actions=set_field:7->tun_id,set_field:{other}->tun_dst,output:1",
        "in_port=1,tun_id=7,tun_src={other},actions=LOCAL",
    )

    def supports(self, condition: Condition) -> bool:
        return condition.is_pair

    def check(self) -> None:
        check_tools(OPEN_VSWITCH)
        if not has_datapath():
            raise LabError("the kernel lacks the openvswitch module (see benchmarks/README.md)")

    def start(self, site: Site) -> None:
        near, far = site.hosts
        for host, other in ((near, far), (far, near)):
            switch = site.start_switch(host)
            options = ("remote_ip=flow", "key=flow", "dst_port=4789")
            switch.vsctl(
                *("add-br", self._BRIDGE, "--", "set", "bridge", self._BRIDGE),
                *("fail_mode=secure", "datapath_type=system"),
                *("--", "add-port", self._BRIDGE, "vx", "--", "set", "interface", "vx"),
                *("type=vxlan", "ofport_request=1", *(f"options:{option}" for option in options)),
            )
            for flow in self._FLOWS:
                switch.add_flow(self._BRIDGE, flow.format(other=other.underlay))
            host.configure_device(self._BRIDGE, site.condition.inner_mtu)

    def get_cipher(self, _site: Site) -> str:
        return UNENCRYPTED
