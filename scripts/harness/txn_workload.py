"""A multi-key transaction workload for the simulator and chaos runs: append-only lists and bank transfers.

Every append has a unique id, so the final lists reveal the order of all transactions (`checkers.serial`). No other
workload writes to these keys. The interaction of transactions with plain strong and eventual operations is tested on
the ordinary keys, by the simulator's atomic multi-key put.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

import kvclient
from kvclient.errors import KvError
from scripts.harness.checkers.serial import Transaction, check, check_total

ACCOUNTS: Final = ("A0", "A1", "A2", "A3")
OPENING: Final = 100
"""The balance of an account that has not been written yet."""
CALLS: Final = ("append", "append", "append", "skew", "update", "peek", "read", "move", "move", "balance")
"""The operations to draw from; repeats give the weights. "skew" reads several lists and appends to one of them,
"update" and "read" are single-key calls, and "peek" and "balance" are snapshots.
"""
BURSTS: Final = {
    "append": ("append", "append", "regret", "skew", "look", "append", "peek", "append"),
    "move": ("move", "move", "overdraw", "move", "balance", "move"),
}
"""The operations that a client starts together for "append burst" and "move burst", so that they share commits.

"regret" and "overdraw" raise after they have written, and "look" is a transaction that only reads.
"""


class _Regret(Exception):
    """Ends a transaction function that has written."""


class TxnWorkload:
    """Runs the transactions of all clients in a run and records their results."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.transactions: list[Transaction] = []
        self.balances: list[dict[str, int]] = []
        self.failures: list[tuple[float, str]] = []
        """The time and description of each failed call."""
        self._last = 0

    @property
    def keys(self) -> list[str]:
        """All keys that the workload has used so far."""
        lists = {key for one in self.transactions for key in (*one.reads, *one.appends)}
        return [*sorted(lists), *ACCOUNTS] if self.transactions or self.balances else []

    async def operate(self, kv: kvclient.Kv, what: str, keys: tuple[str, ...], timeout: float) -> None:
        """Run the operation `what`, one of `CALLS` or a burst, on the lists `keys`. "move" takes two accounts."""
        if what.endswith(" burst"):
            async with asyncio.TaskGroup() as group:
                for number, each in enumerate(BURSTS[what.split()[0]]):
                    # Some calls use the keys in the other order, or end before their batch does.
                    own_keys = keys[::-1] if number % 4 == 3 else keys
                    group.create_task(self.operate(kv, each, own_keys, timeout / 2 if number == 1 else timeout))
        elif what in ("move", "overdraw"):
            with suppress(_Regret):
                await self._move(kv, keys, timeout, is_complete=what == "move")
        elif what == "balance":
            await self._balance(kv, timeout)
        else:
            await self._on_lists(kv, what, keys, timeout)

    async def _on_lists(self, kv: kvclient.Kv, what: str, keys: tuple[str, ...], timeout: float) -> None:
        """Read the lists `keys`, append to those that `what` selects, and record the transaction."""
        seen = dict[str, tuple[int, ...]]()
        changed = {"append": keys, "regret": keys, "skew": keys[-1:], "update": keys[:1]}.get(what, ())
        self._last += 1
        append_id = self._last
        start_s, appends, place = self._now_s(), dict.fromkeys(changed, append_id), len(self.transactions)
        self.transactions.append(Transaction(start_s, math.inf, "unknown", {}, appends))  # in case the client is killed
        outcome = "applied"

        async def append(transaction: kvclient.Transaction) -> None:
            seen.clear()
            for key in keys:
                seen[key] = _list(await transaction.get(key))
            for key in changed:
                transaction.put(key, [*seen[key], append_id])
            if what == "regret":
                raise _Regret

        def append_one(listed: list[int]) -> list[int]:
            seen[keys[0]] = tuple(listed)
            return [*listed, append_id]

        try:
            if what == "update":
                await kv.update(keys[0], append_one, default=[], timeout=timeout)
            elif what == "read":
                seen[keys[0]] = _list(await kv.get(keys[0], consistency="strong", timeout=timeout))
            elif what == "peek":
                seen.update({key: _list(item) for key, item in (await kv.snapshot(keys, timeout=timeout)).items()})
            else:
                await kv.atomically(append, timeout=timeout)
        except _Regret:
            outcome = "not applied"  # what it has read must still be true
        except KvError as error:
            self.failures.append((self._now_s(), f"{error.outcome}: {error}"))
            outcome = error.outcome
            seen.clear()  # these reads may come from an abandoned attempt
        end_s = self._now_s()
        self.transactions[place] = Transaction(start_s, end_s, outcome, dict(seen), appends)  # type: ignore[arg-type]

    async def _move(self, kv: kvclient.Kv, accounts: Sequence[str], timeout: float, *, is_complete: bool) -> None:
        async def move(transaction: kvclient.Transaction) -> None:
            source, target = [_balance(await transaction.get(key)) for key in accounts]
            transaction.put(accounts[0], source - 1)
            if not is_complete:
                raise _Regret
            transaction.put(accounts[1], target + 1)

        await self._record_failure(kv.atomically(move, timeout=timeout))

    async def _balance(self, kv: kvclient.Kv, timeout: float) -> None:
        if (items := await self._record_failure(kv.snapshot(ACCOUNTS, timeout=timeout))) is not None:
            self.balances.append({key: _balance(item) for key, item in items.items()})

    async def verify(self, read: Callable[[str], Awaitable[kvclient.Item | None]]) -> str:
        """Read the final lists and accounts with `read`. Return a description of any violation, or "" if
        there is none.
        """
        keys = self.keys
        final = {key: _list(await read(key)) for key in keys if key not in ACCOUNTS}
        if keys:
            self.balances.append({key: _balance(await read(key)) for key in ACCOUNTS})
        return check(self.transactions, final) or check_total(self.balances, OPENING * len(ACCOUNTS)) or ""

    async def _record_failure(self, call: Awaitable[Any]) -> Any:
        try:
            return await call
        except KvError as error:
            self.failures.append((self._now_s(), f"{error.outcome}: {error}"))
            return None


def _list(item: kvclient.Item | None) -> tuple[int, ...]:
    return tuple(item.value) if item is not None else ()


def _balance(item: kvclient.Item | None) -> int:
    return OPENING if item is None else int(item.value)
