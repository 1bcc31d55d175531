"""The full-disk probes accept correct node behaviour and flag incorrect behaviour."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvclient import KvError, OutcomeUnknown, Overloaded
from scripts.harness.chaos import probes
from scripts.harness.chaos.probes import Probe


class ScriptedKv:
    """A fake single-node client with one fixed result for all writes and one for all reads."""

    def __init__(self, write: KvError | None = None, read: Any = "before") -> None:
        self.write, self.read = write, read

    async def __aenter__(self) -> ScriptedKv:
        return self

    async def __aexit__(self, *error: object) -> None:
        return None

    async def get(self, key: str, **options: Any) -> Any:
        if isinstance(self.read, KvError):
            raise self.read
        return None if self.read is None else SimpleNamespace(value=self.read)

    async def put(self, key: str, value: str, **options: Any) -> None:
        if self.write is not None:
            raise self.write

    async def delete(self, key: str, **options: Any) -> None:
        await self.put(key, "")


CLUSTER: Any = SimpleNamespace(address=lambda name: name, replicas=3)


@pytest.fixture
def run_probe(monkeypatch: pytest.MonkeyPatch) -> Any:
    """A function that runs a probe against a scripted client and returns the results."""

    async def run(kv: ScriptedKv, probe_function: Any) -> list[Probe]:
        async def connect_to(address: str) -> ScriptedKv:
            return kv

        found: list[Probe] = []
        monkeypatch.setattr(probes, "connect_to", connect_to)
        monkeypatch.setattr(probes, "RESUME_S", 0.0)
        await probe_function(CLUSTER, {"n1": "k"}, found.append)
        return found

    return run


@pytest.mark.parametrize(
    ("write", "is_ok"), [(Overloaded("full"), True), (OutcomeUnknown("perhaps"), False), (None, False)]
)
async def test_below_the_reserve_puts_must_be_rejected_and_deletes_must_succeed(
    run_probe: Any, write: KvError | None, is_ok: bool
) -> None:
    found = await run_probe(ScriptedKv(write), probes.expect_rejected)
    assert [probe.is_ok for probe in found] == [is_ok] * 4 + [write is None] * 2  # four puts, then two deletes


@pytest.mark.parametrize(("read", "is_ok"), [("before", True), ("no", False), (None, False), (Overloaded("x"), False)])
async def test_reads_below_the_reserve_must_return_the_earlier_value(run_probe: Any, read: Any, is_ok: bool) -> None:
    found = await run_probe(ScriptedKv(read=read), probes.read)
    assert [probe.is_ok for probe in found] == [is_ok] * 2


@pytest.mark.parametrize(
    ("write", "read", "is_ok"),
    [(None, "before", True), (None, "no", False), (Overloaded("full"), "before", False)],
)
async def test_after_freeing_space_writes_must_succeed_and_rejected_ones_stay_invisible(
    run_probe: Any, write: KvError | None, read: str, is_ok: bool
) -> None:
    (found,) = await run_probe(ScriptedKv(write, read), probes.write)
    assert found.is_ok == is_ok


@pytest.mark.parametrize(("failure", "is_ok"), [(OutcomeUnknown("perhaps"), True), (Overloaded("full"), False)])
async def test_failed_write_may_be_visible_only_if_its_outcome_was_unknown(
    run_probe: Any, monkeypatch: pytest.MonkeyPatch, failure: KvError, is_ok: bool
) -> None:
    class Held(ScriptedKv):
        """Fails the first write but stores its value anyway."""

        async def put(self, key: str, value: str, **options: Any) -> None:
            failed, self.write, self.read = self.write, None, value
            if failed is not None:
                raise failed

    async def run(*args: Any) -> None:
        monkeypatch.setattr(probes, "RESUME_S", 5.0)
        await probes.write(*args)

    (found,) = await run_probe(Held(failure), run)
    assert found.is_ok == is_ok
