"""The fixture `site`: a simulated cluster that a test operates with the real commands, and must leave healthy."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest
from click.testing import CliRunner
from support.real_clusters import confirmed, own_packages

import kvclient
from kvnode import config as configuration
from kvnode.testing.simulated import SimulatedFaults
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.cli.app import cli

__all__ = ["own_packages"]


class Site:
    """The machines of a cluster, and an operator's machine with a cluster file. Every method runs on virtual time."""

    def __init__(self, folder, quotes):
        self.file = folder / "cluster.toml"
        self.quotes = quotes

    def config(self, tables="", nodes=3, zones="zzzzz", hosts="12345", partitions=4):
        lines = [f'[cluster]\nname = "site"\npartitions = {partitions}\n[security]\nclients = "open"', tables]
        lines += [
            f'[[nodes]]\nid = "n{at + 1}"\nhost = "h{hosts[at]}.invalid"\nport = {7401 + at}\nzone = "{zones[at]}"'
            for at in range(nodes)
        ]
        return configuration.parse("\n".join(lines), self.file.parent)

    def build(self, tables="", *, spares=0, **layout):
        self.world = SimWorld(1, self.config(tables, **layout), spares=spares, fifo=True)
        self.faults, self.run = SimulatedFaults(self.world, lambda text: None), self.world.run
        self.file.write_text(self.world.config.to_toml())

    def up(self, *arguments, **options):
        """Start a cluster that has the key "kept"."""
        self.build(*arguments, **options)
        self.start(*(host.name for host in self.world.members))
        self.run(self.world.serving())
        self.wait(1)
        self.kv = self.connect()
        self.run(self.kv.put("kept", 1, consistency="strong"))

    def connect(self, address=None, **options):
        async def connected():
            return await kvclient.connect(address or self.world.addresses, **options)

        return self.run(connected())

    def __getitem__(self, name):
        return self.world.host(name)

    def do(self, action, *arguments, **options):
        async def done():
            return action(*arguments, **options)

        return self.run(done())

    def wait(self, seconds):
        self.run(asyncio.sleep(seconds))

    def start(self, *names):
        for name in names:
            self.do(self.world.start, self[name].index)

    def stop(self, *names):
        for name in names:
            self.run(self[name].stop())

    def restart(self, *names):
        """Restart the nodes one at a time."""
        for name in names:
            self.stop(name)
            self.start(name)
            self.wait(1)

    def edit(self, config, *names):
        """Write a cluster file to the named machines, or else to all, including the operator's."""
        if isinstance(config, str):
            config = replace(self.config(config), nodes=self.world.config.nodes)
        for host in map(self.world.host, names) if names else self.world.hosts:
            host.config = config
        if not names:
            self.file.write_text(config.to_toml())

    def kvnode(self, *arguments, code=0):
        result = CliRunner().invoke(cli, [*confirmed(arguments), "--config", str(self.file)], catch_exceptions=False)
        assert code in (None, result.exit_code), result.output
        return result.output

    def until(self, poll, is_done, timeout_s=60):
        pause_s, end_s = 0.05, self.world.loop.now_s + timeout_s
        while not is_done(found := poll()):
            assert self.world.loop.now_s < end_s, found
            self.wait(pause_s := min(2, 2 * pause_s))
        return found

    def reports(self, *quotes):
        """Wait until `status` prints the quotes, by default those of the test's marker, and return its output."""
        return self.until(
            lambda: self.kvnode("status", "--wide", code=None),
            lambda text: all(quote in text for quote in quotes or self.quotes),
        )

    def fails(self, call, *quotes):
        """Check that a coroutine or a function fails with the quotes, by default those of the test's marker."""

        async def failure():
            with pytest.raises(kvclient.KvError) as raised:
                await (call() if callable(call) else call)
            return raised.value

        error = self.run(failure())
        text = f"`{type(error).__name__}` {error}"
        assert all(quote in text for quote in quotes or self.quotes), text
        return error

    def check_health(self):
        self.until(
            lambda: self.kvnode("status", "--wide", code=None),
            lambda text: text.startswith("all is well") and not any(quote in text for quote in self.quotes),
        )
        nodes = lambda: json.loads(self.kvnode("status", "--json"))["nodes"]  # noqa: E731
        self.until(nodes, lambda found: all(node["is_ready"] for node in found))
        kv = self.connect(consistency="strong")
        self.run(kv.put("written", 1))
        assert not hasattr(self, "kv") or self.run(kv.get("kept")).value == 1


@pytest.fixture
def site(request, tmp_path, monkeypatch):
    made = Site(tmp_path, [quote for marker in request.node.iter_markers("remedy") for quote in marker.args])
    monkeypatch.setattr(asyncio, "run", lambda coroutine: made.run(coroutine))
    monkeypatch.setattr("time.sleep", made.wait)
    yield made
    try:
        made.check_health()
    finally:
        made.world.close()
