"""The supervisor of `kvnode up`, tested with small stub processes that start, fail or ignore signals."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest
from support.real_clusters import kvnode

from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local import daemon, plan, statefile
from kvnode.local import supervisor as supervision
from kvnode.local.statefile import LocalError
from kvnode.local.supervisor import Supervisor

STUB_NODE = """
import signal, sys, time
name, mode = sys.argv[1], sys.argv[2]
if mode == "ignores-sigterm":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
if mode == "broken":
    sys.exit("kvnode: its data directory belongs to another cluster")
print("started with", *sys.argv[3:], file=sys.stderr, flush=True)
print(f"kvnode {name} serves on nowhere", flush=True)
while True:
    time.sleep(60)
"""


@pytest.fixture
def config(tmp_path: Path) -> Config:
    made = plan.on_free_ports(configuration.local(3, tmp_path / "data"))
    return replace(made, limits=replace(made.limits, drain_timeout_s=0.2))


class Running:
    def __init__(self, supervisor: Supervisor, messages: list[str]) -> None:
        self.supervisor = supervisor
        self.messages = messages
        self.directory = supervisor.directory
        self.code: int | None = None

    async def request(self, **request: Any) -> dict[str, Any]:
        return await asyncio.to_thread(statefile.send_request, self.directory, 20, **request)

    def node(self, name: str) -> statefile.NodeState:
        state = statefile.load(self.directory)
        assert state is not None
        return next(node for node in state.nodes if node.id == name)


@asynccontextmanager
async def supervised(config: Config, *options: str, with_gateway: bool = False, **modes: str) -> AsyncIterator[Running]:
    """Run a supervisor with stub nodes until the block ends. `n1="broken"` makes n1 exit immediately."""
    messages: list[str] = []

    def command(node_id: str, path: Path) -> list[str]:
        return [sys.executable, "-c", STUB_NODE, node_id, modes.get(node_id, "good")]

    running = Running(Supervisor(config, messages.append, command, options, with_gateway=with_gateway), messages)
    started = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        run = group.create_task(running.supervisor.run(lambda supervisor: started.set()))
        await started.wait()
        yield running
        running.supervisor.request_stop()
        running.code = await run


async def test_the_state_file_lists_serving_processes_and_a_stop_leaves_none(config: Config) -> None:
    async with supervised(config) as running:
        state = statefile.running(config.data_dir)
        assert [node.state for node in state.nodes] == ["serving"] * 3
        assert all(node.is_alive for node in state.nodes)
        assert [node.address for node in state.nodes] == [node.address for node in config.nodes]
    assert running.code == 0
    assert state.orphans() == ()
    assert not statefile.is_supervised(config.data_dir)


async def test_a_node_that_ignores_sigterm_is_killed_with_a_message(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervision, "STOP_GRACE_S", 0.1)
    async with supervised(config, n2="ignores-sigterm") as running:
        ignoring = running.node("n2")
    assert not ignoring.is_alive
    assert any("n2" in message and "was killed" in message for message in running.messages)


async def test_a_killed_node_is_reported_and_stays_down_until_it_is_restarted(config: Config) -> None:
    async with supervised(config) as running:
        before = running.node("n1")
        os.kill(before.pid, signal.SIGKILL)
        await running.supervisor.nodes["n1"].gone.wait()
        assert any(f"n1 (pid {before.pid}) was killed by SIGKILL" in message for message in running.messages)
        assert running.node("n1").state == "down"
        await running.request(do="restart", node="n1")
        assert running.node("n1").state == "serving"
        assert running.node("n1").pid != before.pid


async def test_a_node_that_fails_to_start_is_reported_with_its_log_tail(config: Config) -> None:
    async with supervised(config, n3="broken") as running:
        states = {node.id: node.state for node in statefile.running(config.data_dir).nodes}
        assert states == {"n1": "serving", "n2": "serving", "n3": "down"}
        assert "belongs to another cluster" in (await running.request(do="status"))["last_words"]["n3"]
        with pytest.raises(LocalError, match=r"n3 is not serving.*\n.*another cluster"):
            await running.request(do="restart", node="n3")


async def test_the_supervisor_exits_with_code_1_if_no_node_starts(config: Config) -> None:
    async with supervised(config, n1="broken", n2="broken", n3="broken") as running:
        pass
    assert running.code == 1


async def test_kill_pause_and_resume_affect_only_the_named_node(config: Config) -> None:
    async with supervised(config) as running:
        await running.request(do="pause", node="n1")
        async with asyncio.timeout(60):  # the kernel delivers SIGSTOP asynchronously
            while psutil.Process(running.node("n1").pid).status() != psutil.STATUS_STOPPED:
                await asyncio.sleep(0.01)
        assert running.node("n1").state == "paused"
        await running.request(do="resume", node="n1")
        assert running.node("n1").state == "serving"
        await running.request(do="kill", node="n2")
        assert [running.node(name).state for name in ("n1", "n2", "n3")] == ["serving", "down", "serving"]
        with pytest.raises(LocalError, match="n2 is not running"):
            await running.request(do="pause", node="n2")


async def test_a_paused_node_is_drained_like_any_other(config: Config) -> None:
    async with supervised(config) as running:
        await running.request(do="pause", node="n1")
    assert not any("killed" in message for message in running.messages)


async def test_an_unknown_node_or_request_is_rejected(config: Config) -> None:
    async with supervised(config) as running:
        with pytest.raises(LocalError, match='unknown node "n9"; the nodes are n1, n2, n3'):
            await running.request(do="kill", node="n9")
        with pytest.raises(LocalError, match="another version"):
            await running.request(do="dance")
        with pytest.raises(LocalError, match="malformed control request"):
            await running.request(node="n1")


async def test_the_gateway_can_be_killed_and_restarted_like_a_node(config: Config) -> None:
    async with supervised(config, with_gateway=True) as running:
        gateway = statefile.running(config.data_dir).gateway
        assert gateway is not None
        assert (gateway.id, gateway.state, gateway.address) == ("gateway", "serving", config.gateway.address)
        await running.request(do="kill", node="gateway")
        reply = await running.request(do="restart", node="gateway")
        assert reply["gateway"]["state"] == "serving"
        assert reply["gateway"]["pid"] != gateway.pid
    state = statefile.load(config.data_dir)
    assert state is not None
    assert state.orphans() == ()


async def test_a_gateway_that_fails_to_start_does_not_affect_the_nodes(config: Config) -> None:
    async with supervised(config, with_gateway=True, gateway="broken") as running:
        reply = await running.request(do="wait")
        assert reply["gateway"]["state"] == "down"
        assert "another cluster" in reply["last_words"]["gateway"]
        assert [node["state"] for node in reply["nodes"]] == ["serving"] * 3
    assert running.code == 0


@pytest.mark.slow
@pytest.mark.parametrize("key", ["http_port", "grpc_port"])
async def test_a_gateway_port_in_use_is_reported_and_nothing_is_started(config: Config, key: str) -> None:
    port = getattr(config.gateway, key)
    server = await asyncio.start_server(lambda reader, writer: None, "127.0.0.1", port)
    async with server:
        with pytest.raises(
            LocalError, match=rf"127.0.0.1:{port}: the port is in use; .* \[gateway\] {key} .* --no-gateway"
        ):
            await Supervisor(config, print, with_gateway=True).run(lambda supervisor: None)
        async with supervised(config):
            pass  # without a gateway the port is not needed


async def test_a_second_supervisor_on_one_data_directory_is_rejected(config: Config) -> None:
    async with supervised(config):
        with pytest.raises(LocalError, match=rf"already running in .* \(pid {os.getpid()}\)"):
            await Supervisor(config, print).run(lambda supervisor: None)


async def test_start_options_apply_only_to_the_first_start_of_each_node(config: Config) -> None:
    """R48: `restart` never accepts data loss implicitly."""
    async with supervised(config, "--accept-data-loss") as running:
        await running.request(do="restart", node="n1")
    starts = running.supervisor.nodes["n1"].log.read_text().splitlines()
    assert starts == ["started with --accept-data-loss", "started with"]


async def test_orphaned_nodes_block_up_and_are_stopped_by_down(config: Config) -> None:
    plan.prepare_directory(config.data_dir)
    orphan = await asyncio.create_subprocess_exec(sys.executable, "-c", STUB_NODE, "n1", "good")
    started = statefile.process_started(orphan.pid)
    assert started is not None
    node = statefile.NodeState("n1", "127.0.0.1:1", orphan.pid, started, "serving", "n1.log")
    statefile.save(config.data_dir, statefile.State(1, "gone", "c.toml", "none.sock", (node,)))
    with pytest.raises(LocalError, match=rf"of an earlier .*: n1 \(pid {orphan.pid}\)"):
        await Supervisor(config, print).run(lambda supervisor: None)
    waiting = asyncio.ensure_future(orphan.wait())
    assert await asyncio.to_thread(statefile.stop_orphans, (node,), 10) == []
    assert await waiting == -signal.SIGTERM


def test_a_reused_pid_is_not_mistaken_for_the_recorded_process() -> None:
    node = statefile.NodeState("n1", "127.0.0.1:1", os.getpid(), "another start", "serving", "n1.log")
    assert not node.is_alive
    statefile.stop_orphans((node,), 1)  # a mistake here would kill the test process


@pytest.mark.parametrize("is_tmpdir_long", [False, True])
async def test_a_data_directory_with_a_long_path_still_has_a_private_control_socket(
    tmp_path: Path, config: Config, monkeypatch: pytest.MonkeyPatch, is_tmpdir_long: bool
) -> None:
    deep = tmp_path / ("d" * 80) / ("e" * 80)
    temporary = tmp_path / ("t" * 120)
    temporary.mkdir()
    if is_tmpdir_long:
        monkeypatch.setattr("tempfile.tempdir", str(temporary))
    async with supervised(replace(config, data_dir=deep)) as running:
        state = statefile.running(deep)
        assert not state.socket.startswith(str(deep))
        assert (await running.request(do="status"))["nodes"][0]["id"] == "n1"
        socket = Path(state.socket)
        assert (socket.parent.stat().st_mode & 0o777, socket.stat().st_mode & 0o777) == (0o700, 0o600)
    assert not socket.parent.exists()
    assert not any(temporary.iterdir())


async def test_without_a_folder_for_the_control_socket_the_error_names_the_remedy(
    tmp_path: Path, config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    deep = tmp_path / ("d" * 120)
    deep.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(deep))
    monkeypatch.setattr(supervision, "SHORT_FOLDERS", (str(tmp_path / "missing"),))
    supervisor = Supervisor(replace(config, data_dir=deep / "data"), print)
    with pytest.raises(LocalError, match=r"path too long.*set TMPDIR to a writable folder with a short path"):
        await supervisor.run(print)


@pytest.mark.slow
def test_a_detached_start_uses_the_edited_cluster_file(tmp_path: Path) -> None:
    """It must not use the data directory's previous configuration, which may have been less restrictive."""
    config = plan.on_free_ports(configuration.local(1, tmp_path / "data"))
    for audit in ("access", "writes"):
        (tmp_path / "cluster.toml").write_text(config.to_toml().replace('"access"', f'"{audit}"'))
        assert kvnode("up", "--detach", "--no-gateway", cwd=tmp_path).returncode == 0
        assert kvnode("down", cwd=tmp_path).returncode == 0
        assert configuration.load(config.data_dir / "cluster.toml").security.audit == audit


@pytest.mark.slow
async def test_a_detached_cluster_survives_sighup(tmp_path: Path) -> None:
    with daemon.cluster(plan.on_free_ports(configuration.local(1, tmp_path))) as state:
        os.kill(state.pid, signal.SIGHUP)
        async with asyncio.timeout(60):
            while "SIGHUP ignored" not in (tmp_path / statefile.LOGS / daemon.LOG_NAME).read_text():
                assert statefile.is_supervised(tmp_path)
                await asyncio.sleep(0.01)
        assert [node.state for node in statefile.running(tmp_path).nodes] == ["serving"]
