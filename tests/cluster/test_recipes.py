"""Runs the `kvclient` programs in docs/examples, and checks their guarantees when a process is killed."""

from __future__ import annotations

import asyncio
import os
import runpy
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import kvclient

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"
OUTPUTS = {
    "rate_limiter": "5 of 8 requests may pass",
    "semaphore": "6 exports ran, and at most 3 at a time",
    "transfer": "ada has 70\nbob has 130",
    "web_sessions": "ada has {'tea': 2, 'milk': 1}\nand is logged out",
}
LONG_RUNNING = {"leader", "metered_service", "outbox"}


def start(cluster: Any, name: str, *arguments: str) -> subprocess.Popen[str]:
    """Start an example, unchanged."""
    command = [sys.executable, str(EXAMPLES / f"{name}.py"), *arguments]
    environment = {**os.environ, "KVNODE_URL": f"kvnode://{','.join(cluster.addresses)}"}
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


@contextmanager
def running(cluster: Any, name: str, *arguments: str) -> Iterator[tuple[subprocess.Popen[str], Callable[[str], None]]]:
    """Run an example until the block ends. Yields its process and a function that waits for a line of output."""
    with start(cluster, name, *arguments) as process:
        lines = process.stdout or iter(())

        def wait_for(text: str) -> None:
            assert any(text in line for line in lines), f"{name} ended without {text!r}"

        try:
            yield process, wait_for
        finally:
            process.kill()
            assert process.stderr.read() == ""


def load_example(name: str) -> SimpleNamespace:
    return SimpleNamespace(**runpy.run_path(str(EXAMPLES / f"{name}.py")))


@pytest.mark.parametrize("name", OUTPUTS)
@pytest.mark.slow
def test_a_recipe_prints_the_expected_output_on_two_runs(shared_cluster: Any, name: str) -> None:
    for _ in range(2):
        with start(shared_cluster, name) as program:
            output, errors = program.communicate(timeout=60)
        assert errors == ""
        assert (program.returncode, output.strip()) == (0, OUTPUTS[name])


def test_every_recipe_is_run_here() -> None:
    """The remaining examples are run in `tests/dapr`, and the one with a deliberate bug by the README."""
    dapr = {"actor_with_dapr", "workflow_with_dapr", "state_with_dapr_sdk", "stateful_service"}
    others = {path.stem for path in EXAMPLES.glob("*.py")} - {*OUTPUTS, *LONG_RUNNING, "double_charge"}
    assert others == {"state_with_requests", "state_with_httpx", *dapr}


@pytest.mark.slow
def test_another_process_leads_when_the_leader_is_killed(shared_cluster: Any) -> None:
    with (
        running(shared_cluster, "leader") as (_, follower),
        running(shared_cluster, "leader", "ada") as (ada, from_ada),
    ):
        from_ada("ada leads")
        follower("leader: ada")
        with running(shared_cluster, "leader", "bob") as (_, from_bob):
            ada.kill()
            from_bob("bob leads")
            follower("leader: bob")


@pytest.mark.slow
def test_a_worker_of_the_outbox_confirms_an_order(shared_cluster: Any) -> None:
    with running(shared_cluster, "outbox") as (_, from_worker):
        with start(shared_cluster, "outbox", "tea", "0") as program:
            assert program.communicate(timeout=60) == ("placed tea\n", "")
        from_worker("confirmed tea")


@pytest.mark.slow
async def test_transfers_preserve_the_total_when_a_node_is_killed(cluster: Any) -> None:
    recipe, names = load_example("transfer"), ["ada", "bob", "cy"]
    async with kvclient.connect(cluster.addresses) as kv:
        accounts = kv.store("accounts")
        await accounts.transact(dict.fromkeys(names, kvclient.Put(1000)))

        async def pay(sender: str, to: str, cents: int) -> None:
            for number in range(20):
                while True:
                    with suppress(kvclient.KvError):
                        await recipe.transfer(kv, f"{sender}/{number}", sender, to, cents)
                        break

        async def check_total() -> None:
            while True:
                with suppress(kvclient.KvError):
                    assert sum(item.value for item in (await accounts.snapshot(names)).values()) == 3000
                await asyncio.sleep(0.02)

        checking = asyncio.ensure_future(check_total())
        payments = [pay("ada", "bob", 3), pay("bob", "ada", 1), pay("cy", "ada", 10)]
        await asyncio.gather(*payments, asyncio.to_thread(cluster.control, "kill", "n2"))
        assert not checking.done()
        checking.cancel()
        assert [item.value for item in (await accounts.snapshot(names)).values()] == [1160, 1040, 800]
