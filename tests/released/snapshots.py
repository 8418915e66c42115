"""The format of the recorded files: JSON in sections, with one line for each entry."""

import json
from datetime import datetime
from pathlib import Path

import attrs

LARGE = "0123456789" * 7000
"""A payload above 64 KiB. The files hold a placeholder for it."""

PLACEHOLDER = "<70,000 digits>"

RETIRED_WORKER_FIELDS = ("recent", "unrung_at", "keeps_journal", "takes_turns")
"""Members of `WorkerRecord` that the reference hides. They only described older workers."""


def dumps(sections):
    def lines(section):
        return ",\n".join(
            f" {json.dumps(key)}: {json.dumps(section[key])}" for key in sorted(section)
        )

    text = ",\n".join(f'"{name}": {{\n{lines(section)}\n}}' for name, section in sections.items())
    return f"{{\n{text}\n}}\n".replace(LARGE, PLACEHOLDER)


def load(folder, release):
    text = (Path(__file__).parent / folder / f"{release}.json").read_text()
    return json.loads(text.replace(PLACEHOLDER, LARGE))


def plain(value):
    """Return what a program sees in a value of the API, as JSON values."""
    if isinstance(value, BaseException | bytes):
        return repr(value)
    if attrs.has(type(value)):
        names = (name for name in dir(value) if name[0] != "_" and name != "memo")  # a cache
        members = {name: getattr(value, name) for name in names}
        return {name: plain(each) for name, each in members.items() if not callable(each)}
    if hasattr(value, "items"):
        return {str(key): plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [plain(each) for each in value]
    if isinstance(value, set | frozenset):
        return sorted(value)
    return value.isoformat() if isinstance(value, datetime) else value


def without_retired_fields(worker):
    return {name: value for name, value in worker.items() if name not in RETIRED_WORKER_FIELDS}


def without_additions(new, old):
    """Return `new` without the fields that `old` does not have, at any depth."""
    if isinstance(new, dict) and isinstance(old, dict):
        return {key: without_additions(new[key], old[key]) for key in old if key in new}
    if isinstance(new, list) and isinstance(old, list) and len(new) == len(old):
        return list(map(without_additions, new, old, strict=True))
    return new
