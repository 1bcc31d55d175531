"""The signals that end `kvnode chaos` early."""

import signal
import threading
from contextlib import ExitStack

from kvnode.tools.cli.chaos import _catch_signals


class SignalledWhileLocked(threading.Event):
    is_locked = False

    def set(self):
        assert not self.is_locked, "a real event would now wait forever for its own lock"
        self.is_locked = True
        signal.raise_signal(signal.SIGTERM)
        super().set()


def test_a_second_signal_inside_the_handler_does_not_deadlock():
    interrupted = SignalledWhileLocked()
    with ExitStack() as stack:
        _catch_signals(interrupted, stack)
        signal.raise_signal(signal.SIGTERM)
    assert interrupted.is_set()
