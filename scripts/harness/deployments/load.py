"""The application of the drill. It runs in a pod, with the client of this release or the previous one.

`write` makes each kind of call until its stdin ends, and prints the outcomes. `verify` takes the acknowledged keys by
store, and prints those that are lost. Each key is written once, with itself as its value. No call is repeated, and
timeouts are the defaults, so a failure here is one that an application would see.
"""

from __future__ import annotations

import json
import os
import ssl
import sys
import threading
import time
import urllib.request
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypedDict

import kvclient.sync

_PAUSE_S = 0.25


class Outcomes(TypedDict):
    """What happened to the calls of one kind."""

    store: str
    acknowledged: list[str]
    errors: list[str]
    slowest_s: float


def repeat(store: str, call: Callable[[str], object], pause_s: float, stopped: threading.Event) -> Outcomes:
    """Call `call` with a new key, at least once and until `stopped` is set."""
    outcomes = Outcomes(store=store, acknowledged=[], errors=[], slowest_s=0)
    while True:
        key, began_s = uuid.uuid4().hex, time.monotonic()
        try:
            call(key)
            outcomes["acknowledged"].append(key)
        except Exception as error:
            outcomes["errors"].append(f"{time.strftime('%X')} {error!r}")
        outcomes["slowest_s"] = max(outcomes["slowest_s"], time.monotonic() - began_s)
        if stopped.wait(pause_s):
            return outcomes


def lost(kv: kvclient.sync.Kv, written: dict[str, list[str]]) -> list[str]:
    """Return the keys that are absent or have another value."""
    return [
        f"{store}/{key}"
        for store, keys in written.items()
        for key, item in kv.store(store).get_many(keys, consistency="strong", raise_errors=True).items()
        if item is None or item.value != key
    ]


def _put_and_get(kv: kvclient.sync.Kv, key: str) -> None:
    money = kv.store("money")
    money.put(key, key)
    if (item := money.get(key)) is None or item.value != key:
        raise ValueError(f"a strong read of {key} returned {item}")


def _connect(key: str) -> None:
    with kvclient.sync.connect() as kv:
        _put_and_get(kv, key)


def _post(key: str) -> None:
    ca = Path(os.environ["KVNODE_CA"])
    request = urllib.request.Request(
        f"{os.environ['GATEWAY_URL']}/v1.0/state/statestore",
        json.dumps([{"key": key, "value": key}]).encode(),
        {"content-type": "application/json", "dapr-api-token": ca.with_name("api-token").read_text()},
    )
    urllib.request.urlopen(request, timeout=10, context=ssl.create_default_context(cafile=ca)).close()


def _write(kv: kvclient.sync.Kv) -> dict[str, Outcomes]:
    stopped = threading.Event()
    kinds: dict[str, tuple[str, Callable[[str], object], float]] = {
        "strong writes and reads": ("money", lambda key: _put_and_get(kv, key), _PAUSE_S),
        "default writes": ("statestore", lambda key: kv.store("statestore").put(key, key), _PAUSE_S),
        "gateway requests": ("statestore", _post, 2 * _PAUSE_S),
        "new clients": ("money", _connect, 10 * _PAUSE_S),
    }
    with ThreadPoolExecutor(len(kinds)) as threads:
        running = {name: threads.submit(repeat, *kind, stopped) for name, kind in kinds.items()}
        print("started", flush=True)
        sys.stdin.read()
        stopped.set()
    return {name: future.result() for name, future in running.items()}


if __name__ == "__main__":
    with kvclient.sync.connect() as client:
        print(json.dumps(_write(client) if sys.argv[1] == "write" else lost(client, json.load(sys.stdin))))
