"""Finds the fields of an instance that were left to their defaults."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable
from functools import lru_cache
from itertools import permutations
from typing import Any, Literal, get_args, get_origin

from buquet.core.defaults import IMPLIED, OPTIONAL, UNSET
from buquet.values import hints
from buquet.values.hints import Form

_VARIES = object()
_JSON_OBJECT_FORMS = (Form.RECORD, Form.MODEL, Form.MAPPING, Form.TYPED_DICT)


def flags_of(instance: Any, hint: Any) -> dict[str, int]:
    """Return the flags of an instance's fields by name. `hint` annotates the outermost value.

    Only a model knows what was passed. In a record, a value that equals its default counts as left.
    """
    kind: Any = type(instance)
    is_model, flags = hints.form_of(kind) is Form.MODEL, {}
    for name, default in _defaults(kind).items():
        if is_model and name in instance.model_fields_set:
            continue
        value = getattr(instance, name, dataclasses.MISSING)
        if _is_default(value, default):
            is_implied = (kind, name) not in _discriminating_fields(hint)
            flags[name] = OPTIONAL | (IMPLIED if is_implied else 0) | (UNSET if is_model else 0)
        elif is_model:  # from a factory, such as an id, or changed in place
            flags[name] = UNSET | (OPTIONAL if isinstance(value, Hashable) else 0)
    return flags


def _is_default(value: Any, default: Any) -> bool:
    if default is type(value) and hints.has_fields(value):  # its class is the factory
        flags = flags_of(value, Any)
        return all(flags.get(name, 0) & IMPLIED for name in hints.attributes(value))
    is_alike = type(value) is type(default) and hints.are_equal(value, default)
    return value is default or (is_alike and repr(value) == repr(default))


@lru_cache(maxsize=1024)
def _defaults(kind: Any) -> dict[str, Any]:
    if hints.is_model(kind):
        fields = {name: it for name, it in kind.model_fields.items() if not it.is_required()}
    else:
        fields = {each.name: each for each in hints.fields(kind) if not hints.is_required(each)}
    return {name: _default(each) for name, each in fields.items()}


def _default(field: Any) -> Any:
    """Return a field's default. A factory is called only if it can't count, or read a clock."""
    factory = getattr(field, "default_factory", None) or getattr(field.default, "factory", None)
    if not callable(factory):
        return field.default
    code = getattr(factory, "__code__", None)
    is_literal = code and not (code.co_names or code.co_freevars or code.co_varnames)
    if is_literal or factory in (str, int, *hints.COLLECTIONS, *hints.MAPPINGS):
        return factory()
    return factory if isinstance(factory, type) else _VARIES


@lru_cache(maxsize=1024)
def _discriminating_fields(hint: Any) -> set[tuple[Any, str]]:
    """Return the fields that tell the classes in a union apart: their tags, or else all of them."""
    found = set()
    for union in hints.reachable(hint):
        rivals = [
            member
            for member in hints.members(union)
            if any(hints.form_of(each) in _JSON_OBJECT_FORMS for each in hints.reachable(member))
        ]
        for one, other in permutations(rivals, 2):
            theirs = _literals(other)
            tags = [name for name, it in _literals(one).items() if not it & theirs.get(name, it)]
            for each in [one] if tags else hints.reachable(one):
                found |= {(hints.class_of(each), name) for name in tags or hints.declared(each)}
    return found


def _literals(hint: Any) -> dict[str, set[Any]]:
    fields = hints.declared(hint).items()
    return {name: set(get_args(each)) for name, each in fields if get_origin(each) is Literal}
