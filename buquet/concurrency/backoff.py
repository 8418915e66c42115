"""Capped exponential backoff, for every loop that retries."""

import math


def backoff_seconds(doublings: int, *, first: float, longest: float) -> float:
    """Return `first`, doubled `doublings` times, and at most `longest`. Callers add jitter.

    >>> [backoff_seconds(number, first=0.5, longest=3.0) for number in range(5)]
    [0.5, 1.0, 2.0, 3.0, 3.0]
    """
    try:
        return min(math.ldexp(first, doublings), longest)
    except OverflowError:  # a long outage has more failures than a float has exponents
        return longest
