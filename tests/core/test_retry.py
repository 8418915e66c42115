"""Exponential backoff, its cap and its jitter."""

import pickle
from datetime import timedelta

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from buquet import ConfigurationError, RetryPolicy
from buquet.core import codec
from buquet.core.model import Task
from buquet.core.retry import MAX_WAIT_SECONDS
from buquet.testing.clock import START
from tests.core.making import make_task

POLICIES = st.builds(
    RetryPolicy,
    initial_seconds=st.floats(0.001, MAX_WAIT_SECONDS),
    factor=st.floats(1, 1e300) | st.integers(1, 10),
    max_seconds=st.floats(0.001, MAX_WAIT_SECONDS),
    jitter=st.floats(0, 1),
)


def test_retry_backoff_grows_exponentially_up_to_the_cap() -> None:
    policy = RetryPolicy(initial_seconds=1, factor=2, max_seconds=10, jitter=0)

    assert [policy.delay_seconds(n, 0.7) for n in (1, 2, 3, 4, 5, 99)] == [1, 2, 4, 8, 10, 10]


@pytest.mark.parametrize(
    ("policy", "waits"),
    [
        (RetryPolicy(1000), [1000, 2000, 3600]),
        (RetryPolicy(86400), [86400] * 3),
        (RetryPolicy(timedelta(days=1)), [86400] * 3),
        (evolve(RetryPolicy(jitter=0), initial_seconds=86400), [86400] * 3),
        (evolve(RetryPolicy(86400), jitter=0), [86400] * 3),
        (RetryPolicy(86400, max_seconds=3600.0), [3600] * 3),
        (RetryPolicy(86400, max_seconds=timedelta(hours=1)), [3600] * 3),
        (evolve(RetryPolicy(max_seconds=3600.0), initial_seconds=86400), [3600] * 3),
        (RetryPolicy(86400, max_seconds=200_000), [86400, 172_800, 200_000]),
    ],
)
def test_only_explicit_cap_shortens_first_retry_delay(
    policy: RetryPolicy, waits: list[int]
) -> None:
    stored = codec.encode_task(make_task(retry_policy=policy))

    assert [policy.delay_seconds(retry, 0) for retry in (1, 2, 3)] == waits
    assert codec.decode(stored, "key", Task).retry_policy == policy
    assert pickle.loads(pickle.dumps(policy)) == policy


@given(POLICIES, st.integers(0, 10**6), st.floats(0, 1, exclude_max=True))
def test_retry_delay_never_overflows_exceeds_cap_or_is_negative(
    policy: RetryPolicy, retry: int, chance: float
) -> None:
    wait = policy.delay_seconds(retry, chance)

    assert 0 <= wait <= policy.max_seconds
    assert START + timedelta(seconds=wait) >= START


@given(POLICIES, st.integers(1, 50), st.floats(0, 1, exclude_max=True))
def test_jitter_shortens_retry_delay_by_at_most_its_fraction(
    policy: RetryPolicy, retry: int, chance: float
) -> None:
    longest = policy.delay_seconds(retry, 0)

    wait = policy.delay_seconds(retry, chance)

    assert longest * (1 - policy.jitter) * 0.999999 <= wait <= longest


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("initial_seconds", 0),
        ("initial_seconds", -1),
        ("initial_seconds", float("nan")),
        ("initial_seconds", float("inf")),
        ("max_seconds", 0),
        ("max_seconds", MAX_WAIT_SECONDS + 1),
        ("factor", 0.5),
        ("factor", float("nan")),
        ("factor", float("inf")),
        ("jitter", -0.1),
        ("jitter", 1.1),
        ("jitter", float("nan")),
        ("initial_seconds", "1"),
        ("factor", None),
        ("jitter", "0.5"),
        ("max_seconds", timedelta(400)),
        ("factor", True),
    ],
)
def test_invalid_retry_policy_is_rejected_by_name(field: str, value: object) -> None:
    with pytest.raises(ConfigurationError, match=field):
        RetryPolicy(**{field: value})  # type: ignore[arg-type]
