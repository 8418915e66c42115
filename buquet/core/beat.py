"""The state of a schedule whose runs Celery's scheduler sends, instead of buquet's planner."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from attrs import field, frozen

from buquet.core.times import require_timezone
from buquet.pickles import public


@public
@frozen(kw_only=True)
class BeatState:
    """What the schedulers of a Celery app share about an entry of `beat_schedule`."""

    task_name: str
    """The name of the entry's task."""
    rhythm: str
    """The entry's timing in words."""
    last_run_at: datetime | None = field(default=None, validator=require_timezone)
    """The time from which Celery counts. None until a scheduler has seen the entry."""
    next_run_at: datetime | None = field(default=None, validator=require_timezone)
    """When a scheduler last expected the next run. Only lists and reports use this time."""
    last_batch_id: str | None = None
    """The batch that holds the task of the last run."""
    unsent_id: str | None = None
    """Celery's id for a run that is recorded, but that may not have been sent yet."""
    handed_over: tuple[str, ...] = ()
    """The batch ids of the planned runs that were withdrawn when Celery's scheduler took over. Any
    of them may have started first."""
    extra: Mapping[str, Any] = field(factory=dict, repr=False)
