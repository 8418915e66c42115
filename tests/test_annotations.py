"""Annotations are evaluated when something asks for them, as `inspect.signature` does."""

import inspect
import pkgutil
from annotationlib import get_annotations
from importlib import import_module

import django
import pytest

import buquet


def functions_and_classes(owner, module):
    for member in list(vars(owner).values()):
        inner = member.fget if type(member) is property else member
        is_annotated = inspect.isfunction(inner) or inspect.isclass(inner)
        if is_annotated and inner.__module__ == module.__name__:
            yield inner
            if inspect.isclass(inner):
                yield from functions_and_classes(inner, module)


@pytest.mark.long
def test_every_annotation_can_be_evaluated():
    """In a class with a method `list`, for example, `list[Task]` would subscript that method."""
    django.setup()
    errors = []

    for found in pkgutil.walk_packages(buquet.__path__, "buquet."):
        module = import_module(found.name)
        for member in functions_and_classes(module, module):
            try:
                get_annotations(member)
            except (NameError, TypeError) as error:
                errors.append(f"{module.__name__}.{member.__qualname__}: {error}")

    assert errors == []
