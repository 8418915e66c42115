"""The fleet's PostgreSQL store, with groups and notifications."""

from buquet.store import Conflict
from tests.fleet.database import Client
from tests.simulation.transactions import Transactions


class GroupingClient(Transactions, Client):
    """Releases up to 0.10 use a plain `Client` instead."""

    def __init__(self, database, process, **options):
        super().__init__(database, process, **options)
        self._add_abilities(database.table, database.channel, process)

    def _send_read(self, keys, execute):
        return self._request("get", " ".join(keys), execute, len(keys))

    def _send_group(self, changes, execute):
        row_count = sum(1 + len(change.add) + len(change.drop) for change in changes)
        can_repeat = not any(change.is_conditional for change in changes)
        answers = self._request("put", changes[0].key, execute, row_count, can_repeat=can_repeat)
        self._database.calls["refused"] += answers.count(Conflict())
        return answers
