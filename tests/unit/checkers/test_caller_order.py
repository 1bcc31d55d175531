"""The first record starts the duration of `kvnode chaos`, at whose end the watchdog must know the gateway's callers."""

from unittest.mock import Mock

from kvnode.testing.history.recording import log


def test_a_caller_of_the_gateway_is_noted_before_its_first_record(monkeypatch):
    steps = Mock()
    monkeypatch.setattr(log, "GatewayCallers", lambda _: steps)
    monkeypatch.setattr(log, "current_request", Mock())
    monkeypatch.setattr(log.WorkerLog, "save", steps.save)
    log.WorkerLog(Mock(calls_max=10)).add(Mock())
    assert [name for name, _, _ in steps.mock_calls] == ["note", "save"]
