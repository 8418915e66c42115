"""Prints the dependencies of a task."""

from __future__ import annotations

from typing import Any

from rich.text import Text

from buquet.cli.output import show
from buquet.client.query.tree import Node
from buquet.core.texts import clean


def show_tree(node: Node, indent: str = "") -> None:
    """Show the progress of a task's dependencies, and some of them, with theirs below each."""
    if not node.total:
        return
    summary = node.progress if node.children else f"{node.total:,}, not shown"
    show.say(Text.assemble(indent, ("dependencies: ", "dim" if indent else "bold"), summary))
    for each in node.children:
        task = each.task
        told = (show.status(task.status), f"  {clean(task.name)}") if task else ("gone",)
        show.say(Text.assemble(f"{indent}- {clean(each.id)}  ", *told))
        show_tree(each, f"{indent}  ")
    if node.children and node.hidden:
        show.say(f"{indent}- and {node.hidden:,} more")


def tree_as_json(node: Node) -> dict[str, Any] | None:
    """Return the same as JSON values; None without dependencies."""
    tasks = [
        {
            "id": each.id,
            "name": each.task.name if each.task else None,
            "status": each.task.status if each.task else None,
            "dependencies": tree_as_json(each),
        }
        for each in node.children
    ]
    counts = {"total": node.total, "completed": node.completed, "is_exact": node.is_exact}
    return {**counts, "tasks": tasks} if node.total else None
