"""Compare kvnode with PostgreSQL, etcd, NATS JetStream KV and Redis, each with three replicas and its asyncio client.

In every round, each store is started on this machine (free ports, a temporary directory), filled, measured and stopped.
The order rotates between rounds. One process on uvloop drives all stores in the same way: workers with one request in
flight each, on random keys, after a one-second warm-up. The workers first share one client, and then have one each, as
the processes of a web application do. A store's blocking client, if it has one, is measured with one get at a time. The
floor (`floor.py`) is a minimal three-node store in Python that serves as a baseline. The script installs nothing: it
skips a missing store and prints the command that installs it.

With `--many-keys`, it measures listings, batches and transactions instead, on kvnode and etcd (`many_keys.py`).

With `--ycsb`, it runs YCSB's workloads (`ycsb.py`). Loading takes long, so the stores are started and loaded once, and
then take turns. Each turn begins when the store's files are in the page cache and the machine is idle. It measures
the latency of one caller's reads and writes, each for a third of `--seconds`, and then the workloads. A and F, in
which half of the calls write, need a long `--write-seconds` to include deferred work such as compactions.

    scripts/compare.py --ycsb A E --only kvnode-eventual postgres
    scripts/compare.py --many-keys list-10 txn-3
    scripts/compare.py --json > figures.json
    scripts/compare.py --figures figures.json --svg docs/pictures/comparison.svg --page docs/development/benchmarks.md
"""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import itertools
import random
import signal
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from kvnode.tools.admin import output
from scripts.benchmarks import chart, many_keys, ycsb
from scripts.benchmarks.command import LOAD, Report, UsageError, number, options, path, saved, some_of
from scripts.benchmarks.common import machine, markdown, progress, quantile_ms, write_into
from scripts.benchmarks.load import WARM_UP_S, blocking_loop, closed_loop, fill, key_names
from scripts.benchmarks.other_stores import PEERS, Calls, Peer
from scripts.benchmarks.ycsb_tables import TABLES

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
OPTIONS = options(
    f"{LOAD} page",
    only=some_of(PEERS),
    rounds=number(3, "number of rounds"),
    many_keys=some_of(many_keys.WORKLOADS) | {"nargs": "*", "default": None},
    nodes=number(3, "number of kvnode's nodes, with --many-keys", least=3),
    partitions=number(None, "number of kvnode's partitions, with --many-keys"),
    ycsb=some_of(ycsb.WORKLOADS) | {"nargs": "*", "default": None},
    records=number(100_000, "number of records, with --ycsb"),
    write_seconds=number(None, "seconds for the workloads A and F of --ycsb (default: --seconds)", least=0.5),
    figures=saved("load saved --json output instead of measuring"),
    svg=path("write a bar chart as SVG"),
)
_STORES: Mapping[str, Mapping[str, object]] = {"": PEERS, "many_keys": many_keys.STORES, "ycsb": TABLES}
"""The stores of each suite. A suite is named after the option that selects it."""
_OWN_OPTIONS = {
    "": {"svg", "concurrency", "keys", "value_bytes"},
    "many_keys": {"many_keys", "nodes", "partitions", "keys", "value_bytes"},
    "ycsb": {"ycsb", "records", "write_seconds", "concurrency"},
}
"""The options of each suite, apart from those that all have."""
Turn = Callable[[], Awaitable[dict[str, float]]]
"""Measures one store for one round."""


async def measure(peer: Peer, arguments: argparse.Namespace) -> dict[str, float]:
    """Start a store and take each measurement in `MEASURES` that it supports once."""
    value, keys, seconds = b"v" * arguments.value_bytes, arguments.keys, arguments.seconds
    with tempfile.TemporaryDirectory(prefix="kvnode-compare-") as directory:
        async with peer.run(Path(directory)) as calls:
            await fill(key_names(keys), lambda key: calls.put(key, value))
            loop, workers = partial(closed_loop, seconds=seconds, keys=keys), arguments.concurrency
            before_s = time.process_time()
            puts = await loop([lambda rng, key: calls.put(key, value)] * workers)
            busy = (time.process_time() - before_s) / (WARM_UP_S + seconds)
            gets = await loop([lambda rng, key: calls.get(key)] * workers)
            alone = await loop([lambda rng, key: calls.put(key, value)])
            blocking = await asyncio.to_thread(blocking_gets, calls.blocking, keys, seconds)
            strong = await asyncio.to_thread(blocking_gets, calls.blocking_strong, keys, seconds)
            async with AsyncExitStack() as stack:
                clients = [await stack.enter_async_context(calls.another()) for _ in range(workers)]
                clients_puts = await loop([partial(_put, client, value) for client in clients])
                clients_gets = await loop([partial(_get, client) for client in clients])
            numbers = itertools.count()
            new = await loop([lambda rng, key: calls.put(f"new{key}-{next(numbers)}", value)] * workers)
    return {
        "put_per_s": puts.per_s,
        "new_per_s": new.per_s,
        "get_per_s": gets.per_s,
        "clients_put_per_s": clients_puts.per_s,
        "clients_get_per_s": clients_gets.per_s,
        "put_ms": quantile_ms(alone.latencies_s, 0.5),
        **({"blocking_get_ms": quantile_ms(blocking, 0.5)} if blocking else {}),
        **({"blocking_strong_get_ms": quantile_ms(strong, 0.5)} if strong else {}),
        "client_us": busy / max(puts.per_s, 1) * 1e6,
    }


async def _put(client: Calls, value: bytes, rng: random.Random, key: str) -> None:
    await client.put(key, value)


async def _get(client: Calls, rng: random.Random, key: str) -> None:
    await client.get(key)


def blocking_gets(connect: Callable[[], AbstractContextManager[Any]] | None, keys: int, seconds: float) -> list[float]:
    """Return the latencies in seconds of one get at a time through a blocking client, if the store has one."""
    if connect is None:
        return []
    with connect() as client:
        return blocking_loop(lambda rng: client.get(f"key{rng.randrange(keys):08}"), seconds)


async def ycsb_rates(driver: ycsb.Driver, arguments: argparse.Namespace) -> dict[str, float]:
    """Run each selected workload for its time, and return their calls per second."""
    rates: dict[str, float] = {}
    for name in arguments.ycsb or ycsb.WORKLOADS:
        if arguments.write_seconds and ycsb.WORKLOADS[name].write_part >= 0.5:
            rates |= await driver.measure([name], arguments.concurrency, arguments.write_seconds)
            await ycsb.until_idle(arguments.write_seconds)  # its last compaction could fill a shorter measurement
        else:
            rates |= await driver.measure([name], arguments.concurrency, arguments.seconds)
    return rates


async def _ycsb_turn(name: str, arguments: argparse.Namespace, running: AsyncExitStack) -> Turn:
    """Start and load a store, which runs until `running` is closed."""
    directory = running.enter_context(tempfile.TemporaryDirectory(prefix="kvnode-compare-"))
    calls = await running.enter_async_context(PEERS[name].run(Path(directory)))
    driver = ycsb.Driver(TABLES[name](calls), arguments.records)
    await driver.load()
    await ycsb.until_idle(5 * arguments.seconds)
    progress(f"loaded {name}")

    async def turn() -> dict[str, float]:
        await asyncio.to_thread(ycsb.warm_page_cache, Path(directory))
        await ycsb.until_idle(arguments.seconds)
        try:
            latencies = await driver.measure_latencies(arguments.seconds / 3)
            rates = await ycsb_rates(driver, arguments)
        except ycsb.WrongResult as error:
            raise ycsb.WrongResult(f"{PEERS[name].title}: {error}") from None
        return rates | latencies

    return turn


async def compare(names: Sequence[str], arguments: argparse.Namespace) -> dict[str, Any]:
    """Measure the named stores in alternating rounds, and return the document that --json prints.

    SIGINT and SIGTERM cancel the comparison and stop the running store.
    """
    task = asyncio.current_task()
    assert task is not None
    for ending in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(ending, task.cancel)
    suite = _suite(vars(arguments))
    settings = {key: getattr(arguments, key) for key in ("concurrency", "value_bytes", "seconds", "keys", "rounds")}
    turns: dict[str, Turn]
    measures: Collection[str]
    async with AsyncExitStack() as running:
        if suite == "ycsb":
            measures = [*(arguments.ycsb or ycsb.WORKLOADS), *ycsb.LATENCIES]
            details = {suite: {"records": arguments.records, "write_seconds": arguments.write_seconds}}
            settings |= {"keys": arguments.records, "value_bytes": ycsb.RECORD_BYTES}
            turns = {name: await _ycsb_turn(name, arguments, running) for name in names}
        elif suite == "many_keys":
            measures = arguments.many_keys or many_keys.WORKLOADS
            details = {suite: {"nodes": arguments.nodes, "partitions": arguments.partitions}}
            turns = {name: partial(many_keys.measure, name, arguments) for name in names}
        else:
            measures, details = MEASURES, {}
            turns = {name: partial(measure, PEERS[name], arguments) for name in names}
        rounds: dict[str, dict[str, list[float]]] = {name: {what: [] for what in measures} for name in names}
        for turn in range(arguments.rounds):
            first = turn % len(names)
            for name in (*names[first:], *names[:first]):
                for what, figure in (await turns[name]()).items():
                    rounds[name][what].append(figure)
                progress(f"{turn + 1}/{arguments.rounds} {name}")
    described = {name: {key: getattr(PEERS[name], key) for key in ("title", "put", "get")} for name in names}
    return {
        "machine": machine(),
        **details,
        "settings": settings,
        "stores": {
            name: {**described[name], "versions": PEERS[name].versions(), "rounds": rounds[name]} for name in names
        },
    }


def _suite(fields: Mapping[str, Any]) -> str:
    """Return the suite that the command's options select, or that saved figures belong to."""
    return next((suite for suite in _STORES if fields.get(suite) is not None), "")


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


def many_keys_table(figures: Mapping[str, Any]) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the headers and rows for `--many-keys`: one row for each workload, with the ratio of the medians."""
    stores = figures["stores"]
    titles = [f"{store['title']} ({store['versions']}), calls/s" for store in stores.values()]
    lines = []
    for name in next(iter(stores.values()))["rounds"]:
        rates = {store: found["rounds"][name] for store, found in stores.items()}
        ours, theirs = rates.get("kvnode"), rates.get("etcd")
        ratio = f"{statistics.median(ours) / statistics.median(theirs):.2f}" if ours and theirs else "-"
        title, in_flight = many_keys.title(name, figures["settings"]["keys"]), many_keys.WORKLOADS[name].in_flight
        lines.append((title, str(in_flight), *map(spread, rates.values()), ratio))
    return ("workload", "in flight", *titles, "kvnode / etcd"), lines


def ycsb_table(figures: Mapping[str, Any]) -> tuple[tuple[str, ...], list[tuple[str, ...]]]:
    """Return the headers and rows for `--ycsb`."""
    stores = list(figures["stores"].values())
    workloads = [name for name in stores[0]["rounds"] if name in ycsb.WORKLOADS]
    lines = []
    for store in stores:
        rates = [spread(store["rounds"][name]) for name in workloads]
        latencies = " / ".join(spread(store["rounds"][name]) for name in ycsb.LATENCIES)
        lines.append((f"{store['title']} ({store['versions']})", *rates, latencies, store["put"]))
    titles = [f"{name}: {ycsb.WORKLOADS[name].title}" for name in workloads]
    return ("calls/s", *titles, "one caller's read / write, ms", "an acknowledged write is"), lines


def _tables(figures: Mapping[str, Any]) -> list[tuple[tuple[str, ...], list[tuple[str, ...]]]]:
    if "ycsb" in figures:
        return [ycsb_table(figures)]
    return [many_keys_table(figures)] if "many_keys" in figures else tables(rows(figures["stores"]))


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
    scale = (
        f"{figures['many_keys']['nodes']} nodes" if "many_keys" in figures else f"{settings['concurrency']} in flight"
    )
    if "ycsb" in figures:
        scale += f", {figures['ycsb']['records']:,} records"
    return (
        f"{scale}, values of {settings['value_bytes']} bytes, {settings['rounds']} rounds; "
        f"all on one machine with {place['cpus']} cores, where an fsync takes {place['sync_ms']:.2f} ms; "
        f"kvnode {'compiled' if place['compiled'] else 'as pure Python'}, Python {place['python']}"
    )


def as_markdown(figures: Mapping[str, Any]) -> str:
    """Return the benchmark conditions and the results as Markdown."""
    processor = figures["machine"].get("processor", "not recorded")
    heading = f"{conditions(figures)}. Processor: {processor}."
    return "\n\n".join([heading, *(markdown(*table) for table in _tables(figures))])


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _check_options(arguments: argparse.Namespace, suite: str) -> None:
    for other, names in _OWN_OPTIONS.items():
        for name in sorted(names - _OWN_OPTIONS[suite]):
            if getattr(arguments, name) != OPTIONS[_flag(name)]["default"]:
                condition = f"with {_flag(suite)}" if suite else f"without {_flag(other)}"
                raise UsageError(f"{_flag(name)} has no effect {condition}; leave it out")
    if arguments.only != tuple(PEERS) and not set(arguments.only) <= _STORES[suite].keys():
        *most, last = _STORES[suite]
        raise UsageError(f"{_flag(suite)} measures only {', '.join(most)} and {last}; remove the others from --only")
    if suite == "ycsb" and not importlib.util.find_spec("psutil"):
        raise UsageError("--ycsb needs psutil: pip install psutil")


def run(arguments: argparse.Namespace) -> Report:
    """Run the comparison, or load saved figures."""
    suite = _suite(arguments.figures or vars(arguments))
    _check_options(arguments, suite)
    if arguments.figures:
        figures = arguments.figures
    else:
        wanted = [name for name in arguments.only if name in _STORES[suite]]
        missing = {name: message for name in wanted if (message := PEERS[name].missing())}
        for message in missing.values():
            output.notice(message)
        names = [name for name in wanted if name not in missing]
        if not names:
            raise SystemExit(1)
        try:
            figures = uvloop.run(compare(names, arguments))
        except (asyncio.CancelledError, TimeoutError, ycsb.WrongResult) as error:
            raise SystemExit(str(error) or "interrupted; all stores were stopped") from None
    if arguments.svg:
        arguments.svg.write_text(chart.draw(figures["stores"], conditions(figures)), encoding="utf-8")
    if arguments.page:
        write_into(arguments.page, f"compare.py {_flag(suite)}" if suite else "compare.py", as_markdown(figures))
    first, *others = _tables(figures)
    return Report(figures, *first, [f"\n{output.table(*table)}" for table in others])
