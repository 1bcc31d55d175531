"""`kvnode chaos` on real nodes. Most runs have one node, and a seed whose first fault comes early."""

import html
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import termios
from contextlib import suppress

import click
import pytest
from support.real_clusters import PROGRAM, ROOT, kvnode

from kvnode.tools.chaos import program_watchdog
from kvnode.tools.chaos.program import Program

pytestmark = [pytest.mark.slow, pytest.mark.long]
adopts_orphans = pytest.mark.skipif(sys.platform != "linux", reason="only Linux can let the watchdog adopt orphans")

QUICK = ("--nodes", "1", "--faults", "pause", "--seed", "31")
RACE = """
import os, time, kvclient.sync
print("to stdout")
assert not {"KVNODE_TOKEN", "KVNODE_ZONE"} & set(os.environ)
ada, bob = kvclient.sync.connect(timeout=30), kvclient.sync.connect(timeout=30)
ada.put("stock", 10)
while True:
    stock = ada.get("stock").value
    bob.incr("stock", 5)
    ada.put("stock", stock - 1)
    time.sleep(0.05)
"""


def chaos(directory, *arguments):
    done = kvnode("chaos", "--json", *arguments, cwd=directory)
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    assert report["exit_code"] == done.returncode
    return report


def stopped(*command):
    """Stop the command once it has printed something. Return its exit code, and whether its result is unknown."""
    ready, stdout = os.pipe()
    with open(ready, "rb") as output:
        program = Program(command, os.environ, -1, stdout)
        os.close(stdout)
        assert output.read(1)
        return program.stop(), program.is_result_unknown


def code_after_stop(*command):
    return stopped(*command)[0]


def test_an_endless_program_is_stopped_and_its_race_is_reported_with_its_line(tmp_path, monkeypatch):
    monkeypatch.setenv("KVNODE_TOKEN", "of another cluster")
    monkeypatch.setenv("KVNODE_ZONE", "east")
    (tmp_path / "shop.py").write_text(RACE)
    report = chaos(tmp_path, *QUICK, "--duration", "5", "--fail-on-anomalies", "--", sys.executable, "shop.py")
    assert (report["exit_code"], report["verdict"], report["program"]) == (8, "passed", [])
    assert re.findall(r"shop.py:(\d+)", report["lost_updates"][0]) == ["9", "8", "10"]
    assert report["faults"][0]["fault"] == "n1 paused"
    assert report["faults"][0]["longest_wait_s"] > 0
    assert (tmp_path / "kvnode-chaos.html").stat().st_mode & 0o777 == 0o600
    assert sorted(os.listdir(tmp_path)) == ["kvnode-chaos.html", "shop.py"]


def test_the_report_fits_a_terminal_and_its_page_has_the_command_with_the_drawn_seed(tmp_path, monkeypatch):
    monkeypatch.setenv("COLUMNS", "60")
    (tmp_path / "shop.py").write_text(RACE.replace("while True", "for _ in range(3)"))
    arguments = ["--nodes", "1", "--faults", "pause", "--", sys.executable, "shop.py", "<b> c"]
    screen, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (24, 60))
    command = [sys.executable, "-c", PROGRAM, "chaos", *arguments]
    with subprocess.Popen(command, cwd=tmp_path, stdout=terminal, stderr=terminal), open(screen) as output:
        os.close(terminal)
        lines = []
        with suppress(OSError):  # Linux ends a terminal's output with an error
            while line := output.readline():
                lines.append(click.unstyle(line).rstrip())
    assert "Lost updates:" in lines
    assert [line for line in lines if len(line) > 60] == []
    seed = re.search(r"--seed\s+(\d+)", " ".join(lines))[1]
    repeated = shlex.join(["kvnode", "chaos", "--seed", seed, *arguments])
    assert html.escape(repeated) in (tmp_path / "kvnode-chaos.html").read_text()


def test_the_built_in_workload_passes(tmp_path):
    report = chaos(tmp_path, "--seed", "31", "--duration", "5", "-w", "2", "-r", "2")
    assert (report["exit_code"], report["verdict"]) == (0, "passed")


def test_a_short_program_is_repeated_until_it_cannot_start(tmp_path):
    program = ("sh", "-c", "echo >>runs; [ $(wc -l <runs) -lt 3 ]")
    report = chaos(tmp_path, *QUICK, "--repeat", "--duration", "100", "--", *program)
    assert report["program"] == [{"exit_code": 0, "runs": 2}, {"exit_code": 1, "runs": 1}]


def test_a_repeated_program_outlasts_a_duration_in_which_it_can_neither_start_nor_meet_a_fault(tmp_path):
    # Without the sleep, a fast machine would make more calls of one key than a history can check.
    loop = "while True: kv.get('n'); time.sleep(0.01)"
    program = (sys.executable, "-c", f"import time, kvclient.sync as s; kv = s.connect(timeout=30)\n{loop}")
    report = chaos(tmp_path, *QUICK, "--repeat", "--duration", "0.001", "--", *program)
    assert (report["exit_code"], report["problem"]) == (0, None)


def test_a_program_that_is_stopped_before_it_has_started_gets_no_message_about_a_lock(capfd):
    Program(["true"], os.environ, -1, None).stop()
    assert capfd.readouterr().err == ""


def test_a_program_that_fails_before_any_signal_has_its_own_exit_code(tmp_path):
    program = "import kvclient.sync; kvclient.sync.connect(timeout=30).incr('n'); exit(130)"
    report = chaos(tmp_path, *QUICK, "--", sys.executable, "-c", program)
    assert (report["exit_code"], report["problem"]) == (6, "The program failed, with exit code 130.")


SERVICE = """
import signal, subprocess, sys, time, kvclient.sync
stops, worker = [], subprocess.Popen(["sleep", "600"])
signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
kv = kvclient.sync.connect(timeout=30)
kv.incr("n")
while not stops:
    time.sleep(0.01)
for _ in range(5):
    kv.incr("n")
sys.exit(3 if worker.poll() is None else 4)
"""
DAPR = """
import os, urllib.error, urllib.request
url = os.environ["DAPR_HTTP_ENDPOINT"] + "/v1.0/state/statestore"
assert os.environ["DAPR_GRPC_ENDPOINT"] == "http://127.0.0.1:" + os.environ["DAPR_GRPC_PORT"]
urllib.request.urlopen(os.environ["DAPR_HTTP_ENDPOINT"] + "/v1.0/shutdown", b"")
urllib.request.urlopen(url + "/stock")
statuses = set()
for number in range(6):
    body = b'[{"key": "order-%d", "value": 1}]' % number
    request = urllib.request.Request(url, body, {"content-type": "application/json"})
    try:
        statuses.add(urllib.request.urlopen(request).status)
    except urllib.error.HTTPError as error:
        statuses.add(error.code)
assert statuses == {204, 503, 504}, statuses
exit(3)
"""
CALLS = ("--nodes", "1", "--faults", "calls")


def test_a_service_gets_its_signal_after_the_faults_and_before_its_workers_and_its_exit_code_counts(tmp_path):
    done = kvnode("chaos", *CALLS, "--duration", "0.1", "--", sys.executable, "-c", SERVICE, cwd=tmp_path)
    assert done.returncode == 6
    assert "the program got SIGTERM at the end of --duration, and then failed, with exit code 3." in done.stderr
    assert "did not test the program's error handling" in done.stderr
    assert done.stdout.startswith("The program got SIGTERM")
    for report in (done.stdout, (tmp_path / "kvnode-chaos.html").read_text()):
        assert "Passed" not in report
        assert re.search(r"No error was injected into \S*incr\S* at \S+:6\. [^.]*--sweep", report)


@pytest.mark.parametrize(
    ("trap", "code"), [("-", None), ("exit 143", None), ("exit 130", None), ("exit 1", 1), ("exit 0", 0), ("exit 3", 3)]
)
def test_a_stopped_program_has_an_exit_code_only_if_it_chooses_one(trap, code):
    assert code_after_stop("sh", "-c", f"trap '{trap}' TERM; sleep 600 & echo; wait") == code


@adopts_orphans
@pytest.mark.parametrize(
    ("launcher", "trap", "code", "is_unknown"),
    [
        ('sh -c "$0"; true', "exit 3", 3, False),
        ('sh -c "$0"; true', "exit 0", 0, False),
        ('sh -c "$0"; true', "-", None, False),
        ("""sh -c 'sh -c "$0"; true' "$0"; true""", "exit 3", 3, False),
        ('(sleep 600 &); sh -c "$0"; true', "exit 3", 3, False),
        ('trap "exit 0" TERM; sh -c "$0" & wait', "exit 3", 0, False),
        ('sleep 600 & sh -c "$0"; true', "exit 3", None, True),
    ],
)
def test_the_only_child_of_a_killed_launcher_takes_its_place(launcher, trap, code, is_unknown, capfd):
    assert stopped("sh", "-c", launcher, f"trap '{trap}' TERM; sleep 600 & echo; wait") == (code, is_unknown)
    assert ("result is unknown" in capfd.readouterr().err) == is_unknown


# On SIGTERM, this launcher lets its child end, and then dies without collecting the child's exit code.
# The child's first line has the id of the service.
SLOW_LAUNCHER = """
import os, signal, subprocess, sys, time
stops = []
signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
child = subprocess.Popen(sys.argv[1:], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
service = int(child.stdout.readline())
print(flush=True)
while not stops:
    time.sleep(0.01)
{end_child}
os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
os._exit(128 + signal.SIGTERM)
"""
FORWARDING_LAUNCHER = (sys.executable, "-c", SLOW_LAUNCHER.format(end_child="os.kill(service, signal.SIGTERM)"))
# This watchdog waits for the script's step to end, between the script's death and its search for orphans.
SLOW_WATCHDOG = """
import os, runpy, signal
module = runpy.run_path({path!r})
terminate = module["ProgramWatchdog"]._terminate
def terminate_slowly(self, process):
    terminate(self, process)
    for step in module["_children"]():
        os.kill(step, signal.SIGUSR1)
        os.waitid(os.P_PID, step, os.WEXITED | os.WNOWAIT)
module["ProgramWatchdog"]._terminate = terminate_slowly
module["main"]()
"""


@adopts_orphans
@pytest.mark.parametrize("code", [0, 1])
@pytest.mark.parametrize("trap", ["-", "exit 3"])
def test_a_step_that_ends_by_itself_as_its_script_dies_gives_no_result(code, trap, capfd, monkeypatch, tmp_path):
    (tmp_path / "slow.py").write_text(SLOW_WATCHDOG.format(path=program_watchdog.__file__))
    monkeypatch.setattr(program_watchdog, "__file__", str(tmp_path / "slow.py"))
    step = f"trap '{trap}' TERM; trap 'exit {code}' USR1; echo; while :; do :; done"
    assert code_after_stop("sh", "-c", 'sh -c "$0"; true', step) is None
    # A child with a handler may be a service that has noticed its launcher's death, so its failure needs a notice.
    assert ("result is unknown" in capfd.readouterr().err) == (trap != "-" and code != 0)


@adopts_orphans
def test_a_step_that_ends_by_itself_while_its_script_cleans_up_gives_no_result(capfd):
    script = SLOW_LAUNCHER.format(end_child="child.stdin.close()")
    assert code_after_stop(sys.executable, "-c", script, "sh", "-c", "echo $$; read line; exit 1") is None
    assert capfd.readouterr().err == ""


@adopts_orphans
@pytest.mark.parametrize("shell", [(), ("sh", "-c", '"$0" "$@"; exit $?')], ids=["child", "grandchild"])
def test_the_response_to_a_signal_that_a_launcher_has_passed_on_counts(shell):
    service = "trap 'exit 3' TERM; echo $$; while :; do sleep 0.01; done"
    assert code_after_stop(*FORWARDING_LAUNCHER, *shell, "sh", "-c", service) == 3


@adopts_orphans
def test_a_client_needs_no_handler_to_respond_to_a_signal_that_its_launcher_has_passed_on(tmp_path):
    service = """if True:
        import os, signal
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        import kvclient.sync
        print(os.getpid(), flush=True)
        kvclient.sync.connect(timeout=30).get("k")
        signal.sigwait([signal.SIGTERM])
        os._exit(3)
    """
    report = chaos(tmp_path, *CALLS, "--duration=0.1", "--", *FORWARDING_LAUNCHER, sys.executable, "-c", service)
    assert report["program"] == [{"exit_code": 3, "runs": 1}]


@adopts_orphans
def test_a_child_that_waits_for_the_signal_without_a_handler_takes_the_place_of_its_launcher():
    service = """if True:
        import signal
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        print(flush=True)
        signal.sigwait([signal.SIGTERM])
        exit(3)
    """
    assert code_after_stop("sh", "-c", '"$0" -c "$1"; true', sys.executable, service) == 3


@adopts_orphans
def test_the_child_of_a_service_that_makes_calls_itself_does_not_take_its_place(tmp_path):
    service = """if True:
        import signal, subprocess, kvclient.sync
        child = subprocess.Popen(["sh", "-c", "trap 'exit 3' TERM; sleep 600 & echo; wait"], stdout=subprocess.PIPE)
        child.stdout.readline()
        kvclient.sync.connect().get("k")
        signal.pause()
    """
    assert chaos(tmp_path, *CALLS, "--duration=0.1", "--", sys.executable, "-c", service)["program"] == []


HTTP_CALL = "urllib.request.urlopen(os.environ['DAPR_HTTP_ENDPOINT'] + '/v1.0/state/statestore/k').close()"
GRPC_CALL = (
    "grpc.insecure_channel('127.0.0.1:' + os.environ['DAPR_GRPC_PORT'])"
    r".unary_unary('/dapr.proto.runtime.v1.Dapr/GetState')(b'\n\nstatestore\x12\x01k')"
)


@adopts_orphans
@pytest.mark.parametrize("call", [HTTP_CALL, GRPC_CALL], ids=["http", "grpc"])
def test_the_child_of_a_service_that_calls_the_gateway_does_not_take_its_place(call, tmp_path):
    service = f"""if True:
        import grpc, os, signal, subprocess, urllib.request
        child = subprocess.Popen(["sh", "-c", "trap 'exit 3' TERM; sleep 600 & echo; wait"], stdout=subprocess.PIPE)
        child.stdout.readline()
        {call}
        signal.pause()
    """
    assert chaos(tmp_path, *CALLS, "--duration=0.1", "--", sys.executable, "-c", service)["program"] == []


@adopts_orphans
def test_a_service_that_calls_the_gateway_takes_the_place_of_its_launcher(tmp_path):
    service = f"""if True:
        import os, signal, time, urllib.request
        signal.signal(signal.SIGTERM, lambda *_: os._exit(3))
        {HTTP_CALL}
        while True:
            time.sleep(0.01)
    """
    launcher = ("sh", "-c", '"$0" -c "$1"; true', sys.executable, service)
    assert chaos(tmp_path, *CALLS, "--duration=0.1", "--", *launcher)["program"] == [{"exit_code": 3, "runs": 1}]


def test_a_dapr_program_gets_the_gateways_errors_and_its_failure_names_the_last_faults(tmp_path):
    report = chaos(tmp_path, *CALLS, "--", sys.executable, "-c", DAPR)
    assert report["program"] == [{"exit_code": 3, "runs": 1}]
    assert "the reply to `put` at POST /v1.0/state (order*) was lost" in report["problem"]
    faults = {"delay": 1, "refusal": 1, "lost request": 1, "lost reply": 1}
    assert report["call_faults"][1:] == [{"line": "POST /v1.0/state (order*)", "call": "put", "faults": faults}]
    assert report["calls_without_errors"] == [{"line": "GET /v1.0/state (stock)", "call": "get", "called_from": None}]


def test_the_variables_of_another_sidecar_stay_with_a_warning(tmp_path, monkeypatch):
    monkeypatch.setenv("DAPR_HTTP_PORT", "1")
    done = kvnode("chaos", *CALLS, "--", "sh", "-c", "echo $DAPR_HTTP_PORT $DAPR_HTTP_ENDPOINT", cwd=tmp_path)
    assert done.stdout == "1\n"
    assert "calls to that sidecar are real" in done.stderr
    assert "to keep your own" not in done.stderr


def test_one_clause_says_how_to_keep_a_sidecar(tmp_path):
    done = kvnode("chaos", *CALLS, "--", "true", cwd=tmp_path)
    [line] = [line for line in done.stderr.splitlines() if "sidecar" in line]
    assert line == "kvnode: to keep your own Dapr sidecar, set DAPR_HTTP_PORT before this command"


def test_a_port_that_is_taken_is_refused(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        done = kvnode("chaos", "--http-port", str(taken.getsockname()[1]), "--", "true", cwd=tmp_path)
    assert done.returncode == 2
    assert "choose another --http-port" in done.stderr


def test_a_program_that_cannot_start_gets_only_that_message_and_leaves_the_earlier_page(tmp_path):
    (tmp_path / "kvnode-chaos.html").write_text("earlier")
    done = kvnode("chaos", *QUICK, "--", sys.executable, "missing.py", cwd=tmp_path)
    assert (done.returncode, done.stdout) == (6, "")
    *_, cause, message = done.stderr.splitlines()
    assert "can't open file" in cause
    assert "the program failed before its first call, with exit code 2" in message
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"kvnode-chaos.html": "earlier"}


@pytest.mark.patches
def test_a_program_that_ends_before_the_first_fault_proves_nothing(tmp_path):
    calm = f"import kvnode.local.chaos as chaos; chaos.CALM_S = 600, 600{PROGRAM}"
    program = (sys.executable, ROOT / "docs/examples/transfer.py")
    command = [sys.executable, "-c", calm, "chaos", "--json", "--nodes", "1", "--", *program]
    done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, timeout=120, check=False)
    assert (done.returncode, json.loads(done.stdout)["verdict"]) == (9, "passed")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_no_process_outlives_the_command(tmp_path, number):
    call = "import kvclient.sync; kvclient.sync.connect(timeout=30).incr('n')"
    program = ("sh", "-c", '"$0" -c "$1"; sleep 600 & echo $!; wait', sys.executable, call)
    command = [sys.executable, "-c", PROGRAM, "chaos", *QUICK, "--", *program]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True) as process:
        child = int(process.stdout.readline())
        process.send_signal(number)
        output = process.stdout.read()  # the pipe ends with the last process that has it
    assert ("kvnode kept the promise" in output) == (number == signal.SIGINT)
    with pytest.raises(ProcessLookupError):
        os.kill(child, 0)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--faults", "flood"), "choose from kill, pause, partition"),
        (("--allow-unchecked", "scans"), "choose from listings"),
        (("--duration", "0"), "more than 0 seconds"),
        (("--", "./missing"), "cannot run ./missing"),
        (("--report", "missing/page.html"), "cannot write missing/page.html"),
    ],
)
def test_wrong_options_are_refused(tmp_path, arguments, message):
    done = kvnode("chaos", *arguments, cwd=tmp_path)
    assert done.returncode == 2
    assert message in done.stderr
