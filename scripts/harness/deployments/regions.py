#!/usr/bin/env python3
"""Follow docs/how-to/deploy-in-zones.md on network namespaces with delayed links, and check the result.

    sudo .venv-dev/bin/python scripts/deploy/regions.py --rtt-ms 30 --far-ms 150

Zones a, b and c have two hosts each. A client in each zone makes every kind of call, and reports the median latencies.
The check fails if a call fails, if a node is ever degraded, or if the cluster does not survive the loss of zone b.

Requires Linux, root, iproute2, vde-switch and vde-wirefilter, and an otherwise idle machine.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median

import click

sys.path.append(str(Path(__file__).resolve().parents[3]))  # `scripts` is imported from the clone; it is not installed

import kvclient
from scripts.harness.deployments.commands import expect, run

HOSTS = ("a1", "a2", "b1", "b2", "c1", "c2")
"""The first letter of a host's name is its zone."""
ZONES = "abc"
KVNODE = (sys.executable, "-m", "kvnode")
KEYS = 8


def make_hosts(count: int) -> list[str]:
    """Create the network namespaces `host0`, `host1`, ... on an isolated bridge, and return their IP addresses."""
    run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", "/run/netns")
    steps = ["netns add switch", "-n switch link add br0 up type bridge"]
    addresses = [f"192.0.2.{number + 1}" for number in range(count)]
    for number, address in enumerate(addresses):
        steps += [
            f"netns add host{number}",
            f"-n switch link add port{number} up master br0 type veth peer name eth0 netns host{number}",
            f"-n host{number} address add {address}/24 dev eth0",
            f"-n host{number} link set eth0 up",
            f"-n host{number} link set lo up",
        ]
    for step in steps:
        run("ip", *step.split())
    return addresses


def make_zones(delays_ms: dict[str, float], scratch: Path) -> None:
    """Give each zone a bridge of its own, whose link to the others delays each direction by `delays_ms`."""
    addresses = make_hosts(len(HOSTS))
    names = "".join(f"{address} {host}\n" for address, host in zip(addresses, HOSTS, strict=True))
    (scratch / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
    run("mount", "--bind", scratch / "hosts", "/etc/hosts")
    for zone, delay_ms in delays_ms.items():
        steps = [f"link add zone-{zone} up type bridge"]
        for tap, bridge in ((f"inner-{zone}", f"zone-{zone}"), (f"outer-{zone}", "br0")):
            steps += [f"tuntap add {tap} mode tap", f"link set {tap} up master {bridge}"]
        steps += [f"link set port{at} master zone-{zone}" for at, host in enumerate(HOSTS) if host[0] == zone]
        for step in steps:
            run("ip", "-n", "switch", *step.split())
        inside, hub = ("ip", "netns", "exec", "switch"), scratch / f"hub-{zone}"
        hub_command = ("vde_switch", "--daemon", "--hub", "--tap", f"inner-{zone}", "--sock", str(hub))
        subprocess.run([*inside, *hub_command], stdin=subprocess.DEVNULL, check=True)
        wire = f"sleep infinity | wirefilter -v {hub}:tap://outer-{zone} -d {delay_ms:g}"
        subprocess.Popen([*inside, "sh", "-c", wire], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def on(host: str, *command: str) -> list[str]:
    """Return the command line that runs `command` on `host`, in its zone."""
    place = (f"KVNODE_ZONE={host[0]}", f"KVNODE_MACHINE={host}")  # the hosts share a kernel, so they would count as one
    return ["ip", "netns", "exec", f"host{HOSTS.index(host)}", "env", *place, *command]


async def measure(seconds: float) -> dict[str, float]:
    """Make every kind of call for `seconds`, on keys of this zone only. Return the median latencies in ms."""
    certs, latencies = Path(".kvnode/certs"), defaultdict[str, list[float]](list)
    async with kvclient.connect("cluster.toml", cert=certs / "admin.pem", key=certs / "admin.key") as kv:

        async def work(key: str) -> None:
            calls: dict[str, Callable[[], Awaitable[object]]] = {
                "default put": lambda: kv.put(f"{key}/default", 1),
                "eventual get": lambda: kv.get(f"{key}/default", consistency="eventual"),
                "strong put": lambda: kv.put(key, 1, consistency="strong"),
                "strong get": lambda: kv.get(key, consistency="strong"),
                "transaction": lambda: kv.transact({f"{key}/1": kvclient.Put(1), f"{key}/2": kvclient.Put(1)}),
            }
            until_s = time.monotonic() + seconds
            while time.monotonic() < until_s:
                for name, call in calls.items():
                    began_s = time.monotonic()
                    await call()
                    latencies[name].append(1000 * (time.monotonic() - began_s))
                    await asyncio.sleep(0.1)

        await asyncio.gather(*(work(f"{os.environ['KVNODE_ZONE']}/{number}") for number in range(KEYS)))
    return {name: round(median(each), 1) for name, each in latencies.items()}


def exercise(seconds: float) -> None:
    """Create the cluster in the current directory, put it under load, and stop a zone."""

    def status() -> dict[str, object]:
        done = subprocess.run(on("a1", *KVNODE, "status", "--json"), stdout=subprocess.PIPE, check=False)
        return dict(json.loads(done.stdout))

    run(*KVNODE, "init", "--nodes", "1", *(f"--zone={zone}={zone}1,{zone}2" for zone in ZONES))
    run("sed", "-i", '/^host = "[abc][12]"/a listen = "0.0.0.0"', "cluster.toml")
    run(*KVNODE, "certs")
    nodes = {}
    for host in HOSTS:
        with open(f"{host}.log", "wb") as log:
            nodes[host] = subprocess.Popen(on(host, *KVNODE, "node", f"{host}-1"), stdout=log, stderr=log)
    click.echo(run(*on("a1", *KVNODE, "status", "--wait", "90")))
    command = (sys.executable, __file__, "--client", "--seconds", str(seconds))
    clients = {zone: subprocess.Popen(on(f"{zone}1", *command), stdout=subprocess.PIPE, text=True) for zone in ZONES}
    for zone, client in clients.items():
        click.echo(f"zone {zone}, median ms: {client.communicate()[0].strip()}")
    found = json.loads(run(*on("a1", *KVNODE, "status", "--json")))
    for node in found["nodes"][::2]:
        click.echo(f"{node['node']}, round trips in ms: { {to: at['rtt_ms'] for to, at in node['links'].items()} }")
    degraded = [node["node"] for node in found["nodes"] if node["times_degraded"]]
    slow = [name for node in found["nodes"] for name, link in node["links"].items() if link["is_slow"]]
    if degraded or slow or any(client.returncode for client in clients.values()):
        raise click.ClickException(f"a call failed, or nodes were degraded ({degraded}) or considered slow ({slow})")
    expect("no call failed, and no node was degraded", lambda: not found["problems"])
    expect("the cluster survives any one zone, host or node", lambda: all(found["survives"].values()))
    for host in ("b1", "b2"):
        nodes[host].kill()
    put = on("c1", *KVNODE, "put", "ada", "1815", "--consistency=strong")
    expect("a strong write succeeds without zone b", lambda: not subprocess.call(put, stdout=subprocess.DEVNULL))
    expect("no other node is degraded", lambda: not status()["degraded"])


@click.command(help=__doc__)
@click.option("--rtt-ms", type=click.FloatRange(1, 1000), default=30, help="Round trip between zones a and b.")
@click.option("--far-ms", type=click.FloatRange(1, 1000), help="Round trip between zone c and the others.")
@click.option("--seconds", type=click.FloatRange(1, 3600), default=30, help="Duration of the load.")
@click.option("--scratch", type=click.Path(path_type=Path), hidden=True)
@click.option("--client", is_flag=True, hidden=True)
def main(rtt_ms: float, far_ms: float | None, seconds: float, scratch: Path | None, client: bool) -> None:
    """Re-execute in new mount and PID namespaces, so that no mounts or processes are left behind, and run the check."""
    if client:
        click.echo(asyncio.run(measure(seconds)))
        return
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "unshare", "vde_switch", "wirefilter"))):
        raise click.ClickException("run this as root; on Debian, first apt install iproute2 vde-switch vde-wirefilter")
    if far_ms is not None and far_ms < rtt_ms:
        raise click.UsageError("--far-ms must be at least --rtt-ms")
    if scratch is None:
        with tempfile.TemporaryDirectory(prefix="kvnode-regions.") as made:
            apart = ["unshare", "--pid", "--kill-child", "--mount-proc"]
            sys.exit(subprocess.call([*apart, sys.executable, __file__, *sys.argv[1:], "--scratch", made]))
    os.chdir(scratch)
    # A round trip passes the links of two zones twice.
    make_zones({"a": rtt_ms / 4, "b": rtt_ms / 4, "c": (far_ms or rtt_ms) / 2 - rtt_ms / 4}, scratch)
    try:
        exercise(seconds)
    except Exception:
        for log in sorted(scratch.glob("*.log")):
            click.echo(f"-- {log.stem}\n{log.read_text()}", err=True)
        raise


if __name__ == "__main__":
    main()
