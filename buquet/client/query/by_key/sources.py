"""How a list by key learns which batches have changed last. Only buckets have a journal."""

from attrs import evolve

from buquet.client.query.candidates import CandidateBatch, KeyLister
from buquet.client.query.listed import Groups, JournalCandidates, walked_candidates
from buquet.client.query.read_ahead import ReadAhead
from buquet.client.query.selection import Selection
from buquet.core.model import Batch
from buquet.ledger.ledger import Ledger


class FromJournal:
    """Reads the journal, and walks all keys only if the list goes on past that."""

    def candidates(self, ledger: Ledger, lister: KeyLister, ahead: ReadAhead) -> Groups:
        """Find the batches that may match, last changed first."""
        records_ahead = evolve(ahead, advance=lambda _: None)  # records aren't batches
        return JournalCandidates(ledger, lister, records_ahead)

    def is_counted(self, candidate: CandidateBatch, batch: Batch) -> bool:
        """Return whether a batch counts toward `MAX_SORTED_BATCHES`."""
        return candidate.looks_copied(batch)

    def estimate_keys(self, wanted: Selection, matching: int, total: int) -> int:
        """Return how many keys are listed to find the `matching` ones among all batches."""
        # The journal has at most a record for each batch.
        return matching if wanted.since else total


class FromWalk:
    """Walks all keys, and sorts them by their last write."""

    def candidates(self, _ledger: Ledger, lister: KeyLister, _ahead: ReadAhead) -> Groups:
        """Find the batches that may match, last changed first."""
        return walked_candidates(lister)

    def is_counted(self, _candidate: CandidateBatch, _batch: Batch) -> bool:
        """Count every batch toward `MAX_SORTED_BATCHES`."""
        return True

    def estimate_keys(self, _wanted: Selection, _matching: int, total: int) -> int:
        """Return `total`, since a walk lists the keys of all batches."""
        return total
