"""`wait_first` reports the failure of any wait that has finished."""

import asyncio

import pytest

from meshnet.aio.tasks import wait_first


def test_waits_that_end_in_the_same_iteration_do_not_hide_a_failure():
    async def succeed():
        pass

    async def fail():
        raise LookupError

    with pytest.raises(LookupError):
        asyncio.run(wait_first(fail(), *(succeed() for _ in range(100))))
