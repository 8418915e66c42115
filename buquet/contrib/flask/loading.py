"""Lets the processes that `flask buquet` starts load the same app as that command.

A site's own command may have options, such as `--config`. A child gets their values, and does not
parse them again, since that would repeat their prompts and callbacks.
"""

import json
import logging
import os
import sys
from collections.abc import Mapping
from typing import Any

import click
from click.core import ParameterSource
from flask import Flask
from flask.cli import ScriptInfo

logger = logging.getLogger(__name__)

SITE_COMMAND_VARIABLE = "BUQUET_FLASK_COMMAND"
"""The environment variable with the options of a site's own command, if any were given."""

_FLASK_OPTIONS = ("app", "debug", "env_file")
"""Flask's own options, whose effects reach a child through the environment."""


def pass_app_to_children(script: ScriptInfo) -> None:
    """Set the environment for `load_app`."""
    if path := _app_import_path(script):
        os.environ["FLASK_APP"] = path
    os.environ.pop(SITE_COMMAND_VARIABLE, None)
    root = click.get_current_context().find_root()
    if options := _given_site_options(root):
        os.environ[SITE_COMMAND_VARIABLE] = json.dumps(_describe_command(root, script, options))


def load_app() -> Flask:
    """Load the app that the environment names."""
    script = ScriptInfo(os.environ.get("FLASK_APP"))
    command = json.loads(os.environ.get(SITE_COMMAND_VARIABLE, "{}"))
    if lost_options := command.get("lost_options"):
        logger.warning(
            "This process loads the app without the command's options (%s). If they change its "
            "settings, let them set an environment variable that the factory reads.",
            ", ".join(lost_options),
        )
    if "data" not in command:
        return script.load_app()
    script.data = command["data"]
    vars(script).update(command["attributes"])
    with click.Context(click.Group(), obj=script) as context:
        context.params = command["params"]
        return script.load_app()


def _app_import_path(script: ScriptInfo) -> str | None:
    """Return the import path of the Flask command's app, in the format of FLASK_APP.

    If a custom script has passed its own `create_app` factory, return that factory's path.
    """
    name = getattr(script.create_app, "__name__", "")
    module = sys.modules.get(getattr(script.create_app, "__module__", ""))
    if module is None or getattr(module, name, None) is not script.create_app:
        return script.app_import_path
    return f"{module.__spec__.name if module.__spec__ else module.__file__}:{name}"


def _given_site_options(root: click.Context) -> list[str]:
    sources = (ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT)
    return [
        max(parameter.opts, key=len)
        for parameter in root.command.params
        if isinstance(parameter, click.Option)
        and parameter.name not in _FLASK_OPTIONS
        and root.get_parameter_source(parameter.name or "") in sources
    ]


def _describe_command(
    root: click.Context, script: ScriptInfo, options: list[str]
) -> dict[str, Any]:
    """Return what the options have left for the factory, or else their names, for a warning."""
    flask_attributes = vars(ScriptInfo())
    attributes = {name: each for name, each in vars(script).items() if name not in flask_attributes}
    state = {"attributes": attributes, "data": script.data, "params": root.params}
    is_for_factory = attributes or script.data
    if is_for_factory and all(map(_has_plain_values, state.values())):
        return state
    return {"lost_options": options}


def _has_plain_values(values: Mapping[Any, Any]) -> bool:
    return all(
        isinstance(name, str) and isinstance(value, str | int | float | None)
        for name, value in values.items()
    )
