"""The options that all commands share, and the queue that they open."""

import inspect
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import update_wrapper
from pathlib import Path
from typing import Annotated, Any, Concatenate

import typer
from attrs import define, fields, frozen, has

from buquet.cli.options import flag, option
from buquet.cli.output import show
from buquet.cli.settings import env_override_warnings, is_on_command_line, parameter_source
from buquet.client.queue import Queue, connect
from buquet.client.sandbox import is_test_run
from buquet.core import keys
from buquet.errors import ConfigurationError, StoreAccessDenied
from buquet.handlers.options import SubmitOptions
from buquet.process.caller import caller
from buquet.process.loading import EXAMPLE_WORKER_PATH, load_worker, require_cwd_exists
from buquet.store import Store
from buquet.store.location import SITE_URL_VARIABLE
from buquet.store.names import full_url_of, redacted, url_of
from buquet.store.plugins import is_plugin_store, is_plugin_url
from buquet.store.sqlite.pool import is_missing
lazy from buquet.worker import Worker

Url = Annotated[
    str | None,
    option(
        "URL",
        "The store: s3://bucket/prefix, sqlite:///queue.db or postgresql://host/database.  "
        "[default: BUQUET_URL]",
        "--url",
    ),
]
Json = Annotated[bool, flag("--json", "Print one JSON document to stdout, and nothing else.")]
Quiet = Annotated[bool, flag("--quiet", "Write only errors and warnings to stderr.", "-q")]
Debug = Annotated[bool, flag("--debug", "Show the traceback of an error, and log more.")]


Call = tuple[str, Any, SubmitOptions]
"""A task to submit: its type, input and options."""

type WorkerFactory = Callable[[], Worker]  # attrs would evaluate an annotation, and so import it


@frozen
class Site:
    """The Django or Flask site on which `manage.py buquet` or `flask buquet` runs a command."""

    queue: Queue
    worker: str
    import_tasks: Callable[[], object] = lambda: None
    """Imports the modules that declare the site's tasks and hooks."""
    require_store: Callable[[str], object] = lambda _: None
    """Raises an error if the site lacks a store for the command with this name."""
    set_environment: Callable[[], object] = lambda: None
    """Sets the environment variables by which worker processes find the site."""
    make_worker: WorkerFactory | None = None
    """Creates the site's worker in this process, without those variables."""
    stored_call: Callable[[Call], Call] = lambda call: call
    """Converts a call of a `django.tasks` function to its stored form."""
    hooks: Callable[[], object] = lambda: None
    """Creates the site's worker, so that its hooks run. Keep a reference to the result: the hooks
    are active only as long as it exists."""
    relay: Callable[[], object] = lambda: None
    """Submits the rows that are left in the site's outbox."""
    relaying: Callable[[], AbstractContextManager[object]] = nullcontext
    """Returns a context manager that submits the site's outbox rows in the background."""
    before_prune: Callable[[], object] = lambda: None
    """Empties the site's outbox. A leftover row whose task was pruned would be submitted again."""
    checks: Callable[[], Iterable[tuple[str, str, str]]] = lambda: ()
    """Yields the site's own checks for `doctor`. Each is a tuple of its name, the problem that it
    found (empty if none), and the text to show if it found none. A problem of the check `outbox`
    is a failure, and any other is a warning."""

    def has_plugin_store_at(self, url: str) -> bool:
        """Return whether a URL is that of the site's plug-in, which may need the site's options."""
        return is_plugin_url(url) and url == full_url_of(self.queue.store)


_current_site: ContextVar[Site | None] = ContextVar("site", default=None)


@contextmanager
def within(site: Site) -> Iterator[None]:
    """Make commands use a site's queue and worker, unless their arguments name others."""
    token = _current_site.set(site)
    try:
        yield
    finally:
        _current_site.reset(token)


@define
class Session:
    """The global options of one run of `buquet`, and the queue that they select."""

    url: str | None = None
    as_json: bool = False
    debug: bool = False
    quiet: bool = False
    endpoint_url: str | None = None
    app: str | None = None
    """The worker to use if none is named: `shop.tasks:worker`."""
    root_context: typer.Context | None = None
    """The context of the root command."""
    site: Site | None = None
    unset_options: Collection[str] = ()
    """The names of the options that the user has not set in any way."""

    @contextmanager
    def queue(self, *, is_new: bool = False, **options: Any) -> Iterator[Queue]:
        """Open the selected queue. Warn if it does not exist yet, unless `is_new` is set."""
        if not caller().is_guest:
            _set_environment_variable("BUQUET_ENDPOINT_URL", self.endpoint_url)
        elif self.endpoint_url and (self.url or "").startswith("s3:"):
            options["endpoint_url"] = self.endpoint_url
        with self._closing(self._open_queue(options)) as queue:
            if not is_new:
                warn_if_store_has_no_queue(queue.store)
            yield queue

    @contextmanager
    def queue_with_hooks(self, target: str | None) -> Iterator[Queue]:
        """Open the queue of the worker at the import path `target`, so that its hooks run.

        Without a target, open the queue that the global options select. The setting `app` is not
        used as the default target, since it may not be importable on a machine that only runs cron
        jobs.
        """
        if target is None:
            with self.queue() as queue:
                _kept = self.site.hooks() if self.site and self.url is None else None
                yield queue
            return
        worker = self.load_worker(target)
        with self._closing(worker.queue) as queue:
            _refuse_memory_url(url_of(queue.store))
            warn_if_store_has_no_queue(queue.store)
            yield queue

    def _closing(self, queue: Queue) -> AbstractContextManager[Queue]:
        """Close a queue after the block, unless the host's other threads may be using it."""
        is_shared = caller().is_guest and self.site and self.site.queue is queue
        return nullcontext(queue) if is_shared else queue

    def load_worker(self, target: str) -> Worker:
        """Import a worker to use in this process. A guest does so without changing its host."""
        if not caller().is_guest:
            self.set_environment()
        elif self.site and self.site.make_worker and target == self.site.worker:
            return self.site.make_worker()
        require_cwd_exists()
        return load_worker(target)

    def _open_queue(self, options: Mapping[str, Any]) -> Queue:
        if self.site and (self.url is None or self.site.has_plugin_store_at(self.url)):
            self.site.import_tasks()
            queue = self.site.queue
            command = self.root_context.invoked_subcommand if self.root_context else None
            self.site.require_store(command or "")
            if url_of(queue.store) == "memory:" and is_test_run():
                return queue
            _refuse_memory_url(url_of(queue.store))
            if not (options and queue.opener):
                return queue
            own = queue.opener(**options)
            own.intake.handlers = queue.intake.handlers
            own.intake.on_site = queue.intake.on_site
            own.intake.open_outbox = queue.intake.open_outbox
            own.inspector.count_outbox_rows = queue.inspector.count_outbox_rows
            return own
        if self.url is None:
            _raise_if_django_project("No store specified.", "pass --url")
        _refuse_memory_url(self.url)
        check_url(self.url)
        return connect(self.url, **options)

    def given(self, **options: Any) -> Any:
        """Return those of `options` that the user has set, so that the callee's defaults apply."""
        return {
            key: value
            for key, value in options.items()
            if value is not None and key not in self.unset_options
        }

    def print_result(self, document: Any, *lines: str) -> None:
        """Print a command's result: the document with `--json`, otherwise the lines."""
        if self.as_json:
            show.say_json(document)
        else:
            for line in lines:
                show.say(line)

    def stored_call(self, call: Call) -> Call:
        """Convert a task from the command line to the form in which the site stores it."""
        return self.site.stored_call(call) if self.site else call

    def set_environment(self) -> None:
        """Set the environment so that `connect()` in the user's code opens the selected queue."""
        if self.site:
            if self.url is not None:
                show.warn("The URL is ignored: a site's worker uses the store in its settings.")
            self.site.set_environment()
            return
        check_url(self.url)
        _set_environment_variable("BUQUET_URL", self.url)
        _set_environment_variable("BUQUET_ENDPOINT_URL", self.endpoint_url)

    def worker(self, target: str | None) -> str:
        """Return the import path of the selected worker, such as `app.tasks:worker`."""
        found = target or self.app
        if found is None:
            _raise_if_django_project(
                "No worker specified.", f"name one, as in {EXAMPLE_WORKER_PATH}"
            )
            raise ConfigurationError(
                f"No worker specified. Pass its module and variable, as in {EXAMPLE_WORKER_PATH}, "
                "or set app in the configuration file."
            )
        return found


def _set_environment_variable(name: str, value: str | None) -> None:
    if value is not None:
        os.environ[name] = value


def _refuse_memory_url(url: str | None) -> None:
    if url is not None and url.startswith("memory:"):
        raise ConfigurationError(
            "A memory: queue is lost when this command exits. Use S3, SQLite or PostgreSQL."
        )


def _raise_if_django_project(problem: str, alternative: str) -> None:
    with suppress(OSError):  # the current folder may be gone
        for folder in (Path.cwd(), *Path.cwd().parents):
            if (script := folder / "manage.py").is_file():
                raise ConfigurationError(
                    f"{problem} In a Django project, put 'python {os.path.relpath(script)}' "
                    f"before this command, or {alternative}."
                )


def with_session[**P](function: Callable[Concatenate[Session, P], None]) -> Callable[..., None]:
    """Turn a function into a command: add the common options, and pass them as a session.

    A parameter whose type is an attrs class is expanded into one option for each field.
    """
    _session, *own = _parameters(function)
    groups = {each.name: each.annotation for each in own if has(each.annotation)}

    def run(
        *,
        context: typer.Context,
        url: Url = None,
        as_json: Json = False,
        quiet: Quiet = False,
        debug: Debug = False,
        **given: Any,
    ) -> None:
        session: Session = context.find_object(Session) or Session()
        session.url = session.url if url is None else url
        if not (os.environ.get("BUQUET_URL") or is_on_command_line(context, "url", "profile")):
            # A command that a site's handler runs means that site's store.
            session.url = os.environ.get(SITE_URL_VARIABLE, session.url)
        if site := _current_site.get():
            _take_defaults_from_site(session, site, context)
        session.as_json = session.as_json or as_json
        session.debug = session.debug or debug
        session.quiet = session.quiet or quiet
        caller().is_quiet = session.quiet
        for warning in env_override_warnings(context):
            show.warn(warning)
        session.unset_options = [
            name for name in given if parameter_source(context, name) == "DEFAULT"
        ]
        for name, group in groups.items():
            given[name] = group(**{each.name: given.pop(each.name) for each in fields(group)})
        function(session, **given)  # type: ignore[call-arg]  # typer has parsed the arguments

    *common, _given = _parameters(run)
    options = []
    for parameter in own:
        if parameter.name in groups:
            options += _parameters(parameter.annotation)
        else:
            options.append(parameter)
    update_wrapper(run, function)
    run.__signature__ = inspect.Signature([*options, *common])  # type: ignore[attr-defined]
    run.__annotations__ = {each.name: each.annotation for each in (*options, *common)}
    return run


def _parameters(function: Callable[..., object]) -> list[inspect.Parameter]:
    return list(inspect.signature(function).parameters.values())


def _take_defaults_from_site(session: Session, site: Site, context: typer.Context) -> None:
    """Take the queue and the worker from a site, unless the command line names others."""
    session.site = site
    if not is_on_command_line(context, "app"):
        session.app = site.worker
    if not is_on_command_line(context, "url", "profile", "endpoint_url"):
        session.url = session.endpoint_url = None


# --- URLs that probably name the wrong queue

_UNEXPANDED_VARIABLE = re.compile(r"\$\{[^{}]*\}|\$\(?[A-Z_]\w*\)?|%[A-Z_]{3,}%|\{\{[^{}]*\}\}")
_QUEUE_KEY_PREFIXES = (keys.BATCHES, keys.READY, keys.WORKERS, keys.CONTROL, "locks/")


def check_url(url: str | None) -> None:
    """Warn if a store URL contains an unexpanded variable, such as `$HOME`.

    Raise `ConfigurationError` instead if the URL would create a new SQLite file. Other URLs only
    get the warning, since a queue may already exist under that literal name.
    """
    if url is None:
        return
    without_credentials = redacted(url)
    variable = _UNEXPANDED_VARIABLE.search(without_credentials)
    if not variable:
        return
    hint = (
        f"buquet does not expand {variable[0]} in a URL. Write the value itself, or set BUQUET_URL "
        "in your shell."
    )
    path = Path(url.removeprefix("sqlite:///"))
    is_folder = variable[0] not in path.name and not is_missing(path.parent)
    if url.startswith("sqlite:") and is_missing(path) and not is_folder:
        raise ConfigurationError(hint)
    show.warn(hint)


def warn_if_store_has_no_queue(store: Store) -> None:
    """Warn if a store holds no queue, since a mistyped name looks like an empty one."""
    path = getattr(store, "path", None)
    if isinstance(path, Path):
        if is_missing(path):
            show.warn(f"There is no file {str(path)!r} yet, so the queue is empty.")
        return
    url = url_of(store)
    with suppress(StoreAccessDenied):  # the command itself may need no permission to list
        if url != "memory:" and not has_queue(store):  # every test starts with an empty queue
            suspects = "URL" if is_plugin_store(store) else "bucket and the prefix"
            show.warn(f"No queue found at {url}. Check the {suspects}.")


def has_queue(store: Store) -> bool:
    """Return whether a store has any object of a queue."""
    return any(store.list(prefix, limit=1) for prefix in _QUEUE_KEY_PREFIXES)
