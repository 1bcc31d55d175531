"""How long commands wait for the settings of a simulated cluster with a frozen node."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from simulation.small import CONFIG, serving

from kvnode.local import saved_config, statefile
from kvnode.tools.admin import in_effect, pending_edits, probe


@pytest.fixture
def world(monkeypatch):
    """Return a cluster whose supervisor does not know that n2 is frozen."""
    children = [SimpleNamespace(id=node.id, state="serving") for node in CONFIG.nodes]
    monkeypatch.setattr(statefile, "load", lambda directory: SimpleNamespace(nodes=children))
    monkeypatch.setattr(saved_config, "load", lambda path: CONFIG)
    with closing(serving()) as made:
        made.run(asyncio.sleep(1))
        made.pause(1)
        yield made


def test_a_command_waits_for_a_frozen_node_only_once(world):
    began_s = world.loop.now_s
    before = world.run(in_effect.ask(Path()))
    after = world.run(in_effect.ask(Path(), settle=True, earlier=before))
    assert world.loop.now_s - began_s < 2 * probe.TIMEOUT_S
    assert list(after.silent) == ["n2"]


def test_a_node_that_refused_the_command_before_a_reload_is_asked_again(world, monkeypatch):
    async def refuse(*arguments):
        raise probe.ProbeError("TLS connection failed: certificate has expired")

    world.resume(1)
    with monkeypatch.context() as expired:
        expired.setattr(probe, "request", refuse)
        before = world.run(in_effect.ask(Path()))
    assert "certificate has expired" in pending_edits.messages(before, None)[-1]
    after = world.run(in_effect.ask(Path(), settle=True, earlier=before))
    assert pending_edits.messages(after, None) == []


def test_a_frozen_node_is_named_and_the_others_report_the_settings(world):
    effect = world.run(in_effect.ask(Path()))
    assert [node["node"] for node in effect.nodes] == ["n1", "n3"]
    assert [text.partition(",")[0] for text in pending_edits.messages(effect, None)] == ["n2 did not answer"]


@pytest.mark.parametrize("timeout_s", [probe.TIMEOUT_S, probe.CHANGE_TIMEOUT_S])
def test_a_slow_node_counts_if_it_answers_in_time(world, timeout_s):
    async def ask():
        asyncio.get_running_loop().call_later(timeout_s - 0.5, world.resume, 1)
        return await in_effect.ask(Path(), timeout_s=timeout_s)

    assert [node["node"] for node in world.run(ask()).nodes] == ["n1", "n2", "n3"]


def test_a_suspected_node_that_answers_counts(world):
    world.resume(1)
    assert world.run(in_effect.ask(Path(), suspected={"n2"})).silent == {}
