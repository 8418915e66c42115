"""How far a page searches, and the link that makes it search further."""

from buquet.client import hints
from buquet.dashboard.markup import Markup, tag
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


def factor(view: View) -> int:
    """Return how many times further than usual the page may search."""
    return int(SEARCH_FURTHER_BUDGET_FACTOR ** further_clicks(view))


def partial_search_warning(view: View, text: str, last_resort: str = "") -> Markup:
    """Return a warning with the link "Search further", or with advice after too many clicks."""
    further = further_clicks(view)
    link = tag.a("Search further", href=view.request.again(further=str(further + 1)))
    advice = last_resort or f"Use {hints.program()} list --input with the id."
    return tag.p(
        text, " ", link if further < MAX_SEARCH_FURTHER_CLICKS else advice, class_="warning"
    )
