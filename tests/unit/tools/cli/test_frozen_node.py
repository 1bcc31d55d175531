"""The requests of ring commands that wait for a frozen node, in a simulated cluster that has a supervisor."""

import asyncio
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from simulation.small import CONFIG, serving

from kvclient.internal import Address
from kvclient.wire import client_messages as m
from kvnode.local import saved_config, statefile
from kvnode.tools.admin import pending_edits, probe
from kvnode.tools.admin.target import Target
from kvnode.tools.cli.change_runner import ChangeRequest, ChangeRunner


@pytest.fixture
def world(monkeypatch):
    children = [SimpleNamespace(id=node.id, state="serving", is_alive=True) for node in CONFIG.nodes]
    monkeypatch.setattr(statefile, "is_supervised", lambda directory: True)
    monkeypatch.setattr(statefile, "load", lambda directory: SimpleNamespace(nodes=children))
    monkeypatch.setattr(statefile, "running", statefile.load)
    monkeypatch.setattr(saved_config, "load", lambda path: CONFIG)
    monkeypatch.setattr(pending_edits, "user_file", lambda *_: None)
    with closing(serving()) as made:
        made.run(asyncio.sleep(1))
        monkeypatch.setattr(asyncio, "run", made.run)
        yield made


def preview_replacement(*, by_address):
    """Run `kvnode replace n3 n4 --dry-run`."""
    addresses = tuple(Address(node.host, node.port) for node in CONFIG.nodes)
    names = tuple(node.id for node in CONFIG.nodes)
    found = Target(addresses, names, data_dir=Path(), config=CONFIG, is_recognized=by_address)
    runner = ChangeRunner(found, ChangeRequest("replace", "n3", "n4"), dry_run=True, yes=False, as_json=False)
    with suppress(SystemExit):
        runner.run("n4")
        runner.note_pending_edits()


@pytest.mark.parametrize(("by_address", "previews"), [(True, 1), (False, 0)])
def test_a_dry_run_requests_no_preview_only_to_check_a_permission(world, monkeypatch, by_address, previews):
    sent = []

    async def change(addresses, cluster, request, original=probe.change):
        sent.append(request.options & m.CHANGE_DRY_RUN)
        return await original(addresses, cluster, request)

    monkeypatch.setattr(probe, "change", change)
    preview_replacement(by_address=by_address)
    assert sent.count(m.CHANGE_DRY_RUN) == previews


@pytest.mark.parametrize("index", [0, 2])
def test_a_node_that_the_cluster_has_given_up_is_named_without_a_full_wait(world, capsys, index):
    world.pause(index)
    world.run(asyncio.sleep(10))
    began_s = world.loop.time()
    preview_replacement(by_address=False)
    assert world.loop.time() - began_s < probe.TIMEOUT_S
    assert f"n{index + 1} did not answer" in capsys.readouterr().err
