"""Pydantic models, which convert themselves. Pydantic is never imported here."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from typing import Any

from buquet.client.typed.misfit import Misfit, Unknown, foremost, unknown_field
from buquet.core import payload


def is_model(kind: Any) -> bool:
    """Return whether a type is a model of pydantic 2."""
    base = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    return isinstance(kind, type) and base in kind.__mro__[1:] and hasattr(kind, "model_dump")


def write(model: Any) -> Any:
    """Return a model as JSON.

    Raises:
        ValueError: if pydantic can't.
    """
    document = model.model_dump(mode="json", by_alias=True, round_trip=True, warnings=False)
    for value, stored, _ in _pairs(model, document, ""):
        if isinstance(value, set | frozenset) and isinstance(stored, list):
            stored.sort(key=payload.order)
        elif is_model(type(value)) and isinstance(stored, dict):
            # A model of a partial update tells "not given" from "set to None".
            for name, field in type(value).model_fields.items():
                if field.default is None and name not in value.model_fields_set:
                    key = field.serialization_alias or name
                    if stored.get(key) is None:
                        stored.pop(key, None)
    return document


def validate(document: Any, kind: Any) -> Any:
    """Return JSON as a model, by the model's own rules.

    Raises:
        Misfit: if it is not valid.
    """
    try:
        return kind.model_validate_json(payload.dumps(document))
    except sys.modules["pydantic"].ValidationError as error:
        raise foremost(map(_misfit, error.errors())) from None


def read(document: Any, kind: Any) -> Any:
    """Like `validate`, but drop an unknown field only if the model's `extra` setting says so."""
    model = validate(document, kind)
    for value, stored, path in _pairs(model, document, ""):
        if _has_fields(value) and isinstance(stored, dict) and not value.model_config.get("extra"):
            known = {*_keys(type(value)), *type(value).model_computed_fields}
            if unknown := stored.keys() - known:
                raise unknown_field(min(unknown), type(value)).under(path)
    return model


def _misfit(error: Mapping[str, Any]) -> Misfit:
    path = "".join(f"[{each}]" if isinstance(each, int) else f".{each}" for each in error["loc"])
    may_be_new = error["type"] in ("extra_forbidden", "enum", "literal_error", "union_tag_invalid")
    return (Unknown if may_be_new else Misfit)(path, f"is not valid: {error['msg']}")


def _has_fields(value: Any) -> bool:
    return is_model(type(value)) and not isinstance(value, sys.modules["pydantic"].RootModel)


def _keys(kind: Any) -> dict[str, str]:
    """Return the names of a model's fields, by each key under which JSON may have them."""
    names = {}
    for name, field in kind.model_fields.items():
        accepted = getattr(field.validation_alias, "choices", [field.validation_alias])
        for alias in filter(None, (name, field.serialization_alias, *accepted)):
            names[alias if isinstance(alias, str) else alias.path[0]] = name
    return names


def _pairs(value: Any, stored: Any, path: str) -> Iterator[tuple[Any, Any, str]]:
    """Yield each part of a model with its JSON and its path, innermost first."""
    if is_model(type(value)) and not _has_fields(value):
        value = value.root
    if isinstance(stored, dict) and _has_fields(value):
        for key, name in _keys(type(value)).items():
            if key in stored:
                yield from _pairs(getattr(value, name), stored[key], f"{path}.{key}")
    elif isinstance(stored, dict) and isinstance(value, dict):
        for item, key in zip(value.values(), stored, strict=False):
            yield from _pairs(item, stored[key], f"{path}.{key}")
    elif isinstance(stored, list) and isinstance(value, list | tuple):
        for index, (item, written) in enumerate(zip(value, stored, strict=False)):
            yield from _pairs(item, written, f"{path}[{index}]")
    yield value, stored, path
