"""The commands. Each is imported when it is first looked up, so that `buquet` starts quickly."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:  # for bundlers such as PyInstaller, which follow only import statements
    from buquet.cli.commands import (  # noqa: F401
        changes,
        config,
        copy,
        dashboard,
        demo,
        doctor,
        live,
        pause,
        prune,
        report,
        schedules,
        stats,
        submit,
        sweep,
        tasks,
        worker,
        workers,
    )

FUNCTION_PATH_BY_COMMAND = {
    "demo": "demo:demo",
    "submit": "submit:submit",
    "submit-many": "submit:submit_many",
    "status": "tasks:status",
    "list": "tasks:list_tasks",
    "history": "tasks:history",
    "wait": "tasks:wait",
    "run-now": "changes:run_now",
    "cancel": "changes:cancel",
    "expire": "changes:expire",
    "replay": "changes:replay",
    "resubmit": "changes:resubmit",
    "archive": "changes:archive",
    "pause": "pause:pause",
    "resume": "pause:resume",
    "prune": "prune:prune",
    "compact": "prune:compact",
    "copy": "copy:copy",
    "worker": "worker:worker",
    "sweep": "sweep:sweep",
    "sweeper": "sweep:sweeper",
    "stats": "stats:stats",
    "report": "report:report",
    "top": "live:top",
    "dashboard": "dashboard:dashboard",
    "tail": "live:tail",
    "doctor": "doctor:doctor",
    "workers": "workers:workers",
    "config show": "config:show_config",
    "config path": "config:show_path",
    "schedule list": "schedules:list_schedules",
    "schedule show": "schedules:show_schedule",
    "schedule add": "schedules:add",
    "schedule enable": "schedules:enable",
    "schedule disable": "schedules:disable",
    "schedule trigger": "schedules:trigger",
    "schedule delete": "schedules:delete",
    "schedule sync": "schedules:sync",
}
"""The module and function of each command."""

COMMANDS_BY_HEADING = {
    "Run tasks": ("demo", "submit", "submit-many", "schedule", "worker", "sweep", "sweeper"),
    "Inspect tasks": ("list", "status", "history", "wait", "tail"),
    "Change tasks": ("run-now", "cancel", "expire", "replay", "resubmit", "archive"),
    "Monitor the queue": ("stats", "report", "top", "dashboard", "workers", "doctor"),
    "Manage the queue": ("pause", "resume", "prune", "compact", "copy", "config"),
}
"""The sections of the help."""

HELP_BY_GROUP = {"config": "Show the configuration.", "schedule": "Manage recurring tasks."}
"""The help of each group of commands."""
