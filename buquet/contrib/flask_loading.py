"""Lets the processes that `flask buquet` starts load the same app as that command."""

from __future__ import annotations

import importlib
import json
import logging
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType

import click
from click.core import ParameterSource
from flask import Flask
from flask.cli import FlaskGroup, ScriptInfo

logger = logging.getLogger("buquet.contrib.flask")

SITE_COMMAND_VARIABLE = "BUQUET_FLASK_COMMAND"
"""The environment variable that describes a site's own command, such as `forum --config FILE`."""

_FLASK_OPTIONS = ("app", "debug", "env_file")
"""Flask's own options, whose effects reach a child through the environment."""


def pass_app_to_children(script: ScriptInfo, arguments: Sequence[str]) -> None:
    """Set the environment for `load_app`, given the arguments that follow `buquet`."""
    module = _module_of_factory(script)
    if module and script.create_app:
        place = module.__spec__.name if module.__spec__ else module.__file__
        os.environ["FLASK_APP"] = f"{place}:{script.create_app.__name__}"
    elif script.app_import_path:
        os.environ["FLASK_APP"] = script.app_import_path

    os.environ.pop(SITE_COMMAND_VARIABLE, None)
    root = click.get_current_context().find_root()
    if options := _given_site_options(root):
        command = _describe_command(root.command, module, arguments) if module else None
        os.environ[SITE_COMMAND_VARIABLE] = json.dumps([options, command])


def load_app() -> Flask:
    """Load the app that the environment names."""
    options, command = json.loads(os.environ.get(SITE_COMMAND_VARIABLE, "[[], null]"))
    if command:
        module_name, name, words = command
        group = getattr(importlib.import_module(module_name), name, None)
        if isinstance(group, FlaskGroup):  # not if a script's main block has made it
            # This parses the options, for the factory to find. It runs no command.
            with group.make_context(name, words) as context:
                return context.ensure_object(ScriptInfo).load_app()
    if options:
        logger.warning(
            "This process loads the app without the command's options (%s), so it may have other "
            "settings. Define the command at the top level of its factory's module, or let the "
            "factory read the environment.",
            ", ".join(options),
        )
    return ScriptInfo(os.environ.get("FLASK_APP")).load_app()


def _module_of_factory(script: ScriptInfo) -> ModuleType | None:
    """Return the module of a custom script's `create_app`; None if that can't be imported."""
    name = getattr(script.create_app, "__name__", "")
    module = sys.modules.get(getattr(script.create_app, "__module__", ""))
    return module if getattr(module, name, None) is script.create_app else None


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
    command: click.Command, module: ModuleType, arguments: Sequence[str]
) -> tuple[str, str, list[str]] | None:
    """Return a command's module, its variable and its words; None if a child can't repeat it."""
    name = next((name for name, value in vars(module).items() if value is command), None)
    last_words = ["buquet", *arguments]
    if name is None or sys.argv[-len(last_words) :] != last_words:
        return None
    module_name = module.__spec__.name if module.__spec__ else Path(module.__file__ or "").stem
    return module_name, name, sys.argv[1:]
