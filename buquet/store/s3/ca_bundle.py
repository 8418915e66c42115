"""Loads the CA bundle once per boto3 client.

A client's connections share one `SSLContext`, but urllib3 parses the bundle into it again for each
new connection. That takes many times the CPU time of a request. Servers close idle connections
within seconds, so a quiet app would pay for it on nearly every submit.
"""

import threading
from contextlib import suppress
from pathlib import Path
from typing import Any


def load_ca_bundle_once(client: Any) -> None:
    """Make a client load its CA bundle only on first use, and when the file has changed.

    botocore does not document these attributes. If they are missing, the client works as usual.
    """
    with suppress(AttributeError, KeyError, TypeError):
        session = client._endpoint.http_session  # noqa: SLF001
        _skip_repeated_loads(session._manager.connection_pool_kw["ssl_context"])  # noqa: SLF001
        # Connections through a proxy have their own context, which is created on first use.
        new_context = session._get_ssl_context  # noqa: SLF001
        session._get_ssl_context = lambda *args, **kwargs: _skip_repeated_loads(  # noqa: SLF001
            new_context(*args, **kwargs)
        )


def _skip_repeated_loads(context: Any) -> Any:
    """Wrap `load_verify_locations` of one `SSLContext`, and return the context."""
    load = context.load_verify_locations
    lock = threading.RLock()  # a signal handler may use the store
    loaded_version = None

    def load_if_changed(cafile: Any = None, capath: Any = None, cadata: Any = None) -> None:
        nonlocal loaded_version
        if capath or cadata or not cafile:
            load(cafile, capath, cadata)
            return
        with lock:  # or connections that open at the same time would each parse the file
            status = Path(cafile).stat()  # first, or a change during the load would be missed
            version = cafile, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
            if version != loaded_version:
                load(cafile)
                loaded_version = version

    context.load_verify_locations = load_if_changed
    return context
