"""End-to-end tests of the commands against real nodes: output, exit codes and errors."""

from __future__ import annotations

import json
import os
import pty
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from crc32c import crc32c

from kvnode import is_compiled
from kvnode.local import plan
from kvnode.util import logs

pytestmark = pytest.mark.slow

Run = Callable[..., subprocess.CompletedProcess[str]]


def error_line(done: subprocess.CompletedProcess[str], code: int) -> str:
    """Check the exit code and that stderr is one error line without a traceback. Return that line."""
    assert done.returncode == code, done
    assert "Traceback" not in done.stderr
    lines = done.stderr.strip().splitlines()
    assert len(lines) == 1
    assert lines[0].startswith("kvnode: ")
    return lines[0]


def fatal_message(done: subprocess.CompletedProcess[str], code: int) -> str:
    """Check the exit code of a logging process, and return the message of its final CRITICAL log line."""
    assert done.returncode == code, done
    assert "Traceback" not in done.stderr
    line = done.stderr.splitlines()[-1]
    assert " CRITICAL n" in line
    return logs.parse_message(line)


# -- single operations


@pytest.mark.parametrize(
    ("argument", "printed"),
    [
        ('{"b": 1.0, "a": [1, 2]}', '{"b": 1.0, "a": [1, 2]}\n'),  # JSON is stored verbatim
        ("17", "17\n"),
        ("null", "null\n"),
        ("false", "false\n"),
        ("hello", '"hello"\n'),
        ("NaN", '"NaN"\n'),  # not JSON, so text
        ('"17"', '"17"\n'),
    ],
)
@pytest.mark.parametrize("consistency", ["eventual", "strong"])
def test_a_value_is_json_if_it_parses_and_text_otherwise(
    shared_cluster: Any, argument: str, printed: str, consistency: str
) -> None:
    assert shared_cluster.kvnode("put", "value", argument, "--consistency", consistency).returncode == 0
    done = shared_cluster.kvnode("get", "value", "--consistency", "strong")
    assert (done.returncode, done.stdout, done.stderr) == (0, printed, "")


def test_bytes_from_stdin_round_trip(shared_cluster: Any) -> None:
    data = bytes(range(256))
    assert shared_cluster.kvnode("put", "bytes", "-", stdin=data).returncode == 0
    assert shared_cluster.kvnode("get", "bytes").stdout.encode("utf-8", "surrogateescape") == data
    assert json.loads(shared_cluster.kvnode("get", "bytes", "--json").stdout)["base64"].startswith("AAECAw")


def test_raw_prints_text_and_bytes_unchanged(shared_cluster: Any) -> None:
    for value, printed in (('"é\\n"', "é\n"), ("text", "text"), ("[1]", "[1]\n")):
        shared_cluster.kvnode("put", "raw", value, "--consistency", "strong")
        assert shared_cluster.kvnode("get", "raw", "--raw", "--consistency", "strong").stdout == printed
    shared_cluster.kvnode("put", "raw", "-", "--consistency", "strong", stdin=b"\x00\xff")
    done = shared_cluster.kvnode("get", "raw", "--raw", "--consistency", "strong")
    assert done.stdout.encode("utf-8", "surrogateescape") == b"\x00\xff"


def test_a_file_is_stored_as_bytes_unless_a_type_is_given(shared_cluster: Any, tmp_path: Path) -> None:
    file = tmp_path / "value.json"
    file.write_text('{"a": 1}')
    shared_cluster.kvnode("put", "file", "--file", str(file))
    assert "base64" in json.loads(shared_cluster.kvnode("get", "file", "--json").stdout)
    shared_cluster.kvnode("put", "file", "--file", str(file), "--as", "json")
    assert json.loads(shared_cluster.kvnode("get", "file", "--json").stdout)["value"] == {"a": 1}


def test_the_etag_that_put_prints_guards_the_next_write(shared_cluster: Any) -> None:
    first = shared_cluster.kvnode("put", "guarded", "1", "--consistency", "strong").stdout.strip()
    second = shared_cluster.kvnode("put", "guarded", "2", "--etag", first, "--json")
    assert second.returncode == 0
    etag = json.loads(second.stdout)["etag"]
    assert etag != first
    assert etag in error_line(shared_cluster.kvnode("put", "guarded", "3", "--etag", first), 3)
    assert shared_cluster.kvnode("get", "guarded").stdout == "2\n"


def test_put_labels_the_etag_only_on_a_terminal(shared_cluster: Any) -> None:
    def current_etag() -> str:
        return str(
            json.loads(shared_cluster.kvnode("get", "label", "--consistency", "strong", "--json").stdout)["etag"]
        )

    put = ("put", "label", "1", "--consistency", "strong")
    assert shared_cluster.kvnode(*put).stdout == f"{current_etag()}\n"
    command = [sys.executable, "-m", "kvnode", *put, "--data-dir", str(shared_cluster.directory)]
    controller, terminal = pty.openpty()
    with open(controller, "rb") as screen, open(terminal, "wb") as stdout:
        subprocess.run(command, stdout=stdout, timeout=120, check=True)
        assert screen.readline().decode() == f"ETag: {current_etag()}\r\n"
        subprocess.run([*command, "--json"], stdout=stdout, timeout=120, check=True)
        assert json.loads(screen.readline()) == {"key": "label", "etag": current_etag()}


def test_add_prints_the_sum_and_a_rejected_add_exits_with_code_3(shared_cluster: Any) -> None:
    """R72."""
    assert shared_cluster.kvnode("add", "stock", "3").stdout == "3\n"
    assert json.loads(shared_cluster.kvnode("add", "stock", "-2", "--least", "0", "--json").stdout)["value"] == 1
    assert "cannot add -2: the value is 1 and the minimum is 0" in error_line(
        shared_cluster.kvnode("add", "stock", "-2", "--least", "0"), 3
    )
    assert shared_cluster.kvnode("get", "stock", "--consistency", "strong").stdout == "1\n"


def test_lock_runs_a_command_under_the_lock_and_returns_its_exit_code(shared_cluster: Any, command: Run) -> None:
    """R81."""
    lock = ("lock", "nightly", "--data-dir", str(shared_cluster.directory), "--wait", "0")
    script = (
        f"echo $KVNODE_LOCK_TOKEN; {shlex.join((sys.executable, '-m', 'kvnode', *lock))} -- true; exit $((10 + $?))"
    )
    done = command(*lock, "--value", "me", "--", "sh", "-c", script)
    assert (done.returncode, done.stdout) == (14, "1\n")
    assert """the lock 'nightly' in store 'default' is held by "me" (fencing token 1)""" in done.stderr
    assert command(*lock, "--", "true").returncode == 0


def test_a_failed_condition_exits_with_code_3_and_changes_nothing(shared_cluster: Any) -> None:
    shared_cluster.kvnode("put", "there", "1", "--consistency", "strong")
    message = error_line(shared_cluster.kvnode("put", "there", "2", "--create"), 3)
    assert "'there' in store 'default' already exists" in message
    error_line(shared_cluster.kvnode("put", "there", "2", "--etag", "not an etag"), 3)
    error_line(shared_cluster.kvnode("delete", "there", "--etag", "not an etag"), 3)
    assert shared_cluster.kvnode("get", "there").stdout == "1\n"


def test_a_missing_key_exits_with_code_1(shared_cluster: Any) -> None:
    message = error_line(shared_cluster.kvnode("get", "absent"), 1)
    assert message == "kvnode: key \"absent\" not found in store 'default'"
    shared_cluster.kvnode("put", "gone", "1", "--consistency", "strong")
    assert shared_cluster.kvnode("delete", "gone", "--consistency", "strong").returncode == 0
    assert shared_cluster.kvnode("delete", "gone", "--consistency", "strong").returncode == 0
    error_line(shared_cluster.kvnode("get", "gone", "--consistency", "strong"), 1)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("get", ""), "1 to 1024 bytes"),
        (("get", "k" * 1025), "1 to 1024 bytes"),
        (("get", os.fsdecode(b"\xff\xfe")), "not valid Unicode"),
        (("get", "k", "-r", "4"), "between 1 and 3"),
        (("get", "k", "--timeout", "-1"), "timeout"),
        (
            ("get", "k", "--timeout", "100000"),
            "--timeout must be greater than 0 and at most 3600 seconds, not 100000.0",
        ),
        (("import", "-", "--timeout", "0"), "--timeout must be greater than 0 and at most 3600 seconds, not 0.0"),
        (("get", "k", "--address", "127.0.0.1:1"), "--address and --data-dir"),
        (("get", "k", "--raw", "--json"), "--raw or --json"),
        (("get", "k", "--consistency", "maybe"), "consistency"),
        (("get", "k", "--store", ""), "store"),
        (("put", "k", "v", "-w", "4"), "between 1 and 3"),
        (("put", "k", "v", "-w", "some"), "-w must be a number of replicas or 'any'"),
        (("put", "k", "v", "--ttl", "-1"), "ttl"),
        (("put", "k", "{", "--as", "json"), "not JSON"),
        (("put", "k"), "VALUE"),
        (("add", "k", "1.5"), "not a valid integer"),
        (("add", "k", "--lesat", "1"), "'--lesat'"),
        (("put", "k", "v", "--etag", "x", "--create"), "--create cannot be combined with an ETag"),
        (("frobnicate",), "frobnicate"),
        (("kill", "n9"), "n1, n2, n3"),
    ],
)
def test_invalid_arguments_are_rejected_with_a_one_line_error(
    shared_cluster: Any, arguments: tuple[str, ...], message: str
) -> None:
    assert message in error_line(shared_cluster.kvnode(*arguments), 1 if arguments[0] == "kill" else 2)


def test_a_value_above_the_size_limit_is_rejected(shared_cluster: Any) -> None:
    limit = shared_cluster.config.limits.value_bytes_max
    assert str(limit) in error_line(shared_cluster.kvnode("put", "large", "-", stdin=bytes(limit + 1)), 2)


# -- many keys


def test_scan_lists_a_prefix_in_order_up_to_its_limit(shared_cluster: Any) -> None:
    for number in (3, 1, 2, 10):
        shared_cluster.kvnode("put", f"scan/{number:02}", str(number), "-w", "3")
    shared_cluster.kvnode("put", "scam", "0", "-w", "3")
    assert shared_cluster.kvnode("scan", "scan/").stdout.split() == ["scan/01", "scan/02", "scan/03", "scan/10"]
    assert shared_cluster.kvnode("scan", "scan/", "--limit", "2").stdout.split() == ["scan/01", "scan/02"]
    between = shared_cluster.kvnode("scan", "scan/", "--after", "scan/01", "--before", "scan/10", "--reverse")
    assert between.stdout.split() == ["scan/03", "scan/02"]
    assert shared_cluster.kvnode("scan", "scan/", "--limit", "1", "--values").stdout == "scan/01\t1\n"
    lines = shared_cluster.kvnode("scan", "scan/", "--json").stdout.splitlines()
    assert [json.loads(line)["value"] for line in lines] == [1, 2, 3, 10]


def test_keys_are_listed_by_folder_and_by_pattern(shared_cluster: Any) -> None:
    for key in ("ls/a/1", "ls/b"):
        shared_cluster.kvnode("put", key, "1", "-w", "3")
    assert shared_cluster.kvnode("ls", "ls/").stdout == "ls/a/\nls/b\n"
    assert shared_cluster.kvnode("ls", "ls/", "--limit", "1", "--json").stdout == '{"key":"ls/a/","is_folder":true}\n'
    assert shared_cluster.kvnode("scan", "--match", "ls/*1").stdout == "ls/a/1\n"
    assert shared_cluster.kvnode("count", "--match", "ls/?").stdout == "1\n"
    assert "--match" in shared_cluster.kvnode("scan", "ls/*").stderr


def scan(cluster: Any, *through: str, stdout: Any = subprocess.PIPE) -> subprocess.CompletedProcess[str]:
    """Write a key and run `kvnode scan` with the given stdout, optionally wrapped in the command `through`."""
    cluster.kvnode("put", "seen", "1", "-w", "3")
    command = [*through, sys.executable, "-m", "kvnode", "scan", "--data-dir", str(cluster.directory)]
    return subprocess.run(command, stdout=stdout, stderr=subprocess.PIPE, text=True, check=False)


def test_a_broken_pipe_is_not_an_error(shared_cluster: Any) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as stdout:
        done = scan(shared_cluster, stdout=stdout)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full here")
def test_an_output_write_failure_is_a_one_line_error(shared_cluster: Any) -> None:
    with open("/dev/full", "wb") as full:
        assert error_line(scan(shared_cluster, stdout=full), 1) == "kvnode: No space left on device"


def test_a_closed_stdout_is_not_an_error(shared_cluster: Any) -> None:
    done = scan(shared_cluster, "sh", "-c", 'exec "$@" >&-', "sh")
    assert (done.returncode, done.stderr) == (0, "")


def test_explain_shows_every_replica(shared_cluster: Any) -> None:
    shared_cluster.kvnode("put", "explained", "1", "--consistency", "strong")
    done = shared_cluster.kvnode("explain", "explained")
    assert all(name in done.stdout for name in ("n1", "n2", "n3", "partition", "get (strong)"))
    stats = json.loads(shared_cluster.kvnode("explain", "explained", "--json").stdout)
    assert sorted(stats["preference"]) == ["n1", "n2", "n3"]
    assert {replica["node"] for replica in stats["replicas"]} == {"n1", "n2", "n3"}


def test_piped_output_is_plain(shared_cluster: Any) -> None:
    for arguments in (("status",), ("explain", "k"), ("scan",)):
        done = shared_cluster.kvnode(*arguments)
        assert "\x1b" not in done.stdout + done.stderr
        assert not set("╭│╰─") & set(done.stdout)


def test_transact_applies_all_lines_or_none(shared_cluster: Any, tmp_path: Path) -> None:
    lines = ['{"key":"tx/a","value":1}', "", '{"key":"tx/b","value":{"b": 1.0}}', '{"key":"tx/c","delete":true}']
    done = shared_cluster.kvnode("transact", stdin="\n".join(lines).encode())
    etags = dict(line.split("\t") for line in done.stdout.splitlines())
    assert (done.returncode, list(etags), etags["tx/c"]) == (0, ["tx/a", "tx/b", "tx/c"], "deleted")
    file = tmp_path / "lines"
    checked = {"key": "tx/a", "value": 2, "etag": etags["tx/a"]}
    file.write_text("\n".join(map(json.dumps, (checked, {"key": "tx/b", "check": True}))))
    assert "'tx/b' in store 'default' already exists" in error_line(shared_cluster.kvnode("transact", str(file)), 3)
    file.write_text('{"key":"tx/a","value":2}\n{"key":"tx/b","vlaue":2}')
    assert "line 2: a line must have" in error_line(shared_cluster.kvnode("transact", str(file)), 2)
    assert "the input has no operations" in error_line(shared_cluster.kvnode("transact", stdin=b"\n"), 2)
    shown = shared_cluster.kvnode("get", "--snapshot", "tx/b", "tx/a")
    assert (shown.returncode, shown.stdout) == (0, 'tx/b\t{"b": 1.0}\ntx/a\t1\n')


def test_a_snapshot_with_a_missing_key_exits_with_code_1(shared_cluster: Any) -> None:
    shared_cluster.kvnode("put", "there", "1", "--consistency", "strong")
    done = shared_cluster.kvnode("get", "--snapshot", "there", "nowhere", "--json")
    assert [json.loads(line)["key"] for line in done.stdout.splitlines()] == ["there"]
    assert 'key "nowhere" not found' in error_line(done, 1)
    for wrong in (["there", "nowhere"], ["--snapshot", "--raw", "there"]):
        assert "--snapshot" in error_line(shared_cluster.kvnode("get", *wrong), 2)


# -- selecting the cluster


def test_a_cluster_is_found_by_address_by_file_and_in_the_current_directory(
    shared_cluster: Any, command: Run, tmp_path: Path
) -> None:
    shared_cluster.kvnode("put", "found", "1", "-w", "3")
    config = shared_cluster.directory / "cluster.toml"
    assert command("get", "found", "--address", shared_cluster.addresses[1]).stdout == "1\n"
    assert command("get", "found", "--config", str(config)).stdout == "1\n"
    (tmp_path / "cluster.toml").write_text(config.read_text())
    assert command("get", "found", cwd=tmp_path).stdout == "1\n"
    (tmp_path / "empty").mkdir()
    assert "no cluster found" in error_line(command("get", "found", cwd=tmp_path / "empty"), 1)


def test_a_refused_connection_exits_with_code_4(command: Run) -> None:
    port = plan.free_ports(1)[0]
    assert f"connection refused by 127.0.0.1:{port}; start a local cluster" in error_line(
        command("get", "k", "--address", f"127.0.0.1:{port}"), 4
    )


def test_the_timeout_applies_to_an_unresponsive_port(command: Run) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        message = error_line(command("get", "k", "--address", address, "--timeout", "0.25"), 4)
    assert "within 0.25 seconds" in message


def test_an_unresolvable_host_is_reported_as_such(command: Run) -> None:
    assert "does not resolve" in error_line(command("get", "k", "--address", "nowhere.invalid:7401"), 4)
    done = command("status", "--address", "nowhere.invalid:7401")
    assert "does not resolve" in done.stdout
    assert "cannot connect to" not in done.stdout


def test_status_by_address_discovers_the_cluster_and_prints_an_address_once(shared_cluster: Any, command: Run) -> None:
    done = command("status", "--address", shared_cluster.addresses[0], "--json")
    stats = json.loads(done.stdout)
    assert stats["cluster"] == shared_cluster.config.cluster_name
    assert [node["compiled"] for node in stats["nodes"]] == [is_compiled()] * 3
    assert [node["state"] for node in stats["nodes"]] == ["serving"] * 3, (
        "one reachable node provides the addresses of the others"
    )
    dead = f"127.0.0.1:{plan.free_ports(1)[0]}"
    first = command("status", "--address", dead).stdout.splitlines()[0]
    assert first.count(dead) == 1


@pytest.mark.parametrize(
    ("arguments", "first"), [(("status", "--watch", "--wait", "60"), "all is well"), (("watch", "k", "--json"), "null")]
)
def test_a_watch_exits_cleanly_on_ctrl_c(shared_cluster: Any, arguments: tuple[str, ...], first: str) -> None:
    watch = shared_cluster.start(*arguments)
    assert watch.stdout.readline().startswith(first)
    watch.send_signal(signal.SIGINT)
    _, message = watch.communicate(timeout=60)
    assert (watch.returncode, message) == (0, "")


@pytest.fixture
def http_server() -> Iterator[str]:
    """The address of a server that uses a different protocol."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            while True:
                try:
                    link, _ = listener.accept()
                    with link:
                        link.recv(4096)
                        link.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                except OSError:
                    return

        threading.Thread(target=serve, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"
        listener.shutdown(socket.SHUT_RDWR)


def test_a_server_that_is_not_kvnode_is_reported_as_such(http_server: str, command: Run) -> None:
    assert http_server in error_line(command("put", "k", "v", "--address", http_server), 4)
    done = command("status", "--address", http_server, "--json")
    (stats,) = json.loads(done.stdout)["nodes"]
    assert (done.returncode, stats["state"]) == (1, "unreachable")
    assert "not a kvnode" in stats["error"]


def test_a_cluster_with_a_different_name_is_rejected(shared_cluster: Any, command: Run, tmp_path: Path) -> None:
    other = tmp_path / "cluster.toml"
    text = (shared_cluster.directory / "cluster.toml").read_text()
    other.write_text(text.replace('name = "local"', 'name = "other"').replace(str(shared_cluster.directory), "nowhere"))
    done = command("status", "--config", str(other), "--json")
    nodes = json.loads(done.stdout)["nodes"]
    assert all("this is cluster 'local', not 'other'" in node["error"] for node in nodes)
    assert {node["state"] for node in nodes} == {"other cluster"}


# -- killed, paused and restarted nodes


def test_status_distinguishes_serving_paused_and_dead_nodes(cluster: Any) -> None:
    assert cluster.kvnode("status").returncode == 0
    cluster.kvnode("kill", "n1")
    cluster.kvnode("pause", "n2")
    done = cluster.kvnode("status", "--json")
    assert done.returncode == 1
    stats = json.loads(done.stdout)
    assert stats["nodes"][2]["ops"] == {}  # no requests yet
    assert stats["nodes"][2]["keys"] in (0, None)  # None while the node is still counting
    assert stats["problems"][0].startswith("no quorum for 256 of 256 partitions")
    assert [node["state"] for node in stats["nodes"]] == ["down", "paused", "serving"]
    assert [bool(node["pid"]) for node in stats["nodes"]] == [False, True, True]
    assert {"epoch", "keys", "bytes", "clock_offset_ms", "hints", "repairs", "ops_per_s", "latency_ms"} <= set(
        stats["nodes"][2]
    )
    assert cluster.kvnode("resume", "n2").returncode == 0
    assert cluster.kvnode("restart", "n1").returncode == 0
    assert cluster.kvnode("status").returncode == 0


def test_a_write_without_a_majority_exits_with_code_4(cluster: Any) -> None:
    cluster.kvnode("kill", "n2")
    cluster.kvnode("kill", "n3")
    error_line(cluster.kvnode("put", "k", "1", "--consistency", "strong"), 4)
    assert "w = 1" in error_line(cluster.kvnode("put", "k", "1"), 4)
    assert cluster.kvnode("put", "k", "1", "-w", "1").returncode == 0
    assert cluster.kvnode("get", "k", "--consistency", "eventual").stdout == "1\n"
    done = cluster.kvnode("export")  # R65: without a quorum the export cannot be known to be complete
    assert done.returncode == 4
    assert "a complete scan" in done.stderr


def test_an_unacknowledged_strong_write_exits_with_code_5(new_cluster: Any) -> None:
    """n1 is the key's primary and has a cached promise, so it sends the Accept while the connections are open."""
    with new_cluster("silent", heartbeat_s=20.0, link_silence_s=60.0) as cluster:
        keys = (f"k{number}" for number in range(99))
        explained = ((key, cluster.kvnode("explain", key, "--json").stdout) for key in keys)
        key = next(key for key, text in explained if json.loads(text)["preference"][0] == "n1")
        assert cluster.kvnode("put", key, "0", "--consistency", "strong").returncode == 0
        cluster.control("pause", "n2")
        cluster.control("pause", "n3")
        done = cluster.kvnode("put", key, "1", "--consistency", "strong", "--timeout", "1")
        assert "may or may not" in error_line(done, 5)


def test_killed_nodes_cannot_be_killed_again_and_restart_with_their_data(cluster: Any) -> None:
    """R65: all nodes are killed right after a write."""
    names = ("n1", "n2", "n3")
    before = [cluster.node(name).pid for name in names]
    assert cluster.kvnode("put", "k", "1", "--consistency", "strong").returncode == 0
    for name in names:
        assert cluster.kvnode("kill", name).returncode == 0
    assert "is not running" in error_line(cluster.kvnode("kill", "n1"), 1)
    for name in names:
        assert cluster.kvnode("restart", name).returncode == 0
    assert all(cluster.node(name).pid not in (0, *before) for name in names)
    assert cluster.kvnode("get", "k").stdout == "1\n"
    assert cluster.kvnode("export").stdout.count("\n") == 1


# -- up, down and node


def two_adjacent_ports() -> int:
    """Reserve a free port and the next one, which `up --nodes 2` gives to its second node. Return the first."""
    while True:
        (port,) = plan.free_ports(1)
        try:
            plan._claims[port + 1] = plan._claim("127.0.0.1", port + 1)
        except OSError:
            continue
        return port


def small_config(directory: Path) -> Path:
    """Write a configuration with one node on a free port, and return its path."""
    path = directory / "cluster.toml"
    port = two_adjacent_ports()
    path.write_text(
        f'[cluster]\nname = "small"\ndata_dir = "data"\n[[nodes]]\nid = "n1"\nhost = "127.0.0.1"\nport = {port}\n'
        "[stores.default]\nreplicas = 1\n"
    )
    return path


def start(*arguments: str) -> Any:
    """Start a long-running command."""
    command = [sys.executable, "-m", "kvnode", *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def test_up_prints_its_nodes_and_drains_them_on_sigterm(tmp_path: Path) -> None:
    up = start("up", "--no-gateway", "--config", str(small_config(tmp_path)))
    assert up.stdout.readline().split() == ["node", "state", "address", "pid"]
    assert up.stdout.readline().split()[:2] == ["n1", "serving"]
    up.send_signal(signal.SIGTERM)
    out, error = up.communicate(timeout=60)
    assert up.returncode == 0
    assert "WARNING" not in error
    assert out.endswith("stopped\n")


def test_up_detaches_and_down_stops_it(tmp_path: Path, command: Run) -> None:
    config = str(small_config(tmp_path))
    assert command("up", "--no-gateway", "--config", config, "--detach").returncode == 0
    try:
        assert "already running in" in error_line(command("up", "--no-gateway", "--config", config, "--detach"), 1)
        assert "already running in" in error_line(command("up", "--no-gateway", "--config", config), 1)
    finally:
        assert command("down", "--config", config).returncode == 0
    assert "no cluster is running" in error_line(command("down", "--config", config), 1)


@pytest.mark.parametrize("detach", [(), ("--detach",)])
def test_up_reports_a_port_in_use(tmp_path: Path, command: Run, detach: tuple[str, ...]) -> None:
    config = small_config(tmp_path)
    port = int(config.read_text().partition("port = ")[2].split()[0])
    with socket.create_server(("127.0.0.1", port)):
        done = command("up", "--no-gateway", "--config", str(config), *detach)
    assert f"port in use: 127.0.0.1:{port} of node n1" in error_line(done, 1)
    assert not (tmp_path / "data").exists()


def test_node_and_up_exit_with_the_same_code_for_a_port_in_use(tmp_path: Path, command: Run) -> None:
    config = small_config(tmp_path)
    port = int(config.read_text().partition("port = ")[2].split()[0])
    with socket.create_server(("127.0.0.1", port)):
        assert f"cannot listen on 127.0.0.1:{port}" in fatal_message(command("node", "n1", "--config", str(config)), 1)


def power_cut(identity: Path) -> None:
    """Make a data directory look as if the machine had rebooted while the node was running."""
    stats = json.loads(identity.read_text())
    del stats["crc32c"]
    stats.update(boot_id="another boot", clean=False)
    stats["crc32c"] = crc32c(json.dumps(stats, sort_keys=True).encode())
    identity.write_text(json.dumps(stats))


def test_possible_data_loss_blocks_startup_until_accepted_and_is_then_logged(tmp_path: Path, command: Run) -> None:
    """R48: `up` passes the flag on for one start only, and the node logs what may be lost."""
    path = small_config(tmp_path)
    path.write_text(path.read_text() + 'durability = "os"\n')
    config, identity = str(path), tmp_path / "data" / "n1" / "identity.json"
    log = tmp_path / "data" / "logs" / "n1.log"
    result = "that this node acknowledged may be lost"
    assert command("up", "--no-gateway", "--config", config, "--detach").returncode == 0
    assert command("down", "--config", config).returncode == 0
    power_cut(identity)
    assert "start with --accept-data-loss" in fatal_message(command("node", "n1", "--config", config), 1)
    assert "--accept-data-loss" in command("up", "--no-gateway", "--config", config, "--detach").stderr
    try:
        done = command("up", "--no-gateway", "--config", config, "--detach", "--accept-data-loss")
        assert done.returncode == 0, done.stderr
        assert str(log.parent) in done.stderr
        assert result in log.read_text()
        power_cut(identity)
        command("kill", "n1", "--config", config)
        assert "--accept-data-loss" in command("restart", "n1", "--config", config).stderr
    finally:
        command("down", "--config", config)
    running = start("node", "n1", "--config", config, "--accept-data-loss")
    assert "serves on" in running.stdout.readline()
    running.send_signal(signal.SIGTERM)
    assert result in running.communicate(timeout=60)[1]
    assert running.returncode == 0


def test_a_partly_started_cluster_prints_how_to_stop_it(tmp_path: Path, command: Run) -> None:
    config = str(small_config(tmp_path))
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "n2").write_text("not a directory")
    done = command("up", "--no-gateway", "--config", config, "--nodes", "2", "--detach")
    try:
        assert done.returncode == 1
        first = done.stderr.splitlines()[0]
        assert first.startswith("kvnode: n2 is not serving: ")
        assert str(tmp_path / "data" / "n2") in first
        assert "\\n" not in done.stderr
        assert f"stop it with `kvnode down --data-dir {tmp_path / 'data'}`" in done.stdout
    finally:
        command("down", "--config", config)


def test_an_unwritable_data_directory_is_reported(tmp_path: Path, command: Run) -> None:
    (tmp_path / "file").write_text("not a directory")
    config = str(small_config(tmp_path))
    directory = tmp_path / "file" / "data"
    done = command("up", "--no-gateway", "--config", config, "--data-dir", str(directory))
    assert str(directory) in error_line(done, 1)


def test_up_with_more_nodes_than_the_file_adds_them(tmp_path: Path, command: Run) -> None:
    config = str(small_config(tmp_path))
    try:
        assert command("up", "--no-gateway", "--config", config, "--nodes", "2", "--detach").returncode == 0
        stats = json.loads(command("status", "--config", config, "--json").stdout)
        assert [node["state"] for node in stats["nodes"]] == ["serving"] * 2
    finally:
        command("down", "--config", config)
    done = command("up", "--no-gateway", "--config", config, "--nodes", "1", "--detach")
    assert "has 2 nodes, not 1: start it without --nodes, then resize it with `kvnode join NODE" in error_line(done, 1)


def test_an_invalid_configuration_is_rejected_with_a_suggestion(tmp_path: Path, command: Run) -> None:
    config = small_config(tmp_path)
    config.write_text(config.read_text().replace("replicas", "replcas"))
    for name in ("up", "status", "down"):
        assert 'did you mean "replicas"?' in error_line(command(name, "--config", str(config)), 2)
    assert 'did you mean "replicas"?' in fatal_message(command("node", "n1", "--config", str(config)), 2)


def test_a_node_that_is_not_in_the_cluster_file_is_rejected(tmp_path: Path, command: Run) -> None:
    assert "n1" in fatal_message(command("node", "n7", "--config", str(small_config(tmp_path))), 2)


_LOADING_COMMANDS = "kvnode.tools.cli.app as app; list(app.cli.commands.values())"


@pytest.mark.parametrize(
    ("loaded", "needless"),
    [
        (f"{_LOADING_COMMANDS}; import kvnode.server.process.process", "rich"),
        (_LOADING_COMMANDS, "crc32c"),
        ("kvnode.tools.cli.app as app; app.cli.commands['get']", "kvnode.tools.cli.chaos"),
    ],
)
def test_a_process_does_not_import_modules_that_only_other_commands_need(loaded: str, needless: str) -> None:
    code = f"import sys, {loaded}; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert needless not in done.stdout.split()
