"""How far a page searches, and the link that makes it search further."""

from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.page import first_value
from buquet.dashboard.widgets import View

MAX_STORE_REQUESTS_PER_PAGE = 500
"""The request budget for one page of a filtered or sorted list."""

SEARCH_FURTHER_BUDGET_FACTOR = 10
MAX_SEARCH_FURTHER_CLICKS = 2
"""How often a user can click "Search further". Each click allows more store requests."""


def clamped_parameter(view: View, name: str, least: int, most: int) -> int:
    """Return a query parameter as a number within a range."""
    text = first_value(view.request.query, name)
    return min(max(int(text), least), most) if text.isdecimal() and len(text) < 9 else least


def further_clicks(view: View) -> int:
    """Return how often the user has clicked "Search further"."""
    return clamped_parameter(view, "further", 0, MAX_SEARCH_FURTHER_CLICKS)


def further_link(view: View, further: int, last_resort: str) -> Markup:
    """Return the link "Search further", or advice once it has been clicked often enough."""
    if further < MAX_SEARCH_FURTHER_CLICKS:
        return tag.a("Search further", href=view.request.again(further=str(further + 1)))
    return markup(f"Narrow the filters, or {last_resort}.")
