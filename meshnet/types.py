"""The types that public functions return or pass to callbacks, for use in annotations.

    from meshnet.types import Question

    def echo(request: Question) -> bytes:
        return request.payload

`Engine` and `OpenChannel` are handles of the test kit; the types of their members are private.
"""

from meshnet.aio.members.commands import RecoveryKey
from meshnet.aio.messaging import Reader
from meshnet.aio.process.supervisor import Process, ProcessReport
from meshnet.aio.rpc import Answer, Handler, Question
from meshnet.aio.shared_map import MapChange
from meshnet.aio.tagged_peers import Peer, PublishResult
from meshnet.core.discovery.target import TargetHistory
from meshnet.core.engine.engine import Engine
from meshnet.core.fastpath.handover import FastPathHandover, HeldTunnel
from meshnet.core.gossip.channels.open_channel import OpenChannel
from meshnet.crdt.base import MapItems
from meshnet.features.endpoints.table import EndpointTable, HostChanged
from meshnet.features.ipam.allocations import Use
from meshnet.features.ipam.allocator import Lost
from meshnet.features.ipam.reclaim import OwnerReport
from meshnet.features.ipam.service import IpamService
from meshnet.features.policy.native.reports import (
    ChangeReport,
    CutReport,
    EndReport,
    FlowReport,
    HostReport,
    ListingReport,
    MatchReport,
    NetworkPolicyReport,
    PolicyReport,
    RefusalReport,
    RefusalsReport,
    SelectorReport,
    SuggestionReport,
    UpdateReport,
    VerdictReport,
)
from meshnet.features.programs.calls import Identity
from meshnet.features.routes.model import SubnetRoute
from meshnet.features.services.model import (
    Backend,
    Definition,
    PublishedPort,
    Service,
    ServiceId,
    ServicePort,
)
from meshnet.ports import Formation
from meshnet.report import AppliedChange
from meshnet.store.journal import FileJournal
from meshnet.wire.fragmentation import FragmentReassembler
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.path_mtu import PathMtu
from meshnet.wire.replay import ReplayWindow
from meshnet.wire.trains import TrainReassembler

__all__ = [
    "Answer",
    "AppliedChange",
    "Backend",
    "ChangeReport",
    "CutReport",
    "Definition",
    "EndReport",
    "EndpointTable",
    "Engine",
    "FastPathHandover",
    "FileJournal",
    "FlowReport",
    "Formation",
    "FragmentReassembler",
    "Handler",
    "HeldTunnel",
    "HostChanged",
    "HostReport",
    "Identity",
    "IpamService",
    "KeyLifetime",
    "ListingReport",
    "Lost",
    "MapChange",
    "MapItems",
    "MatchReport",
    "NetworkPolicyReport",
    "OpenChannel",
    "OwnerReport",
    "PathMtu",
    "Peer",
    "PolicyReport",
    "Process",
    "ProcessReport",
    "PublishResult",
    "PublishedPort",
    "Question",
    "Reader",
    "RecoveryKey",
    "RefusalReport",
    "RefusalsReport",
    "ReplayWindow",
    "SelectorReport",
    "Service",
    "ServiceId",
    "ServicePort",
    "SubnetRoute",
    "SuggestionReport",
    "TargetHistory",
    "TrainReassembler",
    "UpdateReport",
    "Use",
    "VerdictReport",
]
