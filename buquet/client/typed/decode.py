"""Turns JSON into what an annotation asks for, with cattrs.

Its default hooks coerce: `str` makes "None" of None, and `list[str]` letters of a text. Ours leave
None and values of plain JSON types alone, as a Python call does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum
from functools import cache, lru_cache
from itertools import chain, repeat
from pathlib import Path, PurePath
from typing import Any, TypeVar, get_args

from cattrs import ClassValidationError, Converter
from cattrs.gen import make_dict_structure_fn, override

from buquet.client.typed import hints, models, scalars
from buquet.client.typed.encode import matches
from buquet.client.typed.hints import Form
from buquet.client.typed.misfit import Misfit, Unknown, foremost, invalid, name_of, unknown_field
from buquet.core import codec

Hook = Callable[[Any, Any], Any]


def decode(value: Any, hint: Any, path: str = "") -> Any:
    """Return JSON as the annotated type.

    Raises:
        Misfit: naming the part that can't be converted.
    """
    try:
        return _converter().structure(value, hint)
    except Misfit as error:
        raise error.under(path) from error.__cause__
    except Exception as error:  # a class may raise anything for a value that it refuses
        raise _refused(error, hint).under(path) from error


@cache
def _converter() -> Converter:
    converter = Converter()
    converter.register_structure_hook_factory(lambda _: True, _hook)
    # cattrs has hooks for these classes and their subclasses, which outrank any factory.
    for kind in (str, bytes, int, float, Enum, Path, *scalars.TYPES):
        converter.register_structure_hook(kind, lambda value, hint: _hook(hint)(value, hint))
    return converter


@lru_cache(maxsize=1024)
def _hook(hint: Any) -> Hook:
    hint = hints.bare(hint)
    if hints.is_plain(hint):
        return lambda value, _: value
    read = _READERS[hints.form_of(hint)]
    return lambda value, _: None if value is None else read(value, hint)


def _refused(error: BaseException, hint: Any) -> Misfit:
    return Misfit("", f"is not a valid {name_of(hint)}: {str(error).rstrip('.')}")


def _enum(value: Any, kind: Any) -> Any:
    with suppress(ValueError, TypeError):
        return kind(value)
    for member in kind:
        if matches(value, member):
            return member
    if any(type(member.value) is type(value) for member in kind):
        raise Unknown("", f"is not a member of {name_of(kind)}")
    raise invalid(kind)


def _literal(value: Any, hint: Any) -> Any:
    return next((each for each in get_args(hint) if matches(value, each)), value)


# --- containers


def _misshapen(value: Any, hint: Any) -> Any:
    """Pass on a value of another shape, unless the annotation has a type that JSON lacks."""
    forms = (Form.COLLECTION, Form.MAPPING, Form.OTHER)
    if all(
        hints.form_of(each) in forms and all(map(hints.is_plain, get_args(each)))
        for each in hints.members(hint)
    ):
        return value
    raise invalid(hint)


def _items(value: list[Any], kinds: Iterator[Any]) -> list[Any]:
    return [decode(each, next(kinds), f"[{index}]") for index, each in enumerate(value)]


def _collection(value: Any, hint: Any) -> Any:
    if not isinstance(value, list):
        return _misshapen(value, hint)
    parts = [each for each in get_args(hint) if each is not ...]
    kinds = repeat(parts[0]) if len(parts) == 1 else chain(parts, repeat(Any))
    return hints.COLLECTIONS[hints.class_of(hint)](_items(value, kinds))


def _mapping(value: Any, hint: Any) -> Any:
    if not isinstance(value, dict):
        return _misshapen(value, hint)
    keys, items, *_ = (*get_args(hint), Any, Any)
    found = {_key(key, keys): decode(each, items, f".{key}") for key, each in value.items()}
    if len(found) < len(value):
        raise Misfit("", f"has two keys that stand for the same {name_of(keys)}")
    return hints.MAPPINGS[hints.class_of(hint)](found)


def _key(text: str, hint: Any) -> Any:
    """Read a key. One that JSON has as a number or a list is stored as the text of that."""
    if hints.takes_as_it_is(hint, text):
        return text
    try:
        key = decode(text, hint, f".{text}")
    except Misfit:
        with suppress(ValueError):
            return decode(codec.loads(text), hint, f".{text}")
        raise
    if key is text:
        with suppress(ValueError):
            parsed = codec.loads(text)
            if any(hints.has_shape(parsed, each) for each in hints.members(hint)):
                return decode(parsed, hint, f".{text}")
    return key


# --- classes


def _typed_dict(value: Any, hint: Any) -> Any:
    if not isinstance(value, dict):
        raise invalid(hint)
    kinds = hints.field_hints(hint)
    return {key: decode(each, kinds.get(key, Any), f".{key}") for key, each in value.items()}


def _named_tuple(value: Any, hint: Any) -> Any:
    kind, kinds = hints.class_of(hint), hints.field_hints(hint)
    if isinstance(value, dict):
        return kind(**_typed_dict(value, hint))
    if not isinstance(value, list):
        raise invalid(hint)
    if len(value) > len(kind._fields):
        raise Unknown("", f"has more items than {name_of(kind)} has fields")
    return kind(*_items(value, (kinds.get(name, Any) for name in kind._fields)))


def _record(value: Any, hint: Any) -> Any:
    if not isinstance(value, dict):
        raise invalid(hint)
    fields = hints.fields(hints.class_of(hint))
    if unknown := value.keys() - {each.name for each in fields}:
        raise unknown_field(min(unknown), hint)
    try:
        record = _constructor(hint)(value, hint)
    except ClassValidationError as error:
        raise foremost(_misfits(error, hint)) from None
    for name in (each.name for each in fields if not each.init and each.name in value):
        item = decode(value[name], hints.field_hints(hint).get(name, Any), f".{name}")
        object.__setattr__(record, name, item)  # cattrs can't, if the class is frozen
    return record


@lru_cache(maxsize=1024)
def _constructor(hint: Any) -> Hook:
    if variables := getattr(hint, "__parameters__", ()):
        hint = hint[(Any,) * len(variables)]
    # cattrs fills in inherited type variables, but does not resolve the name in `list["Node"]`.
    resolved: dict[str, Any] = {
        name: override(struct_hook=_hook(each))
        for name, each in hints.field_hints(hint).items()
        if not isinstance(each, TypeVar) and not getattr(each, "__parameters__", ())
    }
    return make_dict_structure_fn(hint, _converter(), **resolved)


def _misfits(error: ClassValidationError, hint: Any) -> Iterator[Misfit]:
    in_fields, others = error.group_exceptions()
    for each, note in in_fields:
        if isinstance(each, KeyError):
            yield Misfit(f".{note.name}", "is missing")
        else:
            misfit = each if isinstance(each, Misfit) else _refused(each, note.type)
            yield misfit.under(f".{note.name}")
    yield from (_refused(each, hint) for each in others)


# --- unions


def _union(value: Any, hint: Any) -> Any:
    members = [each for each in hints.members(hint) if each is not type(None)]
    if len(members) == 1:
        return decode(value, members[0])
    if hints.takes_as_it_is(hint, value):
        return value
    found, errors = [], []
    for member in (each for each in members if hints.has_shape(value, each)):
        try:
            found.append(decode(value, member))
        except Misfit as error:
            errors.append(error)
    if found:
        return _best(value, found)
    if errors:  # a class that has all the fields is the one meant, so its error counts
        raise min(errors, key=_remoteness)
    if isinstance(value, dict) and Form.RECORD in map(hints.form_of, members):
        raise Unknown("", f"has a tag that fits none of {hint}")
    return _misshapen(value, hint)


def _remoteness(error: Misfit) -> tuple[bool, bool]:
    is_unknown = isinstance(error, Unknown)
    return not error.path and not is_unknown, is_unknown and error.path.count(".") == 1


def _best(value: Any, found: list[Any]) -> Any:
    """Prefer the reading that would be stored as this value: a date is also a valid datetime."""
    if len(found) > 1:
        found = [each for each in found if matches(value, each)] or found
    own = (Form.RECORD, Form.MODEL, Form.ENUM, Form.NAMED_TUPLE)
    classes = [type(each).__name__ for each in found if hints.form_of(type(each)) in own]
    if len(classes) > 1:
        raise Misfit("", f"could be {' or '.join(classes)}, which look the same as JSON")
    return min(found, key=lambda each: isinstance(each, PurePath))  # any text is a path


_READERS: dict[Form, Hook] = {
    Form.SCALAR: scalars.read,
    Form.ENUM: _enum,
    Form.MODEL: models.read,
    Form.RECORD: _record,
    Form.NAMED_TUPLE: _named_tuple,
    Form.TYPED_DICT: _typed_dict,
    Form.COLLECTION: _collection,
    Form.MAPPING: _mapping,
    Form.UNION: _union,
    Form.LITERAL: _literal,
}
