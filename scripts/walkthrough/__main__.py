"""The walk-through run by `scripts/demo`: kill a node of a real cluster under load and verify that no data is lost.

Three node processes, with fsync and on free ports, import the ISO tables shipped with `pycountry`. One node is killed
with SIGKILL during the import, while eight clients concurrently increment one counter. All data is then compared with
its source, and again after a node loses its disk. The last step shows a read repair. Each step prints what it
demonstrates. The first failure ends the run with exit code 1.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import pycountry
from rich.console import Console
from rich.markup import escape

import kvclient
from kvclient import Consistency, Kv, KvError
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local import daemon, plan, statefile
from kvnode.local.statefile import LocalError
from kvnode.tools.admin import output, probe, replica_read, target
from scripts.walkthrough.assertions import StepFailed, expect, expect_mismatch, reason
from scripts.walkthrough.counter import CLIENTS, Counter, racing
from scripts.walkthrough.gateway import check_http_api

IMPORTS_IN_FLIGHT = 32
KILL_AFTER = 0.25
"""Fraction of the records that is written before the node is killed."""
REFUSED_WITHIN_S = 1.0
HEALED_KEYS = 200
HEALED_WITHIN_S = 60.0
STEPS = 13

TABLES: dict[str, tuple[str, str]] = {
    "country": ("countries", "alpha_2"),
    "former-country": ("historic_countries", "alpha_4"),
    "subdivision": ("subdivisions", "code"),
    "language": ("languages", "alpha_3"),
    "language-family": ("language_families", "alpha_3"),
    "currency": ("currencies", "alpha_3"),
    "script": ("scripts", "alpha_4"),
}


class Proof(NamedTuple):
    """One row of the summary table."""

    title: str
    proves: str
    measured: str


@dataclass
class Demo:
    """The cluster, test data and results shared by the steps of the walk-through."""

    config: Config
    scratch: Path
    console: Console
    records: dict[str, Any]
    proofs: list[Proof] = field(default_factory=list)
    counter: Counter = field(default_factory=Counter)

    @property
    def directory(self) -> Path:
        """The cluster's data directory."""
        return self.config.data_dir

    @property
    def addresses(self) -> list[str]:
        """The addresses of all nodes."""
        return [node.address for node in self.config.nodes]

    def begin(self, title: str, what: str) -> None:
        """Print the heading of the next step."""
        self.console.print(f"\n[bold]{len(self.proofs) + 1}/{STEPS}  {title}[/bold]")
        self.console.print(f"     {what}", style="dim")

    def prove(self, title: str, proves: str, measured: str) -> None:
        """Record and print the result of a step that passed."""
        self.proofs.append(Proof(title, proves, measured))
        self.console.print(f"     [green]passed[/green]  {measured}")
        self.console.print(f"     shows   {proves}")

    def command(self, *arguments: str) -> list[str]:
        """Return a kvnode command line for this cluster."""
        return [sys.executable, "-m", "kvnode", *arguments, "--data-dir", str(self.directory)]

    async def kvnode(self, *arguments: str) -> None:
        """Run a kvnode command. Raises StepFailed with its output if it fails."""
        command = self.command(*arguments)
        process = await asyncio.create_subprocess_exec(
            *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        stdout, _ = await process.communicate()
        if process.returncode:
            raise StepFailed(
                f"`kvnode {' '.join(arguments)}` exited with code {process.returncode}: {stdout.decode().strip()}"
            )


def records() -> dict[str, Any]:
    """Return the ISO tables as key -> value: country/DE, subdivision/DE-BY, language/deu, currency/EUR, ..."""
    found: dict[str, Any] = {}
    for prefix, (table, code) in TABLES.items():
        for record in getattr(pycountry, table):
            fields = {name: value for name, value in record if isinstance(value, str)}
            found[f"{prefix}/{fields[code]}"] = fields
    return found


# -- steps


async def import_and_kill(demo: Demo) -> None:
    """Import all records, and kill a node partway through."""
    victim = demo.config.nodes[1].id
    demo.begin(
        f"kvnode import: {len(demo.records):,} records with strong writes",
        f"{victim} is killed with SIGKILL after a quarter of them, while {CLIENTS} clients increment one counter",
    )
    source = demo.scratch / "iso.jsonl"
    lines = (json.dumps({"key": key, "value": value}, ensure_ascii=False) for key, value in demo.records.items())
    source.write_text("".join(line + "\n" for line in lines), encoding="utf-8")
    command = demo.command("import", str(source), "--concurrency", str(IMPORTS_IN_FLIGHT))
    started = time.monotonic()
    importer = await asyncio.create_subprocess_exec(*command)
    try:
        await wait_for_writes(demo, KILL_AFTER * len(demo.records))
        expect(importer.returncode is None, "the import finished before the node could be killed")
        await demo.kvnode("kill", victim)
        in_the_middle = importer.returncode is None
        code = await asyncio.wait_for(importer.wait(), 300)
    finally:
        if importer.returncode is None:
            importer.kill()
            await importer.wait()
    expect(in_the_middle, "the import finished before the node had exited")
    expect(code == 0, f"kvnode import exited with code {code}")
    took = time.monotonic() - started
    await read_back(demo)
    demo.prove(
        "import with a node killed",
        "a write needs two of three nodes, so one failure blocks no client; default reads also see every record",
        f"{len(demo.records):,} records in {took:.1f} s, {victim} killed during the import",
    )


async def wait_for_writes(demo: Demo, count: float) -> None:
    """Wait until the nodes have served `count` strong puts in total."""
    addresses = [(node.host, node.port) for node in demo.config.nodes]
    give_up = time.monotonic() + 120
    while time.monotonic() < give_up:
        statuses = await probe.statuses(addresses)
        if sum(a.get("ops", {}).get("strong put", 0) for a in statuses if isinstance(a, dict)) >= count:
            return
        await asyncio.sleep(0.02)
    raise StepFailed(f"fewer than {count:.0f} records were written within two minutes")


async def restart(demo: Demo) -> None:
    """Restart the killed node while the clients keep running."""
    victim = demo.config.nodes[1].id
    demo.begin(f"kvnode restart {victim}", "the node recovers from its own disk and resumes serving")
    before, started = demo.counter.applied, time.monotonic()
    await demo.kvnode("restart", victim)
    took = time.monotonic() - started
    await read_back(demo, "eventual")
    await asyncio.sleep(1)
    expect(demo.counter.applied > before, "no increment was applied while the node restarted")
    demo.prove(
        "the node restarts",
        "a restart needs only the node's own data directory, clients do not wait for it, and its first default"
        " reads are correct",
        f"serving after {took:.1f} s; {demo.counter.applied - before} increments in the meantime",
    )


async def read_back(demo: Demo, consistency: Consistency | None = None) -> int:
    """Read every record with a new client, compare it with its source, and return the number of records."""
    async with kvclient.connect(demo.addresses) as kv:
        items = await kv.get_many(demo.records, consistency=consistency, timeout=30)
    wrong = [
        key for key, item in items.items() if not isinstance(item, kvclient.Item) or item.value != demo.records[key]
    ]
    expect(
        not wrong,
        f"{len(wrong)} records are missing or differ ({consistency or 'default'} reads), for example {wrong[:3]}",
    )
    return len(items)


async def compare(demo: Demo, _kv: Kv) -> None:
    """Verify every record with a strong read."""
    demo.begin("read every record back", "strong reads, compared with the ISO tables field by field")
    started = time.monotonic()
    count = await read_back(demo, "strong")
    demo.prove(
        "every record is present",
        "no acknowledged write is lost when a node is killed",
        f"{count:,} of {len(demo.records):,} match, in {time.monotonic() - started:.1f} s",
    )


async def count(demo: Demo, kv: Kv) -> None:
    """Check that the counter equals the number of acknowledged increments."""
    counter = demo.counter
    demo.begin(
        "the counter", f"{CLIENTS} clients incremented it with conditional writes during the kill and the restart"
    )
    item = await kv.get("counter", consistency="strong")
    value = item.value if item else None
    summary = f"{counter.applied} acknowledged increments, {counter.settled} of them after an unknown outcome"
    expect(value == counter.applied, f"the counter is {value}, but there were {summary}")
    demo.prove(
        "the counter is exact",
        "only one of several conditional writes wins, and a retry with the same id never applies twice",
        f"counter {value} = {summary}",
    )


async def second_create(demo: Demo, kv: Kv) -> None:
    """Check that creating an existing key fails."""
    demo.begin("create an existing key", "put country/DE with create=True although it already exists")
    lost = await expect_mismatch(kv.put("country/DE", {"name": "another country"}, create=True))
    expect(
        lost.current is not None and lost.current.value == demo.records["country/DE"],
        "the error lacks the current item",
    )
    item = await kv.get("country/DE", consistency="strong")
    expect(item is not None and item.value == demo.records["country/DE"], "the rejected create changed the value")
    demo.prove("a second create fails", "a key can be created only once", "rejected with EtagMismatch, value unchanged")


async def stale_etag(demo: Demo, kv: Kv) -> None:
    """Check that a write with a stale ETag fails."""
    demo.begin(
        "a stale ETag", "two writers read the same version; the slower one tries to overwrite the faster one's write"
    )
    first = await kv.put("note", "first")
    second = await kv.put("note", "second", etag=first.etag)
    lost = await expect_mismatch(kv.put("note", "third", etag=first.etag))
    expect(lost.current == second and lost.current is not None, "the error does not carry the current item")
    current = lost.current.value if lost.current else None
    expect(current == "second", f"the error's item holds {current!r}")
    demo.prove(
        "a stale ETag is rejected",
        "a conditional write cannot overwrite a newer version, and the error returns the current value",
        f'rejected; the error carries the current item, "{current}"',
    )


async def other_languages(demo: Demo, kv: Kv) -> None:
    """Use the same cluster through the Dapr state API."""
    demo.begin("the gateway", "Dapr's state API for programs in any language; `kvnode up` starts it")
    gateway = demo.config.gateway
    measured = await check_http_api(f"http://{gateway.host}:{gateway.http_port}", kv)
    demo.prove("access over HTTP", "HTTP and kvclient see the same values, and ETags work over HTTP", measured)


async def catch_up(demo: Demo, kv: Kv) -> None:
    """Kill a node, write some keys, restart the node, and wait until it catches up without any reads."""
    victim = demo.config.nodes[2].id
    demo.begin(
        f"{victim} is down for {HEALED_KEYS} writes",
        "the node is killed and restarted, and no client reads; hinted handoff delivers the missed writes, and"
        "\n     anti-entropy repairs the rest, such as commit notifications that the node held only in memory",
    )
    before, _ = await wait_for_convergence(demo)
    await demo.kvnode("kill", victim)
    for number in range(HEALED_KEYS):
        await kv.put(f"healed/{number}", number)
    await demo.kvnode("restart", victim)
    started = time.monotonic()
    delivered, found = await wait_for_convergence(demo)
    demo.prove(
        "a node catches up without reads",
        "missed writes reach a replica automatically, even if no client reads them",
        f"all Merkle roots equal {time.monotonic() - started:.1f} s after {victim} restarted:"
        f" {delivered - before} hints delivered, {found:,} keys repaired by anti-entropy",
    )


async def wait_for_convergence(demo: Demo) -> tuple[int, int]:
    """Wait until the Merkle roots of all nodes are equal.

    Returns the number of hints delivered by the first two nodes, and the number of keys that anti-entropy repaired on
    the third.
    """
    addresses = [(node.host, node.port) for node in demo.config.nodes]
    give_up = time.monotonic() + HEALED_WITHIN_S
    while time.monotonic() < give_up:
        statuses = [status for status in await probe.statuses(addresses) if isinstance(status, dict)]
        trees = [status["anti_entropy"] for status in statuses]
        is_built = len(trees) == len(addresses) and all(tree["trees"] == 1 for tree in trees)
        if is_built and all(tree["roots"] == trees[0]["roots"] for tree in trees):
            return sum(status["hints_delivered"] for status in statuses[:2]), int(trees[2]["repaired"])
        await asyncio.sleep(0.1)
    raise StepFailed(f"the replicas did not converge within {HEALED_WITHIN_S:g} s")


async def lost_disk(demo: Demo, kv: Kv) -> None:
    """Delete a node's data directory just after some default writes, and replace the node."""
    victim = demo.config.nodes[1].id
    demo.begin(
        f"the disk of {victim} is lost",
        f"just after {HEALED_KEYS} default writes, the node is killed and its data deleted; `kvnode replace` starts"
        "\n     a new node and streams the data to it",
    )
    written = {f"safe/{number}": number for number in range(HEALED_KEYS)}
    await kv.put_many(written, raise_errors=True)
    await demo.kvnode("kill", victim)
    shutil.rmtree(demo.directory / victim)
    started = time.monotonic()
    await demo.kvnode("replace", victim, "--yes")
    took = time.monotonic() - started
    await wait_for_convergence(demo)
    demo.records |= written
    count = await read_back(demo, "eventual")
    demo.prove(
        "a lost disk is replaced",
        "no acknowledged write is lost with one disk; the new node alone served a third of these reads",
        f"{count:,} of {len(demo.records):,} records present, {took:.1f} s after the command",
    )


async def two_dead(demo: Demo) -> None:
    """Kill two of three nodes, and check that a default write is rejected, while reads and `w=1` go on."""
    alive, *dead = (node.id for node in demo.config.nodes)
    demo.begin(f"two of three nodes down: {' and '.join(dead)}", "a default write needs a majority: two nodes")
    await asyncio.gather(*(demo.kvnode("kill", name) for name in dead))
    await wait_for_peers_down(demo)
    async with kvclient.connect(demo.addresses) as kv:
        started = time.monotonic()
        try:
            await kv.put("refused", 1)
        except KvError as error:
            took, refusal = time.monotonic() - started, error
        else:
            raise StepFailed("a default write was acknowledged by one node of three")
        expect(refusal.outcome == "not applied", f"the outcome is {refusal.outcome}, not 'not applied': {refusal}")
        expect(took < REFUSED_WITHIN_S, f"the rejection took {took:.2f} s")
        demo.prove(
            "a default write is rejected immediately",
            "without a majority, a default write fails fast instead of risking its loss",
            f"{type(refusal).__name__}, not applied, after {took * 1000:.0f} ms",
        )

        demo.begin("what one node of three can do", "eventual reads, and writes that ask for one copy with w=1")
        count = await read_back(demo, "eventual")
        await kv.put("one copy", "written with one node", w=1)
        item = await kv.get("one copy", r=1)
        expect(item is not None and item.value == "written with one node", f"the read returned {item!r}")
    demo.prove(
        "reads and w=1 with one node",
        "an eventual read needs one replica; so does a write with w=1, which would be lost with that disk",
        f"{count:,} records read from {alive} alone, and one key written to it",
    )


async def wait_for_peers_down(demo: Demo) -> None:
    """Wait until the surviving node reports both peers as down."""
    node = demo.config.nodes[0]
    for _ in range(200):
        stats = await probe.status(node.host, node.port)
        if set(stats["peers"].values()) == {"down"}:
            return
        await asyncio.sleep(0.02)
    raise StepFailed(f"{node.id} still reports a killed peer as up")


async def read_repair(demo: Demo) -> None:
    """Let a node miss the update of two records, and check that a read repairs only the record that it reads."""
    victim, found = demo.config.nodes[2].id, target.find(data_dir=demo.directory)
    read, unread = "country/DE", "country/FR"
    old = {key: demo.records[key] for key in (read, unread)}
    new = {key: {**record, "name": record["official_name"]} for key, record in old.items()}

    async def copies() -> dict[str, Any]:
        items = {key: await replica_read.get(found, victim, "default", key, replica_read.TIMEOUT_S) for key in old}
        return {key: item.value if item else None for key, item in items.items()}

    async def show(when: str, expected: dict[str, Any]) -> None:
        give_up = time.monotonic() + replica_read.TIMEOUT_S  # a read does not wait for its repair
        while (held := await copies()) != expected:
            expect(time.monotonic() < give_up, f"{when}, {victim} holds {held}, not {expected}")
            await asyncio.sleep(0.05)
        names = ", ".join(f'{key} = "{record["name"]}"' for key, record in held.items())
        demo.console.print(f"     {victim} {when}: {names}")

    await demo.kvnode("kill", victim)
    async with kvclient.connect(found.address_texts) as kv:
        await kv.put_many(new, raise_errors=True)
    await demo.kvnode("restart", victim)
    await demo.kvnode("status", "--wait", "30")
    await show("before the read", old)
    async with kvclient.connect(found.address_texts) as kv:
        item = await kv.get(read, r=3)
        expect(item is not None and item.value == new[read], f"the read with R=3 returned {item!r}")
        await show("after the read", {read: new[read], unread: old[unread]})
        repairs = sum(node.get("read_repairs", 0) for node in (await kv.status()).values())
    expect(repairs > 0, "the nodes counted no read repair")
    demo.prove(
        "a read repairs a stale replica",
        "a read with W + R > N returns the latest value, and updates the stale replicas that it consulted",
        f"{output.counted(repairs, 'read repair')}: {read} is current on {victim}; the unread {unread} is still stale",
    )


async def walk(demo: Demo) -> None:
    """Run the steps that need a cluster with background repair."""
    async with racing(demo.addresses, demo.counter):
        await import_and_kill(demo)
        await restart(demo)
    async with kvclient.connect(demo.addresses) as kv:
        for step in (compare, count, second_create, stale_etag, other_languages, catch_up, lost_disk):
            await step(demo, kv)
    await two_dead(demo)


def run(demo: Demo) -> bool:
    """Start the cluster, run all steps, and stop the cluster. Return whether every step passed."""
    names = [node.id for node in demo.config.nodes]
    try:
        demo.begin(
            "a real cluster", f"{len(names)} node processes on this machine, with an fsync before every acknowledgement"
        )
        with daemon.cluster(demo.config, with_gateway=True) as state:
            for node in state.nodes:
                demo.console.print(f"     {node.id} on {node.address}, pid {node.pid}", highlight=False)
            demo.prove("the cluster starts", "`kvnode up` is the only setup needed", f"{', '.join(names)} are serving")
            asyncio.run(walk(demo))
        demo.begin(
            "read repair",
            "the cluster restarts with --hold-repair; two countries get their official names while a node is down"
            "\n     (by default, W=2), and a client then reads one of them (R=3)",
        )
        with daemon.cluster(configuration.load(demo.directory / statefile.CONFIG_FILE), "--hold-repair"):
            asyncio.run(read_repair(demo))
    except (StepFailed, KvError, LocalError, probe.ProbeError, TimeoutError, ExceptionGroup) as error:
        demo.console.print(f"\n[bold red]FAILED[/bold red] in step {len(demo.proofs) + 1} of {STEPS}: {reason(error)}")
        print_logs(demo)
        return False
    return len(demo.proofs) == STEPS


def print_logs(demo: Demo) -> None:
    """Print the last lines of each log."""
    for log in sorted((demo.directory / statefile.LOGS).glob("*.log")):
        for line in statefile.tail(log, 5):
            demo.console.print(f"  {log.stem}| {escape(line)}", style="dim")


def main() -> None:
    """Run the walk-through and print a summary. Exit with code 0 only if every step passed."""
    scratch = Path(sys.argv[1])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    console = Console(soft_wrap=True, highlight=False)
    config = plan.on_free_ports(configuration.local(3, scratch / "cluster"))
    demo = Demo(config, scratch, console, records())
    started = time.monotonic()
    passed = run(demo)
    rows = [(number, proof.title, proof.measured, proof.proves) for number, proof in enumerate(demo.proofs, 1)]
    print("\n" + output.table(("", "step", "result", "shows"), rows))
    if passed:
        took = f"in {time.monotonic() - started:.0f} s; nothing is left running"
        console.print(f"[bold green]all {STEPS} steps passed[/bold green], {took}")
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    main()
