"""Stores each release's public surface as its differences from the release before it.

A file in `surfaces` has the entries that its release added or changed, and marks those that it
removed. The first release's file therefore has the whole surface.
"""

from tests.released import RELEASES
from tests.released.code import HERE
from tests.released.snapshots import dumps, load

REMOVED = "<removed>"


def load_surfaces():
    """Return the whole surface of each release, oldest first."""
    surfaces = {}
    surface = {}
    for release in RELEASES:
        surface = apply(surface, load("surfaces", release))
        surfaces[release] = surface
    return surfaces


def save_surface(release, surface):
    """Store a surface. Replacing that of an old release also changes the next release's file."""
    previous = {}
    for name, current in (load_surfaces() | {release: surface}).items():
        (HERE / "surfaces" / f"{name}.json").write_text(dumps(difference(previous, current)))
        previous = current


def difference(old, new):
    """Return the entries that turn one surface into another, by section."""
    changes = {}
    for section in sorted(new | old):
        before, after = old.get(section, {}), new.get(section, {})
        entries = dict.fromkeys(before, REMOVED) | after
        changed = {key: fact for key, fact in entries.items() if fact != before.get(key, REMOVED)}
        if changed or section not in old:
            changes[section] = changed
    return changes


def apply(old, changes):
    """Return the surface that results from a release's changes."""
    new = dict(old)
    for section, changed in changes.items():
        entries = old.get(section, {}) | changed
        new[section] = {key: fact for key, fact in entries.items() if fact != REMOVED}
    return new
