"""ESP passes one-to-one NAT in a mixed-version mesh, on a freshly booted kernel.

The check fails in a guest that has run `test_vm_defaults.py`, for an unknown reason.
"""

from __future__ import annotations

import pytest

from vm.esp_tunnels import check_nat

pytestmark = pytest.mark.usefixtures("kernel")


def test_esp_passes_one_to_one_nat(monkeypatch):
    check_nat("vxlan", monkeypatch, is_mixed=True)
