"""Links from a task to those that it depends on, and to those that depend on it."""

from __future__ import annotations

from itertools import islice

from buquet.client.query.tree import Node
from buquet.core.model import Task
from buquet.dashboard.markup import Markup, markup, tag
from buquet.dashboard.widgets import View, short, state, wrappable

MOST_DEPENDENTS = 20


def dependencies(view: View, task: Task) -> Markup | None:
    """Return the tree of a task's dependencies."""
    root = view.queue.inspector.tree(task)
    if not root.total:
        return None
    done = tag.progress(value=root.completed, max=root.total, aria_label="Dependencies completed")
    return markup(tag.h2("Depends on"), tag.p(done, " ", root.progress), _branches(view, root))


def dependents(view: View, task: Task) -> Markup | None:
    """Return the first tasks that depend on a task."""
    found = view.queue.inspector.dependents(task.id)
    items = [tag.li(_link(view, each)) for each in islice(found, MOST_DEPENDENTS)]
    more = tag.li("and more") if next(found, None) else None
    return markup(tag.h2("Needed by"), tag.ul(items, more, class_="tree")) if items else None


def _branches(view: View, node: Node) -> Markup | None:
    items = [
        tag.li(
            _link(view, each.task) if each.task else f"{short(each.id)} is gone",
            tag.span(f" {each.progress}", class_="note") if each.children else None,
            _branches(view, each),
        )
        for each in node.children
    ]
    more = tag.li(f"{node.hidden:,} more", class_="note") if node.hidden else None
    return tag.ul(items, more, class_="tree") if node.total else None


def _link(view: View, task: Task) -> Markup:
    name = wrappable(view.request.name_of(task))
    return markup(
        state(task), " ", tag.a(name, f" {short(task.id)}", href=view.link("tasks", task.id))
    )
