"""How much is tried: a little and always the same in CI, much and at random in `make fuzz`."""

import inspect
import os
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, given, settings

IS_LONG = os.environ.get("HYPOTHESIS_PROFILE") == "long"
"""Whether to go on for long, with other examples each time: see `make fuzz`."""

TIMES_MORE = 100
"""How many times more examples a long run tries."""

_WITHOUT = [HealthCheck.too_slow, HealthCheck.data_too_large, HealthCheck.filter_too_much]


def examples(count: int, **more: Any) -> settings:
    """Settings for a test that tries so many examples in CI."""
    return settings(
        max_examples=count * (TIMES_MORE if IS_LONG else 1),
        derandomize=not IS_LONG,
        deadline=None,
        phases=[Phase.explicit, Phase.reuse, Phase.generate, Phase.target, Phase.shrink],
        suppress_health_check=[*_WITHOUT, HealthCheck.function_scoped_fixture],
        **more,
    )


def sizes(count: int) -> pytest.MarkDecorator:
    """Give a test its `count` of examples: a fifth in `make test`, and all in `make test-long`."""
    every = pytest.param(count, marks=pytest.mark.long)
    return pytest.mark.parametrize("count", [every] if IS_LONG else [count // 5, every])


def for_examples(count: int, *strategies: Any, **named: Any) -> Callable[[Any], Any]:
    """Like Hypothesis's `given`, for a test that runs at both `sizes`."""

    def decorate(test: Any) -> Any:
        def sized(count: int, **fixtures: Any) -> None:
            examples(count)(given(*strategies, **named)(test))(**fixtures)

        names = ["count", *inspect.signature(given(*strategies, **named)(test)).parameters]
        parameters = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in names]
        sized.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        return sizes(count)(sized)

    return decorate
