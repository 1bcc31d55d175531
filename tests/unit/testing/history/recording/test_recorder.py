"""The entries of a history stay consistent when a program is interrupted."""

from unittest.mock import MagicMock, Mock

import pytest

from kvnode.testing.history.recording.recorder import Pending


def test_a_call_that_is_interrupted_before_it_has_an_end_time_stays_in_doubt():
    recorder = MagicMock()
    recorder.log.now_ns.side_effect = KeyboardInterrupt
    entry = Mock(status="info", ended_ns=None)
    with pytest.raises(KeyboardInterrupt):
        Pending(recorder, b"k", entry).end()
    assert entry.status == "info"
