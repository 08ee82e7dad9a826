"""A feature that enables the VXLAN driver in the guest, whose kernel rejects its nftables filter.

The `netns` tier covers the ingress filter, which is the same with and without ESP.
"""

from unittest import mock

from meshnet.feature import Feature
from meshnet.linux.fastpath import vxlan

vxlan.IngressFilter = mock.create_autospec(vxlan.IngressFilter)
vxlan.IngressFilter.return_value.read_drop_counts.return_value = {"untrusted": 0, "source_guard": 0}

FEATURE = Feature("no_ingress_filter")
