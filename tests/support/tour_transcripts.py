"""A `World` that writes down its message flow, for the transcripts in docs/development/tour/README.md.

Messages arrive in the order in which they were sent, and not in the random order of an ordinary world. Ballots and
timestamps appear as their ranks, so that a transcript does not change with their exact times.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable
from typing import Any

from kvnode.server import messages as m
from scripts.harness.simulator.notation import Notation, unbatched
from support.world import Call, World, received
from support.world_time import WorldTimers

_PERIODIC = (m.HealthProbe, m.HealthReply, m.GenerationUpdate, m.Progress, m.ProgressReply)
"""The messages that nodes exchange whatever the clients do. Transcripts omit them."""


class _Ranks(Notation):
    """Writes placeholders for ballots and timestamps, which `resolve` replaces once all of them are known."""

    def ballot(self, ballot: bytes) -> str:
        return f"{{b{ballot.hex()}}}" if ballot else "-"

    def timestamp(self, stamp: int) -> str:
        return f"{{t{stamp:016x}}}"

    @staticmethod
    def resolve(text: str) -> str:
        for letter in "bt":
            for rank, placeholder in enumerate(sorted(set(re.findall(rf"{{{letter}\w+}}", text))), 1):
                text = text.replace(placeholder, f"{letter}{rank}")
        return text


class RecordedWorld(World):
    """A world that records its messages from the first `note` on. What happens before that is the scenario's setup."""

    def __init__(self, nodes: int = 3, **options: Any) -> None:
        self.hidden: tuple[type[m.Message], ...] = _PERIODIC
        self._lines: list[str] = []
        self._shown_row = b""
        self._order: deque[tuple[int, int]] = deque()
        """The link of each message in flight, oldest first."""
        super().__init__(nodes, **options)
        self._notation = _Ranks({host.node.hlc.writer: _name(at) for at, host in enumerate(self.hosts)})

    def note(self, text: str) -> None:
        """Start a paragraph of the transcript, with a comment that says what the scenario does next."""
        self._lines += ["", f"# {text}"]

    def show_syncs(self, key: str) -> None:
        """Also record each sync of a disk, with the state of `key` that it makes durable."""
        self._shown_row = self.row_key(key)

    def transcript(self) -> str:
        return _Ranks.resolve("\n".join(self._lines[1:]))

    def request(self, index: int, kind: type[m.Message], *fields: Any) -> Call:
        def on_reply(reply: Any) -> bool:
            self._add(f"{_name(index)} -> client", self._describe(reply))
            return Call.send(call, reply)

        call = Call(next(self._calls))
        call.send = on_reply  # type: ignore[method-assign]
        message = received(kind(call.number, *fields))
        self._add(f"client -> {_name(index)}", self._describe(message))
        self.hosts[index].node.on_batch(call, [message])
        return call

    def post(self, source: int, target: int, message: Any) -> bool:
        before = len(self.queues.get((source, target), ()))
        if not super().post(source, target, message):
            return False
        is_queued = len(self.queues.get((source, target), ())) > before
        if is_queued:
            self._order.append((source, target))
        is_empty = isinstance(message, m.BatchReply) and set(message.acks) == {None}  # ordinary replies stand for it
        if self._lines and not is_empty and not isinstance(message, self.hidden):
            text = self._describe(received(message))
            self._add(f"{_name(source)} -> {_name(target)}", text if is_queued else f"{text} (lost)")
        return True

    def _on_disk(self, index: int, timers: WorldTimers, callback: Callable[[], object]) -> None:
        def observed() -> None:
            engine, position = self.hosts[index].engine, len(self._lines)
            syncs = engine.syncs
            callback()
            if self._shown_row and engine.syncs > syncs and (state := engine.load(self._shown_row)):
                self._lines.insert(position, _line(f"{_name(index)} syncs", self._notation.key_state(state)))

        super()._on_disk(index, timers, observed)

    def _deliver_any(self) -> bool:
        pair = next((pair for pair in self._order if pair not in self.held), None)
        if pair is None:
            return False
        self._order.remove(pair)
        self.deliver(*pair)
        return True

    def _add(self, actor: str, text: str) -> None:
        if self._lines:
            self._lines.append(_line(actor, text))

    def _describe(self, message: Any) -> str:
        match message:
            case m.PrepareBatch() | m.AcceptBatch() | m.ReadBatch() | m.BatchReply():
                details = " | ".join(self._notation.details(item) or "ok" for item in unbatched(message))
            case m.PurgeReply():
                details = ""
            case m.PurgeStep():
                details = m.PURGE_STEPS[message.step]
            case _:
                details = self._notation.details(message)
        return f"{type(message).__name__} {details}".rstrip()


def _line(actor: str, text: str) -> str:
    return f"{actor:<14}{text}"


def _name(index: int) -> str:
    return f"n{index + 1}"
