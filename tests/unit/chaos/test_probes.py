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
def asked(monkeypatch: pytest.MonkeyPatch) -> Any:
    """A function that runs a probe against a scripted client and returns the results."""

    async def ask(kv: ScriptedKv, question: Any) -> list[Probe]:
        async def connect_to(address: str) -> ScriptedKv:
            return kv

        found: list[Probe] = []
        monkeypatch.setattr(probes, "connect_to", connect_to)
        monkeypatch.setattr(probes, "COME_BACK_S", 0.0)
        await question(CLUSTER, {"n1": "k"}, found.append)
        return found

    return ask


@pytest.mark.parametrize(
    ("write", "is_right"), [(Overloaded("full"), True), (OutcomeUnknown("perhaps"), False), (None, False)]
)
async def test_writes_below_the_reserve_must_be_rejected_as_not_applied(
    asked: Any, write: KvError | None, is_right: bool
) -> None:
    found = await asked(ScriptedKv(write), probes.be_refused)
    assert len(found) == 5
    assert {probe.is_right for probe in found} == {is_right}


@pytest.mark.parametrize(
    ("read", "is_right"), [("before", True), ("no", False), (None, False), (Overloaded("x"), False)]
)
async def test_reads_below_the_reserve_must_return_the_earlier_value(asked: Any, read: Any, is_right: bool) -> None:
    found = await asked(ScriptedKv(read=read), probes.read)
    assert [probe.is_right for probe in found] == [is_right] * 2


@pytest.mark.parametrize(
    ("write", "read", "is_right"),
    [(None, "before", True), (None, "no", False), (Overloaded("full"), "before", False)],
)
async def test_after_freeing_space_writes_must_succeed_and_rejected_ones_stay_invisible(
    asked: Any, write: KvError | None, read: str, is_right: bool
) -> None:
    (found,) = await asked(ScriptedKv(write, read), probes.write)
    assert found.is_right == is_right


@pytest.mark.parametrize(("failure", "is_right"), [(OutcomeUnknown("perhaps"), True), (Overloaded("full"), False)])
async def test_failed_write_may_be_visible_only_if_its_outcome_was_unknown(
    asked: Any, monkeypatch: pytest.MonkeyPatch, failure: KvError, is_right: bool
) -> None:
    class Held(ScriptedKv):
        """Fails the first write but stores its value anyway."""

        async def put(self, key: str, value: str, **options: Any) -> None:
            failed, self.write, self.read = self.write, None, value
            if failed is not None:
                raise failed

    async def ask(*args: Any) -> None:
        monkeypatch.setattr(probes, "COME_BACK_S", 5.0)
        await probes.write(*args)

    (found,) = await asked(Held(failure), ask)
    assert found.is_right == is_right
