"""Converts JSON to the type that an annotation names.

Nothing is coerced: None and values of plain JSON types stay as they are, as in a Python call.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache
from pathlib import PurePath
from typing import Any, get_args

from buquet.core import codec, defaults, payload
from buquet.values import hints, models, scalars
from buquet.values.encode import matches
from buquet.values.hints import Form, Misfit, Unknown, foremost, invalid, name_of, unknown_field

Reader = Callable[[Any, Any], Any]

_tried: ContextVar[dict[Any, Any]] = ContextVar("tried")
"""Cached results of nested unions, which each member of the outer union would decode again."""

_refines = ContextVar("refines", default=True)


def decode_as_sent(value: Any, hint: Any, path: str, *, was_refined: bool) -> Any:
    """Like `decode`, but leave strings that were sent for pydantic's URL and date types.

    Version 0.2 took nothing else for these, so functions rely on getting the string.
    """
    token = _refines.set(was_refined)
    try:
        return decode(value, hint, path)
    finally:
        _refines.reset(token)


def decode(value: Any, hint: Any, path: str = "") -> Any:
    """Return JSON as the annotated type. The result shares no list or object with it.

    Raises:
        Misfit: naming the part that can't be converted.
    """
    try:
        read, hint = _reader(hint)
        found = value if value is None or read is None else read(value, hint)
        return payload.copy(value) if found is value else found
    except Misfit as error:
        raise error.with_path_prefix(path) from error.__cause__
    except Exception as error:  # a class may raise anything for a value that it refuses
        reason = f"is not a valid {name_of(hint)}: {str(error).rstrip('.')}"
        raise Misfit(path, reason) from error


@lru_cache(maxsize=1024)
def _reader(hint: Any) -> tuple[Reader | None, Any]:
    hint = hints.bare(hint)
    return None if hints.is_plain(hint) else _READERS[hints.form_of(hint)], hint


def _enum(value: Any, kind: Any) -> Any:
    with suppress(ValueError, TypeError):
        return kind(value)
    for member in kind:
        if matches(value, member):
            return member
    if any(type(member.value) is type(value) for member in kind):
        raise Unknown("", f"is not a member of {name_of(kind)}")
    raise invalid(kind)


def _refined(value: Any, kind: Any) -> Any:
    with suppress(Misfit):
        return scalars.read(value, kind) if _refines.get() else value
    return value


def _literal(value: Any, hint: Any) -> Any:
    return next((each for each in get_args(hint) if matches(value, each)), value)


# --- containers


def _pass_through(value: Any, hint: Any) -> Any:
    """Pass on a value of the wrong shape, unless the annotation has a type that JSON lacks."""
    forms = (Form.COLLECTION, Form.MAPPING, Form.REFINED, Form.OTHER)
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
        return _pass_through(value, hint)
    return hints.COLLECTIONS[hints.class_of(hint)](_items(value, hints.item_hints(hint)))


def _mapping(value: Any, hint: Any) -> Any:
    if not isinstance(value, dict):
        return _pass_through(value, hint)
    keys, items, *_ = (*get_args(hint), Any, Any)
    found = {_key(key, keys): decode(each, items, f".{key}") for key, each in value.items()}
    if len(found) < len(value):
        raise Misfit("", f"has two keys that stand for the same {name_of(keys)}")
    return hints.MAPPINGS[hints.class_of(hint)](found)


def _key(text: str, hint: Any) -> Any:
    """Decode a dict key. A key that is a number or a list is stored as its JSON text."""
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
    kind, kinds = hints.class_of(hint), hints.field_hints(hint)
    if unknown := _unknown_members(value, hint) - defaults.members(value, defaults.OPTIONAL):
        raise unknown_field(min(unknown), hint)
    found, errors = [], []
    for field in hints.fields(kind):
        name = field.name
        try:
            if name in value:
                found.append((field, decode(value[name], kinds[name], f".{name}")))
            elif field.init and hints.is_required(field):
                errors.append(Misfit(f".{name}", "is missing"))
        except Misfit as error:
            errors.append(error)
    if errors:
        raise foremost(errors)
    return _construct_record(kind, found)


def _construct_record(kind: Any, found: list[tuple[Any, Any]]) -> Any:
    record = kind(**{getattr(it, "alias", it.name): item for it, item in found if it.init})
    for field, item in found:
        if not field.init:
            object.__setattr__(record, field.name, item)  # the class may be frozen
    return record


def _unknown_members(value: dict[str, Any], hint: Any) -> set[str]:
    return value.keys() - {each.name for each in hints.fields(hints.class_of(hint))}


# --- unions


def _union(value: Any, hint: Any) -> Any:
    members = [each for each in hints.members(hint) if each is not type(None)]
    if len(members) == 1:
        return decode(value, members[0])
    if hints.takes_as_it_is(hint, value):
        return value
    members = [it for it in members if not hints.refined(it) or _refined(value, it) is not value]
    tried = _tried.get({})
    token, key = _tried.set(tried), (id(value), hint)
    try:
        if key not in tried:  # the value is kept, so that no other gets its id
            tried[key] = value, _choose(value, hint, members)
    except Misfit as error:
        tried[key] = value, error
    finally:
        _tried.reset(token)
    if isinstance(found := tried[key][1], Misfit):
        raise found
    return found


def _choose(value: Any, hint: Any, members: list[Any]) -> Any:
    fitting = [each for each in members if hints.has_shape(value, each)]
    records = {
        each: _field_mismatch(value, each) for each in fitting if hints.form_of(each) is Form.RECORD
    }
    nearest = min(records.values(), default=(0, False))
    found: list[Any] = []
    errors = []
    for member in sorted(fitting, key=lambda each: (each not in records, records.get(each))):
        gap = records.get(member, nearest)
        if gap[0] > nearest[0] or (gap > nearest and found):
            continue  # a record with more of the fields is the one meant
        try:
            found.append(decode(value, member))
        except Misfit as error:
            errors.append(error)
    if found:
        return _best_reading(value, found)
    if errors:  # a class that has all the fields is the one meant, so its error counts
        raise min(errors, key=_error_rank)
    if isinstance(value, dict) and Form.RECORD in map(hints.form_of, members):
        raise Unknown("", f"has a tag that fits none of {hint}")
    return _pass_through(value, hint)


def _field_mismatch(value: dict[str, Any], hint: Any) -> tuple[int, bool]:
    """Return how many members of an object a record lacks, and whether it has other fields."""
    fields = hints.fields(hints.class_of(hint))
    return len(_unknown_members(value, hint)), any(each.name not in value for each in fields)


def _error_rank(error: Misfit) -> tuple[bool, bool]:
    is_unknown = isinstance(error, Unknown)
    return not error.path and not is_unknown, is_unknown and error.path.count(".") == 1


def _best_reading(value: Any, found: list[Any]) -> Any:
    """Prefer the reading that would be stored as this value: a date is also a valid datetime."""
    if len(found) > 1:
        found = [each for each in found if matches(value, each)] or found
    own = (Form.RECORD, Form.MODEL, Form.ENUM, Form.NAMED_TUPLE)
    classes = [type(each).__name__ for each in found if hints.form_of(type(each)) in own]
    if len(classes) > 1:
        raise Misfit("", f"could be {' or '.join(classes)}, which look the same as JSON")
    return min(found, key=lambda each: isinstance(each, PurePath))  # any text is a path


_READERS: dict[Form, Reader] = {
    Form.SCALAR: scalars.read,
    Form.REFINED: _refined,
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
