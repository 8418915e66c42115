"""Typed arguments in a Django site."""

import pytest
from django.contrib.auth.models import User
from django.utils.functional import SimpleLazyObject

from buquet import InvalidPayload, Registry, connect


@pytest.mark.parametrize("make", [User, lambda: SimpleLazyObject(User), User.objects.all])
def test_a_model_is_refused_with_the_advice_to_pass_its_key(make):
    tasks = Registry()
    tasks.bind(connect("memory:"))

    @tasks.task
    def greet(user: User): ...

    with pytest.raises(InvalidPayload, match=r"input\.user is of type .* primary key"):
        greet.submit(make())
