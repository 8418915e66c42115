"""How a queued batch sorts, in the ready queue and among its tenant's batches."""

from typing import NamedTuple

from buquet.core.keys import EntrySortKey
from buquet.worker.messages import Candidate

OVERTAKEN, OWN, OTHERS, CONTENDED = range(4)
"""The tiers of batches when the worker has peers, best first. Within a priority, the tier counts
before age. OVERTAKEN: an old batch in a peer's share, which that peer has left behind, or a batch
that was recovered from a dead worker. OWN: this worker's share. OTHERS: peers' shares. CONTENDED: a
peer has recently claimed in the batch.

Without OVERTAKEN, the share of a stuck peer would wait until this worker's share is done. Without
CONTENDED, more workers would write the same batch, and make each other's writes fail."""

DEMOTED = CONTENDED + 1
"""Added to the tier of a batch whose tasks would probably expire while they are being claimed."""


class HeapItem(NamedTuple):
    """A queued candidate, after the fields by which it sorts."""

    negated_priority: int
    rank: float
    """The sort key after the priority. In a heap by age, it is the candidate's tier, such as `OWN`.
    In a heap of tasks that may miss their deadlines, it is the deadline."""
    age: float
    position: EntrySortKey
    push_id: int
    candidate: Candidate
