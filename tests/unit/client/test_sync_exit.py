"""A program may exit without closing its sync clients."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.starts_process

OPEN_AT_EXIT = """
import atexit, ctypes, os, sys, time
atexit.register(lambda: (print(kv.count()), time.sleep(0.1)))  # runs after any handler that the client registers
{before}
import kvclient.sync
kvclient.net.pool.TICK_S = 1.0  # the loop must be idle while the interpreter is finalized
kv = kvclient.sync.connect(sys.argv[1])
kv.put("k", 1, consistency="strong")
{after}
# The C library runs this after the interpreter is gone. It keeps the process alive until the loop's next tick.
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.sleep, ctypes.c_void_p(1), None)
"""
CASES = {
    "plain": ("", ""),
    "gevent": ("from gevent import monkey; monkey.patch_all()", ""),
    "forked": ("", "if os.fork(): os._exit(os.waitstatus_to_exitcode(os.wait()[1]))"),
    "handlers cleared": ("", "atexit._clear(); print(kv.count()); kv.close()"),
}

AT_THE_END = """
import sys, kvclient.sync
class Last:
    def __init__(self): self.kv = kvclient.sync.connect(sys.argv[1])
    def __del__(self, print=print, NotConnected=kvclient.NotConnected):
        try: self.kv.get("k")
        except NotConnected as error: print(error)
        self.kv.close()
        print("closed")
last = Last()
"""


def run(program, served):
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, served.nodes[0].address]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[pytest.mark.extras] if case == "gevent" else []) for case in CASES]
)
def test_an_open_client_serves_every_exit_handler_and_does_not_crash_the_process(served, case):
    if case == "gevent":
        pytest.importorskip("gevent")
    before, after = CASES[case]
    ended = run(OPEN_AT_EXIT.format(before=before, after=after), served)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "1\n", "")


def test_closing_a_client_during_interpreter_shutdown_does_not_hang(served):
    ended = run(AT_THE_END, served)
    assert ended.stdout.splitlines() == [
        "the interpreter is shutting down and the client's thread has stopped: call it earlier",
        "closed",
    ], ended.stderr
