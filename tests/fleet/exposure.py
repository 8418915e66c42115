"""Measures the most harm that killing a fleet's only worker could have done, at any moment."""

from buquet import TaskStatus
from buquet.core import keys
from buquet.core.codec import decode_batch


class Exposure:
    """Starts a worker, and watches the store, its handlers and its hooks."""

    def __init__(self, fleet, *, hook_seconds=0, **settings):
        self.most_claimed = 0
        """Tasks that would have had to wait for their recovery."""
        self.most_unfinished = 0
        """Those of them whose handlers hadn't returned."""
        self.most_repeated_or_skipped = 0
        """Tasks that would have run again, or missed their hook."""
        self.longest_result_delay = 0
        self._fleet = fleet
        self._hook_seconds = hook_seconds
        self.claimed_ids = set()
        self._started_ids = set()
        self._returned_at = {}
        self._put = fleet.bucket.put
        fleet.bucket.put = self._watch_put
        fleet.handler = self._handle
        fleet.start(**settings)
        fleet.workers[-1].on_success(self._on_success)

    def _handle(self, seconds, context):
        self._started_ids.add(context.task.id)
        self.most_repeated_or_skipped = max(self.most_repeated_or_skipped, len(self._started_ids))
        self._fleet.handle(seconds, context)
        self._returned_at[context.task.id] = self._fleet.engine.time

    def _on_success(self, task):
        self._fleet.bucket.clock.sleep(self._hook_seconds)
        self._started_ids.remove(task.id)

    def _watch_put(self, key, body, **conditions):
        answer = self._put(key, body, **conditions)
        if key.startswith(keys.BATCHES) and isinstance(answer, str):
            for task in decode_batch(body, key).tasks:
                self._note_stored(task)
            self.most_claimed = max(self.most_claimed, len(self.claimed_ids))
            unfinished_count = len(self.claimed_ids) - len(self._returned_at)
            self.most_unfinished = max(self.most_unfinished, unfinished_count)
        return answer

    def _note_stored(self, task):
        if task.status is TaskStatus.RUNNING:
            self.claimed_ids.add(task.id)
            return
        self.claimed_ids.discard(task.id)
        if task.id in self._returned_at:
            delay = self._fleet.engine.time - self._returned_at.pop(task.id)
            self.longest_result_delay = max(self.longest_result_delay, delay)
