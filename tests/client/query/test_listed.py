"""Which reads the journal spares a list."""

from tests.support.bucket import Bucket


def test_list_by_type_in_a_small_bucket_reads_no_batches_of_other_types():
    def count_reads(other_task_count):
        bucket = Bucket()
        with bucket.queue() as queue:
            queue.cancel(queue.submit("rare").id)
        for _ in range(other_task_count):
            bucket.clock.advance(hours=1)
            with bucket.queue() as queue:
                queue.cancel(queue.submit("mail").id)
        return bucket.assert_list(task_type="rare")["get"]

    assert count_reads(other_task_count=2) == count_reads(other_task_count=6)
