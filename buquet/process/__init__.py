"""Runs workers as processes: loading, supervision, signals, logs and exit codes."""

# ruff: noqa: PLC0415 -- each kind of process imports only its own part

from __future__ import annotations

import signal
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from buquet.process.service import Service


def serve(service: Service) -> None:
    """Run a worker in this process, or supervise several. Call it within `run_and_exit`.

    Raises:
        SystemExit: with the exit code, unless the worker has run and ended normally.
        BuquetError: if the worker can't be loaded, or can't go on.
    """
    from buquet.process import lifeline, loading

    loading.require_cwd_exists()
    # Some parents ignore SIGCHLD, which is inherited and hides exit codes.
    if hasattr(signal, "SIGCHLD") and signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if service.folder is not None and str(service.folder) not in sys.path:
        sys.path.append(str(service.folder))
    supervisor = lifeline.connect_to_supervisor()
    if supervisor is None and (service.processes is not None or service.reload):
        from buquet.process.supervisor import supervise

        supervise(service)
    else:
        from buquet.events.hooks import as_worker_thread
        from buquet.process.worker_process import WorkerProcess

        with as_worker_thread():
            WorkerProcess(service, supervisor).run()
