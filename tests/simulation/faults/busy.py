"""Planted faults of the notes with which a change wins against workers."""

import math
from datetime import timedelta

from buquet.core.records import Control
from buquet.ledger import control
from buquet.ledger.control import ControlRecord
from buquet.worker.claim import requeue, write
from tests.simulation.faults.planting import Catalog, returns, skip

catalog = Catalog("busy")
add, wrap = catalog.add, catalog.wrap

add("change", "a change writes no note", ControlRecord.note_change, skip)
add("change", "a result claims in spite of a note", (write, "is_left_to_change"), returns(False))
add("note", "a change leaves its note behind", ControlRecord.remove_change_note, skip)
add("note", "a note is long", (control, "MIN_CHANGE_NOTE_SPAN"), timedelta(seconds=20))
add("note", "a note outweighs a deadline", (requeue, "DEADLINE_MARGIN_SECONDS"), -math.inf)


@wrap("note", "a dead operator's note never ends", Control.change_note_left)
def _(_change_note_left, state, batch_id, _now):
    return timedelta(seconds=batch_id in state.change_notes)
