"""The client keeps real time in a program whose tests have frozen the clock."""

import subprocess
import sys

import pytest

pytest.importorskip("freezegun")
pytestmark = pytest.mark.extras

PROGRAM = """
import sys, time, freezegun, time_machine
{setup}
import kvclient.sync
with kvclient.sync.connect(sys.argv[1], timeout=30, connect_timeout=30) as kv:
    slept_s = kvclient.runtime.slept_s()
    for number in range(20):
        clock.move_to(f"{{2030 + number}}-01-01")
        kv.put("k", number, consistency="strong")
    print(kv.get("k").value, kvclient.runtime.slept_s() - slept_s < 60)  # a suspend would end every lock
"""
FREEZE = "clock = freezegun.freeze_time('2024-01-01').start()"
SETUPS = {
    "before the import": FREEZE,
    "after the import": f"import kvclient.sync; {FREEZE}",
    "without uvloop": f"sys.modules['uvloop'] = None; {FREEZE}",
    "time-machine": "clock = time_machine.travel(0, tick=False).start()",
}


@pytest.mark.starts_process
@pytest.mark.parametrize("setup", SETUPS)
def test_the_sync_client_works_while_the_time_is_frozen_or_jumps(served, setup) -> None:
    command = [sys.executable, "-c", PROGRAM.format(setup=SETUPS[setup]), served.nodes[0].address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.stdout, done.stderr) == ("19 True\n", "")


@pytest.mark.starts_process
@pytest.mark.parametrize("real_asyncio", [False, True])
@pytest.mark.parametrize("when", ["before", "after"])
def test_the_asyncio_client_keeps_the_nodes_time_and_warns_of_a_frozen_loop(served, when, real_asyncio) -> None:
    program = f"""
import asyncio, sys, freezegun, kvclient
freezer = freezegun.freeze_time("2024-01-01", real_asyncio={real_asyncio})
async def main(clock):
    async with kvclient.connect(sys.argv[1], timeout=30, connect_timeout=30) as kv:
        first_ms = kv.new_operation_id().issued_at_ms
        clock = clock or freezer.start()
        for jump in (lambda: clock.tick(86400), freezer.stop):
            jump()
            assert abs(kv.new_operation_id().issued_at_ms - first_ms) < 600_000
            print((await kv.put("k", 1, consistency="strong")).value)
asyncio.run(main({when == "before"} and freezer.start()))
"""
    command = [sys.executable, "-c", program, served.nodes[0].address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout == "1\n1\n", done.stderr
    assert done.stderr.count("pass real_asyncio=True") == (not real_asyncio)
