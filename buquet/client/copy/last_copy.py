"""Reads and writes a queue's record of the last copy into it."""

import logging
from functools import partial

from buquet.core import codec, keys
from buquet.core.copies import CopyRecord
from buquet.ledger.ledger import Ledger
from buquet.ledger.shared_records import read_record

logger = logging.getLogger(__name__)


def read_last_copy(ledger: Ledger) -> CopyRecord:
    """Read the record. It is blank if it is missing or damaged."""
    last, _ = read_record(
        ledger.store,
        keys.LAST_COPY,
        partial(codec.decode, kind=CopyRecord),
        partial(logger.warning, "The copy compares every object: %s"),
    )
    return last or CopyRecord()


def write_last_copy(ledger: Ledger, record: CopyRecord) -> None:
    """Replace the record."""
    ledger.store.put(keys.LAST_COPY, codec.encode_record(record))
