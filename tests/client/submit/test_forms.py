"""A task that is copied from a form equals one that is built anew, and has the same bytes."""

import gc
import random
import weakref
from datetime import timedelta

import pytest

from buquet import RetryPolicy
from buquet.client.submit import build, forms
from buquet.core import codec, index, keys
from buquet.core.model import changed
from buquet.core.transitions import Facts
from buquet.testing.clock import START

OPTIONS = {
    "delay": [0, -1, 1.5, 90],
    "ttl": [None, 100, 0.5],
    "priority": [0, 3],
    "max_retries": [0, 3],
    "timeout_seconds": [None, 5, 5.0, timedelta(seconds=5)],
    "retry_policy": [RetryPolicy(), RetryPolicy(factor=3), RetryPolicy(factor=3.0)],
    "max_reschedules": [None, 0],
    "headers": [{}, {"a": "1"}, {"b": "é"}],
    "forget_input": [None, "ended"],
}
INPUTS = [None, 0, "", {}, [1.5], {"task": "shop.mail"}, {"task": "shop.bill"}]


def random_item(chance):
    names = chance.sample(sorted(OPTIONS), chance.randrange(3))
    options = {name: chance.choice(OPTIONS[name]) for name in names}
    if chance.random() < 0.1:
        options["depends_on"] = keys.new_batch_id(1, 1)
    new = build.item(
        0,
        chance.choice(["job", "django:default"]),
        chance.choice(INPUTS),
        options,
        note=chance.choice(["", "", "note"]),
        open_options=chance.choice([0, 1]),
    )
    return new.in_queue("slow") if chance.random() < 0.1 else new


def test_forms_and_first_entries_change_nothing_that_is_stored():
    chance = random.Random(0)
    for number in range(3000):
        item = random_item(chance)
        now = START + timedelta(seconds=number, microseconds=chance.choice([0, number]))
        facts = Facts(now=now, by=chance.choice(["ann", "bob"]))
        [terms] = build.terms_of([item], now)

        batch = build.batch([item], [terms], facts, number)

        built = build.task(batch.id, item, terms, facts)
        empty = index.new_batch(batch.id, item.task_type, terms.priority, built, labels=item.labels)
        expected = index.with_entry_fields_for(empty, max(terms.available_at, now))
        assert batch == expected
        assert codec.encode_batch(batch) == codec.encode_batch(expected)
        assert codec.encode_task(changed(batch.tasks[0])) == codec.encode_task(built)


def test_forms_are_few_and_keep_no_input(monkeypatch):
    class Input(dict):
        pass

    monkeypatch.setattr(forms, "_forms", {})
    monkeypatch.setattr(forms, "MAX_FORMS", 5)
    given = Input()
    kept = weakref.ref(given)
    for priority in range(12):
        item = build.Item(0, "job", given, 2, {"priority": priority})
        build.batch([item], build.terms_of([item], START), Facts(now=START, by="ann"))
    del given, item
    gc.collect()

    assert 0 < len(forms._forms) <= 5
    assert kept() is None


@pytest.mark.parametrize("name", ["headers", "extra", "apart"])
def test_similar_tasks_share_no_dict(queue, name):
    first, second = queue.submit("job"), queue.submit("job")

    assert getattr(first, name) is not getattr(second, name)
