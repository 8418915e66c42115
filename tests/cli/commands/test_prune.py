import json
from collections.abc import Callable
from typing import Any

from buquet import PruneReport, Queue

Cli = Callable[..., Any]


def test_prune_says_what_it_deleted(cli: Cli, queue: Queue) -> None:
    queue.cancel(queue.submit("ok").id)

    assert (
        cli("prune", "--older-than", "7d").stdout
        == "tasks: 0\nbatches: 0\npayloads: 0\nerrors: 0\n"
    )
    assert (
        json.loads(cli("--json", "prune", "--older-than", "7d", "--dry-run").stdout)["tasks"] == 0
    )


def test_prune_rejects_age_under_one_day(cli: Cli) -> None:
    refused = cli("prune", "--older-than", "1h")

    assert refused.exit_code == 2
    assert "older_than must be at least a day" in refused.output


def test_doctor_advises_prune_for_a_large_file_until_its_pages_are_free(cli, queue, monkeypatch):
    monkeypatch.setattr("buquet.cli.doctor.store_checks.SQLITE_SIZE_WARNING_BYTES", 500_000)
    queue.store.put("filler", bytes(1_000_000))
    queue.close()
    assert "buquet prune" in cli("doctor").stdout

    queue.store.delete(["filler"])
    queue.close()
    assert "buquet prune" not in cli("doctor").stdout


def test_it_says_why_tasks_were_kept(cli, monkeypatch):
    monkeypatch.setattr("buquet.Queue.prune", lambda *_, **__: PruneReport(kept=2, reserved=1))

    notes = cli("prune", "--older-than", "1d").stderr

    assert "Kept 2 matching tasks: a batch" in notes
    assert "Kept 1 matching task: the unique" in notes
