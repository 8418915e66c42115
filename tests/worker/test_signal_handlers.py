"""The signal handlers of workers that run at the same time."""

import signal
from contextlib import ExitStack

from buquet.worker.lifetime.signals import signal_handlers


def test_the_end_of_a_background_worker_leaves_the_handlers_of_the_main_thread():
    background = ExitStack()
    background.enter_context(signal_handlers((), print))

    with signal_handlers([signal.SIGTERM], print):
        background.close()

        assert signal.getsignal(signal.SIGTERM) is print
