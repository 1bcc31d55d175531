"""A program may exit without closing its sync clients or its event loop."""

import asyncio
import subprocess
import sys

import pytest

import kvclient.sync
from kvclient.shutdown import process_exit
from kvclient.wire import client_messages as m

pytestmark = pytest.mark.starts_process

CONNECT = """
import kvclient.sync
kvclient.net.routing.pool.TICK_S = 1.0  # the loop must be idle while the interpreter is finalized
kv = kvclient.sync.connect(sys.argv[1])
kv.put("k", 1, consistency="strong")
"""
PROGRAM = """
import atexit, ctypes, os, sys, time
def use(): print(kv.count()); time.sleep(0.1)
{}
# The C library runs this after the interpreter is gone. It keeps the process alive until the loop's next tick.
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.sleep, ctypes.c_void_p(1), None)
"""
FORK = """
if os.fork(): os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
kv.get("k")
kvclient.shutdown.process_exit.PARK_S = 90  # the exit must not wait for the parent's loop
"""
DESTRUCTOR = """
class Buffer:
    def flush(self): pass
    def __del__(self): use()
atexit.register(Buffer().flush)
"""
CELERY_WATCHES = """
import uvloop
uvloop.install()
from kvclient.integrations import _watches
loop = _watches._start_loop()
loop.call_soon_threadsafe(loop.call_later, 1, print)
"""
CASES = {
    "handler": "atexit.register(use)" + CONNECT,  # it runs after any handler that the client registers
    "gevent": "from gevent import monkey; monkey.patch_all(); atexit.register(use)" + CONNECT,
    "fork": "atexit.register(use)" + CONNECT + FORK,
    "destructor": CONNECT + DESTRUCTOR,
    "celery": CONNECT + CELERY_WATCHES + "use()",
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
AFTER_MAIN = """
import asyncio, sys, threading
def work():
    threading.main_thread().join()
    import kvclient.sync
    from kvclient.integrations import _common
    address = sys.argv[1].replace("127.0.0.1", "localhost")
    for _ in range(2):
        with kvclient.sync.connect(address, timeout=30) as kv:
            print(kv.incr("n").value)
    async def main():
        print((await kvclient.connect(address, lazy=True, timeout=30).incr("n")).value)
        kv = _common.connect(f"kvnode://{address}?timeout=30")
        print((await _common.to_thread(kv, kv.incr, "n")).value)
    asyncio.run(main())
threading.Thread(target=work).start()
"""
UNAWAITED_WRITE = """
import asyncio, sys, threading
from kvclient.integrations import _common
kv, started = _common.connect(f"kvnode://{sys.argv[1]}?timeout=30"), threading.Event()
def write():
    started.set()
    threading.main_thread().join()
    print([kv.incr("n").value for _ in range(100)][-1])
async def main():
    task = asyncio.create_task(_common.to_thread(kv, write))
    await asyncio.sleep(0)
    started.wait()
asyncio.run(main())
"""
OPEN_LOOP = """
import asyncio, atexit, sys, threading, uvloop
atexit.register(lambda: print(loop.run_until_complete(kv.exists("lock"))))  # it runs after the client's handler
import kvclient
async def acquire():
    global kv, lock
    kv = await kvclient.connect(sys.argv[1], consistency="strong", timeout=30)
    await (lock := kv.lock("lock", ttl=600)).acquire()
async def abandoned():
    try: await asyncio.Event().wait()
    except asyncio.CancelledError: print("resumed")
"""
ACQUIRE = "loop = asyncio.new_event_loop(); loop.run_until_complete(acquire())\n"
INTERRUPTED_EXIT = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)
kvclient.shutdown.process_exit._finish_all = lambda: signal.raise_signal(signal.SIGINT)
"""
IN_THREAD = f"thread = threading.Thread(target=exec, args=({ACQUIRE!r}, globals())); thread.start(); thread.join()"


WATCHDOG = """
import asyncio, os, sys, uvloop, kvclient
class Owner:
    def __del__(self):
        self.timer.cancel()
        {last_use}
        self.loop.close()
owner = Owner()
owner.loop, owner.kv = {module}.new_event_loop(), kvclient.connect(sys.argv[1], lazy=True, timeout=30)
owner.loop.run_until_complete(owner.kv.put("k", 1))
owner.timer = owner.loop.call_later(0, os._exit, 3)
sys.last_value = owner  # the interpreter drops this first, after the exit handlers
del owner
"""
REGISTERED_CLOSE = """
import asyncio, atexit, os, sys, uvloop, kvclient
loop = {module}.new_event_loop()
atexit.register(loop.close)
kv = kvclient.connect(sys.argv[1].replace("127.0.0.1", "localhost"), lazy=True, timeout=30)
loop.run_until_complete((lock := kv.lock("lock", ttl=600)).acquire())
loop.call_soon(os._exit, 3)
"""
HOLDER = """
import atexit, os, sys, threading
atexit.register(lambda: at_exit())  # it runs after the client's handler
at_exit = lambda: None
import kvclient.sync
kvclient.shutdown.process_exit.LEAVE_S = 90  # a busy machine must not end the wait
kv = kvclient.sync.connect(sys.argv[1], consistency="strong", timeout=30)
lock = kv.lock("lock", ttl=600)
"""
HOLDS_TO_THE_END = """
lock.acquire()
(alive := kv.keep_alive("alive", 1, ttl=600)).__enter__()
at_exit = lambda: print(kv.exists("lock"))
threading.Thread(target=lambda: (threading.main_thread().join(), at_exit())).start()

inside = threading.Event()
def daemon():
    with kv.lock("daemon", ttl=600):
        inside.set()
        threading.Event().wait()
threading.Thread(target=daemon, daemon=True).start()
inside.wait()

closed = kvclient.sync.connect(sys.argv[1], timeout=30)
(of_closed := closed.lock("closed", ttl=600)).acquire()
closed.close()
def rows():
    with kv.lock("generator", ttl=600):
        yield
next(suspended := rows())
class Last:
    def __del__(self, lock=lock): lock.release()
last = Last()
"""
HOLDER_FORKS = """
with lock:
    if child := os.fork():
        print(os.waitpid(child, 0)[1], kv.exists("lock"))
    else:
        sys.exit()
"""
WAITS = """
import signal, time
from kvclient.wire.lock_keys import queue_key
other = kvclient.sync.connect(sys.argv[1], consistency="strong", timeout=30)
lease = other.lock("lock", ttl=600).acquire()
def until_queued():
    while not other.exists(queue_key("lock")):
        time.sleep(0.01)
"""
WAITERS = {
    "daemon thread": "threading.Thread(target=lock.acquire, daemon=True).start(); until_queued()",
    "interrupted": """
signal.signal(signal.SIGUSR1, lambda *_: sys.exit())
main = threading.get_ident()
threading.Thread(target=lambda: (until_queued(), signal.pthread_kill(main, signal.SIGUSR1))).start()
try: lock.acquire()
finally: os._exit(0)  # as a worker of multiprocessing does
""",
}
GREENLET_AT_THE_END = """
import gevent
kv.put(kvclient.wire.lock_keys.queue_key("lock"), [[1, "0123456789abcdef"]])  # a waiter that has died
lock.acquire()
at_exit = lambda: gevent.spawn(os._exit, 3)
"""
HOLDS_AFTER_WAITING = """
kv.put(kvclient.wire.lock_keys.queue_key("lock"), [[1, "0123456789abcdef"]])  # a waiter that has died
lock.acquire()
"""
HOLDS_WITHOUT_A_CLUSTER = """
kvclient.shutdown.process_exit.LEAVE_S = 0.1
import time
from kvclient.shutdown import process_exit
def park_late(park=process_exit._park_all):  # a slow machine needs more than LEAVE_S to send the request
    while not os.path.exists({arrived!r}):
        time.sleep(0.01)
    park()
process_exit._park_all = park_late
lock = kv.store("default", timeout=60).lock("lock", ttl=600)
"""
HOLDS_UNTIL_INPUT = f"""
lock = kv.store("default", timeout=60).lock("lock", ttl=600)
{HOLDS_AFTER_WAITING}
print(flush=True)
sys.stdin.read()
"""


def keys(served):
    """Return the keys that strong writes have named and that still exist. A scan would hide those of a lock's queue."""
    named = {request.name.partition(b"\0")[2].decode() for request in served.requests(m.Mutate)} - {"lock-tokens"}
    with kvclient.sync.connect(served.nodes[0].address, consistency="strong", timeout=30) as kv:
        return sorted(filter(kv.exists, named))


def run(program, served, *options):
    command = [sys.executable, *options, "-W", "ignore::DeprecationWarning", "-c", program, served.nodes[0].address]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def exit_without(nodes, served):
    """Stop `nodes` while a program holds a lock, and then let it exit. Return its exit code and its stderr."""
    command = [sys.executable, "-c", HOLDER + HOLDS_UNTIL_INPUT, served.nodes[0].address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as holder:
        try:
            holder.stdout.readline()
            for node in nodes:
                asyncio.run_coroutine_threadsafe(node.stop(), served.loop).result()
            _, errors = holder.communicate(timeout=30)  # less than the timeout of a request
        finally:
            holder.kill()
    return holder.returncode, errors


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[pytest.mark.extras] if case == "gevent" else []) for case in CASES]
)
def test_an_open_client_works_until_the_exit_and_does_not_crash_the_process(served, case):
    if case == "gevent":
        pytest.importorskip("gevent")
    ended = run(PROGRAM.format(CASES[case]), served)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "1\n", "")


@pytest.mark.slow
def test_a_client_keeps_working_after_the_program_has_run_its_exit_handlers(served):
    ended = run(f"import atexit, sys{CONNECT}atexit._run_exitfuncs(); print(kv.count()); kv.close()", served)
    assert ended.stdout == "1\n", ended.stderr


@pytest.mark.slow
def test_an_exit_handler_can_start_a_client(served):
    ended = run(f"import atexit, sys, threading; atexit.register(exec, {CONNECT!r}, globals())", served)
    assert ended.stderr == ""


@pytest.mark.slow
def test_a_thread_can_import_and_use_the_client_after_the_main_thread_has_returned(served):
    ended = run(AFTER_MAIN, served)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "1\n2\n3\n4\n", "")


@pytest.mark.slow
def test_the_exit_waits_for_a_backends_async_call_that_has_started(served):
    ended = run(UNAWAITED_WRITE, served)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "100\n", "")


@pytest.mark.slow
@pytest.mark.parametrize("module", ["asyncio", "uvloop"])
def test_a_loop_that_is_never_closed_works_in_the_exit_handlers_and_releases_nothing(served, module):
    """R228."""
    ended = run(OPEN_LOOP + ACQUIRE.replace("asyncio", module), served)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "True\n", "")
    with kvclient.sync.connect(served.nodes[0].address, consistency="strong", timeout=30) as kv:
        assert kv.exists("lock")


@pytest.mark.slow
@pytest.mark.parametrize("code", [ACQUIRE + "task = loop.create_task(abandoned())", IN_THREAD], ids=["task", "thread"])
def test_the_exit_does_not_run_a_loop_that_may_still_be_in_use(served, code):
    """R228."""
    ended = run(OPEN_LOOP + code, served)
    assert (ended.returncode, ended.stdout) == (0, "True\n"), ended.stderr
    with kvclient.sync.connect(served.nodes[0].address, consistency="strong", timeout=30) as kv:
        assert kv.exists("lock")


@pytest.mark.slow
def test_an_interrupt_of_the_exits_wait_does_not_crash_the_process(served):
    ended = run(PROGRAM.format(CONNECT + INTERRUPTED_EXIT), served)
    assert "KeyboardInterrupt" in ended.stderr
    assert ended.returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("module", ["asyncio", "uvloop"])
@pytest.mark.parametrize("last_use", ["", "self.loop.run_until_complete(self.kv.close())"], ids=["closed", "run"])
def test_the_exit_leaves_a_loop_without_locks_to_its_owner(served, module, last_use):
    """R228."""
    ended = run(WATCHDOG.format(module=module, last_use=last_use), served, "-W", "always::ResourceWarning")
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize("module", ["asyncio", "uvloop"])
def test_the_exit_quietly_leaves_the_lock_of_a_loop_whose_close_was_registered_early(served, module):
    """R228."""
    ended = run(REGISTERED_CLOSE.format(module=module), served)
    assert (ended.returncode, ended.stderr) == (0, "")
    with kvclient.sync.connect(served.nodes[0].address, consistency="strong", timeout=30) as kv:
        assert kv.exists("lock")


@pytest.mark.slow
def test_the_exit_is_quiet_and_releases_nothing(served):
    """R228."""
    ended = run(HOLDER + HOLDS_TO_THE_END, served)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "True\nTrue\n", "")
    assert keys(served) == ["alive", "daemon", "generator", "lock"]


@pytest.mark.slow
def test_a_forked_child_that_exits_inside_its_parents_block_releases_nothing(served):
    """R228."""
    ended = run(HOLDER + HOLDER_FORKS, served)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "0 True\n", "")
    assert keys(served) == []


@pytest.mark.slow
@pytest.mark.parametrize("waiter", WAITERS)
def test_a_process_that_ends_while_it_waits_leaves_the_queue(served, waiter):
    """R228."""
    # The scripted cluster would break the connection of a watch that has nothing to report.
    served.everywhere(lambda message: "hold" if type(message) in (m.Watch, m.CancelWatch) else None)
    ended = run(HOLDER + WAITS + WAITERS[waiter], served)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert keys(served) == ["lock"]


@pytest.mark.extras
def test_the_wait_at_the_exit_lets_no_greenlet_run(served):
    """R228."""
    pytest.importorskip("gevent")
    ended = run("from gevent import monkey; monkey.patch_all()" + HOLDER + GREENLET_AT_THE_END, served)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert keys(served) == ["lock"]


@pytest.mark.slow
def test_the_exit_leaves_the_queue_of_a_lock(served):
    """R228."""
    ended = run(HOLDER + HOLDS_AFTER_WAITING, served)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert keys(served) == ["lock"]


@pytest.mark.slow
def test_the_exit_gives_up_if_the_cluster_does_not_answer(served, tmp_path):
    """R228."""
    arrived = tmp_path / "arrived"

    def hold_deletes(message):
        if type(message) is m.Mutate and message.action == m.DELETE:
            arrived.touch()
            return "hold"
        return None

    served.everywhere(hold_deletes)
    ended = run(HOLDER + HOLDS_WITHOUT_A_CLUSTER.format(arrived=str(arrived)) + HOLDS_AFTER_WAITING, served)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert arrived.exists()


@pytest.mark.slow
def test_the_exit_does_not_wait_for_a_cluster_that_refuses_connections(served):
    """R228."""
    assert exit_without(served.nodes, served) == (0, b"")


@pytest.mark.slow
def test_the_exit_leaves_a_queue_while_one_node_refuses_connections(served):
    """R228."""
    assert exit_without(served.nodes[1:2], served) == (0, b"")
    assert keys(served) == ["lock"]


def test_the_loop_of_a_closed_client_is_forgotten(served):
    before = set(process_exit._loops)
    with kvclient.sync.connect(served.nodes[0].address):
        (loop,) = set(process_exit._loops) - before
    assert loop not in process_exit._loops


@pytest.mark.slow
def test_closing_a_client_during_interpreter_shutdown_does_not_hang(served):
    ended = run(AT_THE_END, served)
    assert ended.stdout.splitlines() == [
        "the interpreter is shutting down and the client's thread has stopped: call it earlier",
        "closed",
    ], ended.stderr
