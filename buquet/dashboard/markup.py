"""An HTML builder that escapes all text by default."""

import html
from collections.abc import Callable, Iterable

from buquet.core.texts import clean

_VOID_ELEMENTS = frozenset({"br", "hr", "input", "link", "meta"})
"""Elements that have no content, and no end tag."""


class Markup(str):
    """Trusted HTML, which is not escaped."""

    __slots__ = ()


def markup(*content: object) -> Markup:
    """Concatenate pieces of a page, and escape those that are not `Markup`.

    None and False are left out, so that a piece can depend on a condition. Iterables are flattened.
    Control characters and bidirectional overrides are shown as escapes.

    >>> markup("a < b", None, [Markup("<br>"), 3])
    'a &lt; b<br>3'
    """
    return Markup("".join(map(_escaped, content)))


def _escaped(piece: object) -> str:
    if piece is None or piece is False:
        return ""
    if isinstance(piece, Markup):
        return piece
    if isinstance(piece, Iterable) and not isinstance(piece, str):
        return markup(*piece)
    return html.escape(clean(piece))


def escape_lines(text: str) -> Markup:
    """Escape a multi-line text, but keep its line breaks and indentation."""
    lines = text.replace("\r\n", "\n").expandtabs(4).split("\n")
    return Markup("\n".join(map(markup, lines)))


class _ElementBuilder:
    """Builds elements: `tag.a("text", href="/")`. Attributes that are None or False are omitted.

    >>> tag.p("1 < 2", class_="note", hidden=True, id=None)
    '<p class="note" hidden>1 &lt; 2</p>'
    """

    def __getattr__(self, name: str) -> Callable[..., Markup]:
        def element(*content: object, **attributes: object) -> Markup:
            start = f"<{name}{''.join(_render_attribute(*each) for each in attributes.items())}>"
            rest = "" if name in _VOID_ELEMENTS else f"{markup(*content)}</{name}>"
            return Markup(start + rest)

        return element


def _render_attribute(name: str, value: object) -> str:
    if value is None or value is False:
        return ""
    name = name.rstrip("_").replace("_", "-")
    return f" {name}" if value is True else f' {name}="{_escaped(value)}"'


tag = _ElementBuilder()
