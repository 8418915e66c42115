import pytest

from buquet.testing.conformance import StoreConformance


class TestEveryStore(StoreConformance):
    """The `store` fixture is each of them in turn."""

    # A thousand requests show more on a real server than on moto, so they go only there.
    @pytest.mark.parametrize("store", ["memory", "sqlite", "seaweed"], indirect=True)
    def test_more_than_a_page_can_be_listed_in_order_and_deleted(self, store):
        super().test_more_than_a_page_can_be_listed_in_order_and_deleted(store)
