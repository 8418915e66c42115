"""Converts JSON to pydantic models, using their own validation. It never imports pydantic."""

import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, get_args

from buquet.core import defaults, payload
from buquet.core.defaults import FIELD_IS_DEFAULT_BIT, FIELD_UNSET_BIT
from buquet.core.payload import DICTS
from buquet.values import hints
from buquet.values.hints import Form, Misfit, UnknownMember, error_to_report, unknown_field


def to_model(document: Any, kind: Any) -> Any:
    """Convert JSON to an instance of the pydantic model `kind`, or raise `Misfit`."""
    return _validate(_to_validation_aliases(document, kind), kind)


def read(document: Any, kind: Any) -> Any:
    """Convert JSON to an instance of the pydantic model `kind`, as the sender had it.

    Unlike `to_model`, it keeps the fields unset that the sender left unset, and refuses keys that
    the model would silently drop.
    """
    readable = _to_validation_aliases(document, kind)
    lean = _to_validation_aliases(document, kind, FIELD_IS_DEFAULT_BIT)
    try:
        model = _validate(readable, kind)
    except Misfit:
        if lean == readable:
            raise
        model = _validate(lean, kind)
        readable = lean
    if lean != readable:  # a validator may have renamed an unset field, and so have set it
        with suppress(Exception):  # and may raise anything without it
            _restore_unset_fields(model, _validate(lean, kind), document)
    used = set()
    for value, stored, path in _nested_models(model, document, ""):
        own: Any = type(value)
        for key in _dropped_keys(stored, own):
            if (own, key) not in used:
                if not _is_used_by_validator(stored, key, document, kind):
                    raise unknown_field(key, own).with_path_prefix(path)
                used.add((own, key))
        names = _field_names_by_key(own)
        unset = defaults.members(stored, FIELD_UNSET_BIT)
        value.model_fields_set.difference_update(map(names.get, unset))
    return model


def _dropped_keys(stored: dict[str, Any], kind: Any) -> list[str]:
    """Return the keys that a model has no field for, unless it has its own rule for such keys."""
    if kind.model_config.get("extra"):
        return []
    passed = stored.keys() - defaults.members(stored, FIELD_IS_DEFAULT_BIT)
    unknown = passed - _field_names_by_key(kind).keys()
    return sorted(key for key in unknown if key not in kind.model_computed_fields)


def _restore_unset_fields(model: Any, lean: Any, document: Any) -> None:
    models = _nested_models(model, document, "")
    lean_models = _nested_models(lean, document, "")
    for (part, *_), (lean_part, *_) in zip(models, lean_models, strict=False):
        if type(part) is type(lean_part):
            part.model_fields_set.intersection_update(lean_part.model_fields_set)


def _validate(document: Any, kind: Any, **options: Any) -> Any:
    try:
        return kind.model_validate_json(payload.dumps(document), **options)
    except sys.modules["pydantic"].ValidationError as error:
        raise error_to_report(map(_to_misfit, error.errors())) from None


def _to_misfit(error: Mapping[str, Any]) -> Misfit:
    path = "".join(f"[{each}]" if isinstance(each, int) else f".{each}" for each in error["loc"])
    may_be_new = error["type"] in ("extra_forbidden", "enum", "literal_error", "union_tag_invalid")
    return (UnknownMember if may_be_new else Misfit)(path, f"is not valid: {error['msg']}")


def _is_used_by_validator(part: dict[str, Any], key: str, document: Any, kind: Any) -> bool:
    """Return whether a model's validators use `key`, a JSON key that is not one of its fields.

    For example, a validator may accept the former name of a field.
    """

    def outcome(**options: Any) -> Any:
        with suppress(Exception):  # a validator may raise anything, and `extra` needs pydantic 2.12
            model = _validate(
                _to_validation_aliases(document, kind, FIELD_IS_DEFAULT_BIT), kind, **options
            )
            return model.model_dump(exclude_unset=True, warnings=False)
        return None

    usual = outcome()
    whole = dict(part)
    if outcome(extra="forbid") == usual:
        return True
    is_repeatable = outcome() == usual
    del part[key]
    other = outcome()
    part.clear()
    dict.update(part, whole)  # in their order, and with their flags
    return other is None or (is_repeatable and other != usual)


def _to_validation_aliases(value: Any, hint: Any, ignored: int = 0) -> Any:
    """Return JSON with its keys renamed from pydantic's serialization to validation aliases.

    `ignored` is a bit from `core.defaults`. Keys that have it are dropped, unless they are fields.
    """
    if not isinstance(value, dict | list):
        return value
    hint, *others = hints.union_members(hint)
    if others:
        hint = min(hint, *others, key=lambda member: _union_member_rank(value, member))
    form = hints.form_of(hint)
    kinds = hints.unwrapped_field_hints(hint)
    if _is_root_model(hint):
        return _to_validation_aliases(value, kinds["root"], ignored)
    if isinstance(value, list):
        items = hints.item_hints(hint)
        return [_to_validation_aliases(each, next(items), ignored) for each in value]
    names = _field_names_by_key(hint)
    rest: Any = Any
    if form is Form.MAPPING and get_args(hint):
        rest = hints.strip_wrappers(get_args(hint)[-1])
    gone = defaults.members(value, ignored) - names.keys() if names else ()
    found = {
        key: _to_validation_aliases(item, kinds.get(names.get(key, ""), rest), ignored)
        for key, item in value.items()
        if key not in gone
    }
    for key, (first, *steps) in _alias_paths(hint).items():
        if key in found and first not in value:
            found[first] = _set_at_path(found.pop(key), steps, found.get(first))
    return found


def _set_at_path(value: Any, steps: list[Any], into: Any) -> Any:
    """Return a copy of the JSON `into`, with `value` at the nested keys and indexes `steps`."""
    if not steps:
        return value
    step, *rest = steps
    if isinstance(step, str):
        into = {step: None, **(into or {})}
    else:
        into = list(into or ())
        missing = abs(step) + 1 - len(into)
        into += [None] * missing
    into[step] = _set_at_path(value, rest, into[step])
    return into


def _union_member_rank(value: Any, hint: Any) -> tuple[bool, int, int]:
    """Return a sort key for a union's member: the better the JSON fits it, the lower.

    It is whether the shape is wrong, the number of unknown keys, and the number of renamed keys.
    """
    form = hints.form_of(hint)
    is_container = form in (Form.COLLECTION, Form.MAPPING) or hints.unwrapped_field_hints(hint)
    if not is_container or not hints.matches_literal_fields(value, hint):
        return True, 0, 0
    if _is_root_model(hint):
        return False, 0, 0
    wants_list = form in (Form.COLLECTION, Form.NAMED_TUPLE)
    if isinstance(value, list) or wants_list:
        return isinstance(value, list) != wants_list, 0, 0
    names = _field_names_by_key(hint)
    unknown = len(value.keys() - names) if names else 0
    return False, unknown, len(_alias_paths(hint))


def _validation_paths(kind: Any, name: str) -> list[list[Any]]:
    """Return the JSON paths from which a model reads a field."""
    alias = kind.model_fields[name].validation_alias
    config = kind.model_config
    if not (alias and config.get("validate_by_alias", True)):
        return [[name]]
    paths = [getattr(choice, "path", [choice]) for choice in getattr(alias, "choices", [alias])]
    if config.get("populate_by_name") or config.get("validate_by_name"):
        paths.append([name])
    return paths


@lru_cache(maxsize=1024)
def _alias_paths(hint: Any) -> dict[str, list[Any]]:
    """Find the JSON keys that a pydantic model writes under one name but reads under another.

    Return a map from each written key to the path from which the model reads that field.
    """
    fields = hint.model_fields if hints.is_model(hint) else {}
    taken = {path[0] for name in fields for path in _validation_paths(hint, name)}
    written = {field.serialization_alias or name: name for name, field in fields.items()}
    return {
        key: _validation_paths(hint, name)[0] for key, name in written.items() if key not in taken
    }


@lru_cache(maxsize=1024)
def _field_names_by_key(hint: Any) -> dict[str, str]:
    """Return a class's field names, by each JSON key that may hold the field."""
    names = {name: name for name in hints.unwrapped_field_hints(hint)}
    fields = hint.model_fields if hints.is_model(hint) else {}
    names |= {path[0]: name for name in fields for path in _validation_paths(hint, name)}
    return names | {field.serialization_alias or name: name for name, field in fields.items()}


@lru_cache(maxsize=1024)
def _is_root_model(kind: Any) -> bool:
    return hints.form_of(kind) is Form.MODEL and sys.modules["pydantic"].RootModel in kind.__mro__


def unwrap_root(value: Any) -> Any:
    """Return the content of a `RootModel`, and any other value unchanged."""
    return unwrap_root(value.root) if _is_root_model(value.__class__) else value


def nested_parts(value: Any, stored: Any) -> list[tuple[Any, Any]]:
    """Return the parts of `value` whose JSON is a list or an object.

    Each comes with its key or index in `stored`, the JSON of `value`.
    """
    pairs: Any = ()
    if isinstance(stored, dict) and hints.has_fields(value):
        names = _field_names_by_key(value.__class__)
        pairs = ((getattr(value, names[key], None), key) for key in stored if key in names)
    elif isinstance(stored, dict) and isinstance(value, DICTS):
        pairs = zip(value.values(), stored, strict=False)
    elif isinstance(stored, list) and isinstance(value, list | tuple | deque):
        pairs = zip(value, range(len(stored)), strict=False)
    return [(part, key) for part, key in pairs if isinstance(stored[key], dict | list)]


def _nested_models(value: Any, stored: Any, path: str) -> Iterator[tuple[Any, Any, str]]:
    """Yield each model within a value with its JSON and its path, innermost first."""
    value = unwrap_root(value)
    for part, key in nested_parts(value, stored):
        step = f"[{key}]" if type(key) is int else f".{key}"
        yield from _nested_models(part, stored[key], path + step)
    if isinstance(stored, dict) and hints.is_model(type(value)):
        yield value, stored, path
