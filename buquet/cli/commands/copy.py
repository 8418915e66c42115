"""The command `copy`, which moves, backs up and restores a queue."""

from collections import Counter
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Annotated

import typer
from attrs import asdict, evolve

from buquet.cli.commands.stats import live_workers
from buquet.cli.options import flag
from buquet.cli.output import show
from buquet.cli.output.pauses import print_pause_notice
from buquet.cli.session import Session, has_queue
from buquet.client.copy.passes import CopyReport
from buquet.client.queue import Queue
from buquet.core import texts
from buquet.core.records import pause_ends
from buquet.errors import StoreNotFound
from buquet.process.exits import FAILED
from buquet.store.names import redacted
from buquet.store.plugins import is_plugin_url
from buquet.store.prices import price_of

_EXPLANATIONS = {
    "newer": "Left alone, since the target has changed them, or the source lacks them",
    "conflicts": "Not copied, since both sides have changed them, or the target has pruned them",
    "errors": "Not copied, since they could not be read or written",
}


def copy(
    session: Session,
    *,
    source: Annotated[str, typer.Argument(metavar="SOURCE", help="The URL of the queue to read.")],
    target: Annotated[
        str, typer.Argument(metavar="TARGET", help="The URL of the queue to write to.")
    ],
    dry_run: Annotated[
        bool, flag("--dry-run", "Show the objects, bytes and cost, without copying anything.")
    ] = False,
) -> None:
    """Copy a queue, to move it, back it up or restore it.

    The source can stay in use. If you copy again, only the changes are transferred, and changes
    made in the target are never undone. The exit code is 1 if anything could not be copied.

    Example: buquet copy sqlite:///queue.db s3://my-bucket/prefix
    """
    requests: Counter[str] = Counter()
    with (
        _open(session, source, requests) as source_queue,
        _open(session, target, requests) as target_queue,
    ):
        if not has_queue(source_queue.store):  # or a typo would pass for a backup
            raise StoreNotFound(
                f"No queue found at {redacted(source)}, so nothing was copied. Check the URL."
            )
        if live_workers(target_queue):
            show.warn("The target has live workers, so they will run the copied tasks.")
        with show.progress(None) as advance:
            report = source_queue.copy_to(target_queue, dry_run=dry_run, on_progress=advance)
        is_in_use = report.behind or live_workers(source_queue)
        paused = target_queue.paused()  # a restore may bring back an old one
        print_pause_notice(paused, pause_ends(paused), target_queue.now())
    document = asdict(report)
    lines = [f"objects: {report.objects}", f"bytes: {report.bytes}"]
    if dry_run:
        requests["put"] = report.objects if target.startswith("s3:") else 0
        document["dollars"] = price_of(requests)
        lines += _price_lines(document["dollars"], source, target)
    else:
        lines.append(f"behind: {report.behind}")
    session.print_result(document, *lines)
    for name, explanation in _EXPLANATIONS.items():
        if found := document[name]:
            show.warn(f"{explanation}: {texts.count(len(found), 'object')}, {texts.some(found)}.")
    _warn_of_order_keys(report, dry_run)
    if report.deleted:  # all of them, since no later copy can tell
        verb = "Would delete" if dry_run else "Deleted"
        show.warn(f"{verb} what the source no longer has: {', '.join(report.deleted)}.")
    if is_in_use:
        show.note("The source is in use. To move it, stop its processes, and copy again.")
    if report.conflicts or report.errors:
        raise typer.Exit(FAILED)


def _warn_of_order_keys(report: CopyReport, dry_run: bool) -> None:
    if report.left_out:
        tasks = _tasks_by_key({key: len(ids) for key, ids in report.left_out.items()})
        show.warn(f'The conflicts leave out {tasks}. See "Restoring ordered tasks" in the manual.')
    if report.appended:
        verb = "Would add" if dry_run else "Added"
        show.warn(
            f"{verb} {_tasks_by_key(report.appended)}. "
            "They get new ids, and run after the target's own tasks with that key."
        )


def _tasks_by_key(counts: Mapping[str, int]) -> str:
    tasks = texts.count(sum(counts.values()), "unfinished task")
    each = [f"{key!r} ({count:,})" for key, count in counts.items()]
    return f"{tasks} with the order {'key' if len(each) == 1 else 'keys'} {texts.some(each)}"


def _open(session: Session, url: str, s3_requests: Counter[str]) -> AbstractContextManager[Queue]:
    """Open a queue, and count its requests if it is on S3."""

    def count(request: str) -> None:
        if url.startswith("s3:"):
            s3_requests[request] += 1

    return evolve(session, url=url).queue(is_new=True, on_request=count)


def _price_lines(dollars: float, *urls: str) -> list[str]:
    """Return the line with the price, unless only a plug-in's store would get requests."""
    if not dollars and any(map(is_plugin_url, urls)):
        return []
    return [f"price: about ${dollars:.2f} for requests on AWS"]
