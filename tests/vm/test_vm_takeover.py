"""``--take-over`` under traffic with ESP and the module esp4_offload."""

from pathlib import Path

import pytest

from netns.fixtures.takeover import TakeoverContract
from support.matrix import deep_only
from vm.checks import assert_no_kernel_warning

pytestmark = [deep_only, pytest.mark.usefixtures("kernel")]


class TestEspOffload(TakeoverContract):
    settings = {  # noqa: RUF012  (a ClassVar of the base)
        "fastpath": "vxlan",
        "sealed": True,
        "options": ("--listen", "0.0.0.0:6783"),
    }

    def teardown_method(self):
        assert Path("/sys/module/esp4_offload").exists()
        assert_no_kernel_warning()
