"""Runs workers as processes: loading, supervision, signals, logs and exit codes."""

import signal
import sys

lazy from buquet.events.hooks import as_worker_thread
lazy from buquet.process.lifeline import connect_to_supervisor
lazy from buquet.process.loading import require_cwd_exists
lazy from buquet.process.service import Service
lazy from buquet.process.supervisor import supervise
lazy from buquet.process.worker_process import WorkerProcess


def serve(service: Service) -> None:
    """Run a worker in this process, or supervise several. Call it within `run_and_exit`.

    Raises:
        SystemExit: with the exit code, unless the worker has run and ended normally.
        BuquetError: if the worker can't be loaded, or can't go on.
    """
    require_cwd_exists()
    # Some parents ignore SIGCHLD, which is inherited and hides exit codes.
    if hasattr(signal, "SIGCHLD") and signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if service.folder is not None and str(service.folder) not in sys.path:
        sys.path.append(str(service.folder))
    supervisor = connect_to_supervisor()
    if supervisor is None and (service.processes is not None or service.reload):
        supervise(service)
    else:
        with as_worker_thread():
            WorkerProcess(service, supervisor).run()
