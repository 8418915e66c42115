"""What a queue's control record tells its workers."""

from buquet.core.records import Control


def test_only_batches_with_a_new_cancel_note_need_a_read():
    before = Control().with_cancel_notes(["old"])

    after = before.with_cancel_notes(["new"])

    assert after.may_have_noted("new", since=before)
    assert not after.may_have_noted("old", since=before)
    assert not after.may_have_noted("other", since=before)
