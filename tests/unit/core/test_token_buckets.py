"""Token buckets enforce their rate and burst, in a bounded table."""

from hypothesis import given
from hypothesis import strategies as st

from meshnet.core.token_buckets import MAX_BUCKETS, TokenBuckets, compute_source_key

# Seconds between attempts; the clock may also stand still or step backwards.
STEPS = st.lists(st.floats(-5.0, 20.0, allow_nan=False), max_size=100)


@given(STEPS)
def test_grants_never_exceed_rate_and_burst(steps: list[float]) -> None:
    buckets: TokenBuckets[str] = TokenBuckets(2.0, 5.0)
    now = newest = 0.0
    granted_at: list[float] = []
    for step in steps:
        now += step
        newest = max(newest, now)
        if buckets.take("source", 1.0, now):
            granted_at.append(newest)
    forward_s = sum(step for step in steps if step > 0)
    assert len(granted_at) <= 5 + 2.0 * forward_s + 1e-6


def test_full_bucket_grants_its_burst_and_then_its_rate() -> None:
    buckets: TokenBuckets[str] = TokenBuckets(10.0, 3.0)
    assert [buckets.take("a", 1.0, 0.0) for _ in range(4)] == [True, True, True, False]
    assert not buckets.take("a", 1.0, 0.05)
    assert buckets.take("a", 1.0, 0.16)


def test_backward_clock_step_does_not_change_tokens() -> None:
    buckets: TokenBuckets[str] = TokenBuckets(1.0, 3.0)
    assert buckets.take("a", 1.0, 100.0)
    assert [buckets.take("a", 1.0, 0.0) for _ in range(3)] == [True, True, False]


def test_sources_have_independent_buckets() -> None:
    buckets: TokenBuckets[str] = TokenBuckets(1.0, 1.0)
    assert buckets.take("a", 1.0, 0.0)
    assert not buckets.take("a", 1.0, 0.0)
    assert buckets.take("b", 1.0, 0.0)


def test_table_is_bounded_and_keeps_the_active_bucket() -> None:
    buckets: TokenBuckets[int] = TokenBuckets(0.0, 1.0)
    assert buckets.take(-1, 1.0, 0.0)
    for number in range(2 * MAX_BUCKETS):
        buckets.take(number, 1.0, 0.0)
        assert not buckets.take(-1, 1.0, 0.0), "the active bucket was evicted"
    assert len(buckets) <= MAX_BUCKETS


def test_source_key_is_the_ipv4_address_or_ipv6_64_prefix() -> None:
    assert compute_source_key("192.0.2.1") != compute_source_key("192.0.2.2")
    assert compute_source_key("2001:db8:0:1::1") == compute_source_key("2001:db8:0:1:ffff::2")
    assert compute_source_key("2001:db8:0:1::1") != compute_source_key("2001:db8:0:2::1")
