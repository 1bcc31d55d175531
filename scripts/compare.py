#!/usr/bin/env python3
"""Compare kvnode with etcd, NATS JetStream KV and Redis, each with three replicas and its asyncio client.

In every round, each store is started on this machine (free ports, a temporary directory), filled, measured and stopped.
The order rotates between rounds. One process on uvloop drives all stores in the same way: workers with one request in
flight each, on random keys, after a one-second warm-up. The workers first share one client, and then have one each, as
the processes of a web application do. A store's blocking client, if it has one, is measured with one get at a time. The
floor (`floor.py`) is a minimal three-node store in Python that serves as a baseline. The script installs nothing: it
skips a missing store and prints the command that installs it.

    scripts/compare.py --json > figures.json
    scripts/compare.py --figures figures.json --svg docs/pictures/comparison.svg --page docs/explanation/performance.md
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

sys.path.append(str(Path(__file__).resolve().parents[1]))  # `scripts` is imported from the clone; it is not installed

from kvnode.tools.admin import output
from scripts.benchmarks import chart
from scripts.benchmarks.common import (
    WARM_UP_S,
    closed_loop,
    fill,
    load_json,
    machine,
    markdown,
    progress,
    quantile_ms,
    write_into,
)
from scripts.benchmarks.other_stores import PEERS, Calls, Peer

MEASURES = {
    "put_per_s": "put/s",
    "new_per_s": "put/s, new keys",
    "get_per_s": "get/s",
    "clients_put_per_s": "put/s, many clients",
    "clients_get_per_s": "get/s, many clients",
    "put_ms": "one put at a time, p50 ms",
    "blocking_get_ms": "blocking client, one get, p50 ms",
    "blocking_strong_get_ms": "blocking client, one strong get, p50 ms",
    "client_us": "client CPU, µs/put",
}


async def measure(peer: Peer, arguments: argparse.Namespace) -> dict[str, float]:
    """Start a store and take each measurement in `MEASURES` that it supports once."""
    value, keys, seconds = b"v" * arguments.value_bytes, arguments.keys, arguments.seconds
    with tempfile.TemporaryDirectory(prefix="kvnode-compare-") as directory:
        async with peer.run(Path(directory)) as calls:
            await fill((f"key{number:08}" for number in range(keys)), lambda key: calls.put(key, value))
            loop = partial(closed_loop, keys=keys, seconds=seconds)
            before_s = time.process_time()
            puts, _ = await loop(lambda rng, key: calls.put(key, value), arguments.concurrency)
            cpu_s = (time.process_time() - before_s) / (WARM_UP_S + seconds)
            gets, _ = await loop(lambda rng, key: calls.get(key), arguments.concurrency)
            alone, _ = await loop(lambda rng, key: calls.put(key, value), 1)
            blocking = await asyncio.to_thread(blocking_gets, calls.blocking, keys, seconds)
            strong = await asyncio.to_thread(blocking_gets, calls.blocking_strong, keys, seconds)
            clients = await many_clients(calls, value, arguments)
            numbers = itertools.count()
            new, _ = await loop(lambda rng, key: calls.put(f"new{key}-{next(numbers)}", value), arguments.concurrency)
    return {
        "put_per_s": len(puts) / seconds,
        "new_per_s": len(new) / seconds,
        "get_per_s": len(gets) / seconds,
        **clients,
        "put_ms": quantile_ms(alone, 0.5),
        **({"blocking_get_ms": quantile_ms(blocking, 0.5)} if blocking else {}),
        **({"blocking_strong_get_ms": quantile_ms(strong, 0.5)} if strong else {}),
        "client_us": cpu_s / max(len(puts) / seconds, 1) * 1e6,
    }


async def many_clients(calls: Calls, value: bytes, arguments: argparse.Namespace) -> dict[str, float]:
    """Return the rates of puts and gets when each request in flight has a client of its own."""
    async with AsyncExitStack() as stack:
        idle = [await stack.enter_async_context(calls.another()) for _ in range(arguments.concurrency)]

        async def put(rng: random.Random, key: str) -> None:
            client = idle.pop()
            await client.put(key, value)
            idle.append(client)

        async def get(rng: random.Random, key: str) -> None:
            client = idle.pop()
            await client.get(key)
            idle.append(client)

        loop = partial(closed_loop, workers=len(idle), keys=arguments.keys, seconds=arguments.seconds)
        puts, _ = await loop(put)
        gets, _ = await loop(get)
    return {"clients_put_per_s": len(puts) / arguments.seconds, "clients_get_per_s": len(gets) / arguments.seconds}


def blocking_gets(connect: Callable[[], AbstractContextManager[Any]] | None, keys: int, seconds: float) -> list[float]:
    """Return the latencies in seconds of one get at a time through a blocking client, if the store has one."""
    if connect is None:
        return []
    rng, latencies_s = random.Random(0), []
    with connect() as client:
        start = time.perf_counter() + WARM_UP_S
        while (begin := time.perf_counter()) < start + seconds:
            client.get(f"key{rng.randrange(keys):08}")
            if begin >= start:
                latencies_s.append(time.perf_counter() - begin)
    return latencies_s


async def compare(names: Sequence[str], arguments: argparse.Namespace) -> dict[str, Any]:
    """Measure the named stores in alternating rounds, and return the document that --json prints.

    SIGINT and SIGTERM cancel the comparison and stop the running store.
    """
    task = asyncio.current_task()
    assert task is not None
    for ending in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(ending, task.cancel)
    rounds: dict[str, dict[str, list[float]]] = {name: {measure: [] for measure in MEASURES} for name in names}
    for number in range(arguments.rounds):
        first = number % len(names)
        for name in (*names[first:], *names[:first]):
            found = await measure(PEERS[name], arguments)
            for what, figure in found.items():
                rounds[name][what].append(figure)
            progress(f"{number + 1}/{arguments.rounds} {name}: {found['put_per_s']:,.0f} puts/s")
    described = {name: {key: getattr(PEERS[name], key) for key in ("title", "put", "get")} for name in names}
    return {
        "machine": machine(),
        "settings": {
            key: getattr(arguments, key) for key in ("concurrency", "value_bytes", "seconds", "keys", "rounds")
        },
        "stores": {
            name: {**described[name], "versions": PEERS[name].versions(), "rounds": rounds[name]} for name in names
        },
    }


# -- output


def rows(stores: Mapping[str, Mapping[str, Any]]) -> list[tuple[str, ...]]:
    """Return one table row per store, with the median, minimum and maximum of each measurement over all rounds."""
    return [
        (
            f"{store['title']} ({store['versions']})",
            *(spread(store["rounds"].get(measure, ())) for measure in MEASURES),
            store["put"],
            store["get"],
        )
        for store in stores.values()
    ]


HEADERS = ("store (server, client)", *MEASURES.values(), "an acknowledged put is", "a get returns")
_RATES = tuple(header for measure, header in MEASURES.items() if measure.endswith("_per_s"))
_PARTS = (_RATES, tuple(header for header in MEASURES.values() if header not in _RATES), HEADERS[-2:])


def tables(lines: Sequence[Sequence[str]]) -> list[tuple[tuple[str, ...], list[tuple[str, ...]]]]:
    """Split the result of `rows` into the headers and rows of three tables: throughput, latency and guarantees."""
    return [
        ((HEADERS[0], *part), [(line[0], *(line[HEADERS.index(header)] for header in part)) for line in lines])
        for part in _PARTS
    ]


def spread(figures: Sequence[float]) -> str:
    """Format figures as "median (minimum-maximum)", as a single number if there is only one, or as "-" if none."""
    if not figures:
        return "-"
    digits = 0 if statistics.median(figures) >= 20 else 2
    middle, low, high = (f"{figure:,.{digits}f}" for figure in (statistics.median(figures), min(figures), max(figures)))
    return f"{middle} ({low}-{high})" if len(figures) > 1 else middle


def conditions(figures: Mapping[str, Any]) -> str:
    """Return a one-line description of the settings and the machine used for the figures."""
    place, settings = figures["machine"], figures["settings"]
    return (
        f"{settings['concurrency']} in flight, values of {settings['value_bytes']} bytes, {settings['rounds']} rounds; "
        f"all on one machine with {place['cpus']} cores, where an fsync takes {place['sync_ms']:.2f} ms; "
        f"kvnode {'compiled' if place['compiled'] else 'as pure Python'}, Python {place['python']}"
    )


def as_markdown(figures: Mapping[str, Any]) -> str:
    """Return the benchmark conditions and the results as Markdown."""
    return "\n\n".join([f"{conditions(figures)}.", *(markdown(*table) for table in tables(rows(figures["stores"])))])


def parse() -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--only", nargs="+", choices=PEERS, default=[], metavar="NAME", help=f"any of {', '.join(PEERS)}"
    )
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds (default: 3)")
    parser.add_argument("--seconds", type=float, default=4.0, help="seconds per measurement (default: 4)")
    parser.add_argument("--concurrency", type=int, default=64, help="requests in flight (default: 64)")
    parser.add_argument("--value-bytes", type=int, default=100, help="value size in bytes (default: 100)")
    parser.add_argument("--keys", type=int, default=10_000, help="number of keys (default: 10,000)")
    parser.add_argument("--json", action="store_true", help="print JSON, with the figures of every round")
    parser.add_argument(
        "--figures", type=load_json, metavar="FILE", help="load saved --json output instead of measuring"
    )
    parser.add_argument("--svg", type=Path, metavar="FILE", help="write a bar chart as SVG")
    parser.add_argument(
        "--page", type=Path, metavar="FILE", help="write the table into a Markdown page, between its markers"
    )
    arguments = parser.parse_args()
    if min(arguments.rounds, arguments.concurrency, arguments.keys) < 1 or arguments.seconds < 0.5:
        parser.error("rounds, concurrency and keys must be at least 1, and seconds at least 0.5")
    return arguments


def main() -> None:
    """Run the comparison, or load saved figures, and print the results."""
    arguments = parse()
    if arguments.figures:
        figures = arguments.figures
    else:
        missing = {name: message for name in arguments.only or PEERS if (message := PEERS[name].missing())}
        for message in missing.values():
            output.notice(message)
        names = [name for name in arguments.only or PEERS if name not in missing]
        if not names:
            raise SystemExit(1)
        try:
            figures = uvloop.run(compare(names, arguments))
        except (asyncio.CancelledError, TimeoutError) as error:
            raise SystemExit(str(error) or "interrupted; all stores were stopped") from None
    if arguments.svg:
        arguments.svg.write_text(chart.draw(figures["stores"], conditions(figures)), encoding="utf-8")
    if arguments.page:
        write_into(arguments.page, "compare.py", as_markdown(figures))
    printed = "\n\n".join(output.table(*table) for table in tables(rows(figures["stores"])))
    print(output.as_json(figures) if arguments.json else printed)


if __name__ == "__main__":
    main()
