"""Strategies for keys that resemble buquet's own."""

from hypothesis import strategies as st

from tests.core.making import BATCH_ID
from tests.fuzz.documents import ODD_TEXTS

PARTS = st.sampled_from(
    [
        *("ready", "ended", "tasks", "workers", "locks", "failed", "pending", "expired", "lost"),
        *(
            "0029454000",
            "9999999999",
            "0000000000",
            "4225902480",
            "\u0660\u0660" + "29454000",
            "1-ab",
            "01-ab",
        ),
        *("999999999999-ffff", "1-", "-1-ab", "0", "-0", "-100", "1000", "007", "-", "99999"),
        *(BATCH_ID, BATCH_ID.upper(), f"{BATCH_ID}.json", "w1.json", "email", "a" * 129, ".."),
    ]
)
"""What keys are made of, and what looks like it."""
KEYS = st.lists(PARTS | ODD_TEXTS, max_size=9).map("/".join) | st.text()


@st.composite
def near_entries(draw: st.DrawFn) -> str:
    """Draw a key in which each part may be what it should be."""
    right = ["ready", "0029454000", BATCH_ID, "1-ab", "5", "1", "1767268800", "email"]
    wrong = draw(st.integers(0, len(right)))
    return "/".join(draw(PARTS) if index == wrong else part for index, part in enumerate(right))
