"""The commands. Each is imported when it is first looked up, so that `buquet` starts quickly."""

COMMANDS = {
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
    "worker": "worker:worker",
    "sweep": "sweep:sweep",
    "sweeper": "sweep:sweeper",
    "stats": "stats:stats",
    "top": "live:top",
    "dashboard": "dashboard:dashboard",
    "tail": "live:tail",
    "doctor": "doctor:doctor",
    "workers": "workers:workers",
}
"""The module and function of each command, in the order of the help."""

GROUPS = {
    "config": ("Show the configuration.", "config:COMMANDS"),
    "schedule": ("Manage recurring tasks.", "schedules:COMMANDS"),
}
"""The help of each group, and the module and table of its commands."""
