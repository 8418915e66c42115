"""What requests cost on AWS."""

from collections.abc import Mapping

DOLLARS_PER_MILLION = {"get": 0.4, "put": 5.0, "list": 5.0}
"""The list prices of S3 Standard in us-east-1. Deletes are free."""


def price_of(requests: Mapping[str, float]) -> float:
    """Return the dollars for the given number of requests of each operation."""
    return sum(DOLLARS_PER_MILLION.get(name, 0) * each for name, each in requests.items()) / 1e6
