"""Any text is a key of ours, which it says again exactly, or it is nobody's."""

from datetime import datetime
from typing import Any

from hypothesis import strategies as st

from buquet import BuquetError, InvalidOptions, TaskNotFound, TaskStatus
from buquet.core import keys
from tests.core.making import BATCH_ID
from tests.fuzz.documents import ODD_TEXTS
from tests.fuzz.effort import for_examples
from tests.fuzz.keys import KEYS, PARTS, near_entries


@for_examples(120, KEYS | near_entries())
def test_ready_entry_key_round_trips_or_is_not_parsed(text: str) -> None:
    entry = keys.parse_entry(text)

    assert entry is None or entry.key == text
    if entry is not None:
        assert isinstance(keys.time_of_epoch_minute(entry.minute), datetime)


@for_examples(
    120, KEYS | st.tuples(PARTS, PARTS, PARTS).map(lambda parts: "/".join(["ended", *parts]))
)
def test_ended_entry_key_round_trips_or_is_not_parsed(text: str) -> None:
    ended = keys.parse_ended(text)

    assert ended is None or ended.key == text
    assert ended is None or ended.status in TaskStatus


@for_examples(60, KEYS | st.tuples(PARTS, PARTS).map("/".join))
def test_batch_key_round_trips_or_is_not_parsed(text: str) -> None:
    batch_id = keys.batch_id_of(text)

    assert batch_id is None or keys.batch_key(batch_id) == text


@for_examples(60, KEYS | PARTS)
def test_any_text_is_the_id_of_a_worker_or_refused(text: str) -> None:
    try:
        key = keys.worker_key(text)
    except InvalidOptions:
        return
    assert key == f"workers/{text}.json"
    assert "/" not in text


@for_examples(
    60,
    KEYS | PARTS | ODD_TEXTS.map(BATCH_ID.__add__) | st.sampled_from([None, 5, b"x", [BATCH_ID]]),
)
def test_arbitrary_task_id_is_valid_or_not_found(given_id: Any) -> None:
    try:
        task_id = keys.check_task_id(given_id)
    except TaskNotFound as error:
        assert isinstance(str(error), str)
        return
    batch_id = keys.batch_id_of_task(task_id)
    assert keys.batch_id_of(keys.batch_key(batch_id)) == batch_id
    assert keys.task_id(batch_id, int(task_id[-4:], 16)) == task_id


@for_examples(60, KEYS | PARTS | st.sampled_from([None, 5, b"email", ["email"]]))
def test_arbitrary_task_type_makes_valid_entry_key_or_is_rejected(
    given_type: Any,
) -> None:
    try:
        task_type = keys.check_task_type(given_type)
    except BuquetError as error:
        assert isinstance(error, InvalidOptions)
        return
    entry = keys.Entry(29454000, BATCH_ID, 1, "ab", 0, 1, None, task_type)
    assert keys.parse_entry(entry.key) == entry
