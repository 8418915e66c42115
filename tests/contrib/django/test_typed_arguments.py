"""Typed arguments in a Django site."""

from datetime import date

import pytest
from django.contrib.auth.models import User
from django.db import transaction
from django.utils.functional import SimpleLazyObject

from buquet import InvalidPayload, Registry, Worker, connect
from buquet.contrib.django import submit_on_commit


@pytest.mark.parametrize("make", [User, lambda: SimpleLazyObject(User), User.objects.all])
def test_a_model_is_refused_with_the_advice_to_pass_its_key(make):
    tasks = Registry()
    tasks.bind(connect("memory:"))

    @tasks.task
    def greet(user: User): ...

    with pytest.raises(InvalidPayload, match=r"input\.user is of type .* primary key"):
        greet.submit(make())


def test_submit_on_commit_converts_typed_arguments(buquet_queue):
    tasks, day = Registry(), date(2030, 1, 2)
    worker = Worker(buquet_queue, tasks)

    @tasks.task("year")
    def year(day: date):
        return day.year

    with transaction.atomic():
        ids = [submit_on_commit(each) for each in (year.prepare(day), ("year", {"day": day}))]
    worker.drain()

    assert [buquet_queue.get(each).result() for each in ids] == [2030, 2030]
