"""Read buquet's Prometheus metrics."""

from prometheus_client import REGISTRY


def sample(name: str, task_type: str, **labels: str) -> float:
    return REGISTRY.get_sample_value(f"buquet_{name}", {"task_type": task_type} | labels) or 0


EVENTS = (
    "submitted", "claimed", "completed", "failed", "retried", "rescheduled", "released",
    "recovered", "expired", "cancelled", "replayed",
)  # fmt: skip


class Meter:
    """What the counters of a task type have gone up by since it was made."""

    def __init__(self, task_type: str) -> None:
        self._task_type = task_type
        self._before = self._read()

    def _read(self) -> dict[str, float]:
        return {name: sample(f"tasks_{name}_total", self._task_type) for name in EVENTS}

    def changes(self) -> dict[str, float]:
        gone_up = {name: value - self._before[name] for name, value in self._read().items()}
        return {name: value for name, value in gone_up.items() if value}
