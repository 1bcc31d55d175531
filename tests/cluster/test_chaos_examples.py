"""`kvnode chaos` gives three of the examples a verdict, and finds the line of a race that is planted in each.

No run has a duration. Each program ends when it has seen enough, so the machine's speed does not matter.
"""

import json
import shutil
import sys
from typing import NamedTuple

import pytest
from support.applications import require
from support.real_clusters import ROOT, kvnode

pytestmark = pytest.mark.slow

CUSTOMERS = """
import socket, subprocess, sys
from concurrent.futures import ThreadPoolExecutor
import kvclient.sync, requests
listener = socket.create_server(("127.0.0.1", 0))
site = f"http://127.0.0.1:{listener.getsockname()[1]}"
options = f"--bind fd://{listener.fileno()} --workers 2 --preload --no-control-socket --chdir django_shop wsgi"
subprocess.Popen([sys.executable, "-m", "gunicorn", *options.split()], pass_fds=[listener.fileno()])
requests.get(f"{site}/missing")  # it has started, but has made no call
kv = kvclient.sync.connect(consistency="strong", timeout=60)
kv.put("stock/cup", 10**6)
customers = [requests.Session(), requests.Session()]
for number, http in enumerate(customers):
    while not http.post(f"{site}/login", {"name": number}).ok:
        pass
def buy(http):
    http.get(site)
    return http.post(f"{site}/buy/cup").ok
sold = 0
with ThreadPoolExecutor(2) as threads:
    while sold < 20 or (sys.argv[1] == "racy" and kv.get("stock/cup").value <= 10**6 - sold):
        sold += sum(threads.map(buy, customers))
"""
CANDIDATES = """
import subprocess, sys, time
import kvclient.sync
kv = kvclient.sync.connect(consistency="strong", timeout=60)
for arguments in (["ada"], ["bob"], []):
    subprocess.Popen([sys.executable, "leader.py", *arguments])
field = "by" if sys.argv[1] == "racy" else "steps"
last, changes = None, 0
while changes < 10:
    report = kv.get("report")
    if report and report.value[field] != last:
        last, changes = report.value[field], changes + 1
    time.sleep(0.05)
"""


class Example(NamedTuple):
    file: str
    arguments: list[str]
    unchecked: set[str]
    race: dict[str, str]
    """Replacements in the file. The write that loses an update gets the comment `# racy`."""


EXAMPLES = {
    "transfer": Example(
        "transfer.py",
        ["--", sys.executable, "transfer.py"],
        set(),
        {
            "kv.atomically(move)": "move(kv)",
            "accounts.put(sender, balances[sender] - cents)": "await accounts.put(sender, balances[sender] - 1) # racy",
            "accounts.put(to": "await accounts.put(to",
            "transfers.put(": "await transfers.put(",
            'await transfer(kv, name, "ada", "bob", 30)': (
                'await asyncio.gather(*(transfer(kv, name + str(n), "ada", "bob", 30) for n in range(4)))'
            ),
        },
    ),
    "leader": Example(
        "leader.py",
        ["--", sys.executable, "-c", CANDIDATES],
        {"watches"},
        {
            'kv.lock("leader"': "kv.lock(me",
            "await kv.atomically(partial(count_step, me), lease=lease)": 'await kv.get("report")',
            "await asyncio.sleep(0.2)": (
                'await asyncio.sleep(0.1 * (1 + __import__("random").random()))\n'
                '            await kv.put("report", {"by": me}) # racy'
            ),
        },
    ),
    "shop": Example(
        "django_shop/views.py",
        ["--config", "django_shop/cluster.toml", "--exempt", "cache", "--", sys.executable, "-c", CUSTOMERS],
        {"listings"},
        {
            'left = kv.incr(f"stock/{product}", -1, min=0).value': (
                'left = kv.get(f"stock/{product}").value - 1; __import__("time").sleep(0.1)\n'
                '        kv.put(f"stock/{product}", left) # racy'
            )
        },
    ),
}


@pytest.fixture(params=["transfer", "leader", pytest.param("shop", marks=pytest.mark.extras)])
def example(request, tmp_path):
    if request.param == "shop":
        require("django", "gunicorn", "limits")
    shutil.copytree(ROOT / "docs/examples", tmp_path, dirs_exist_ok=True)
    return EXAMPLES[request.param]


def chaos(directory, example, variant):
    options = ("--json", "--nodes", "1", "--faults", "pause", "--seed", "31")
    done = kvnode("chaos", *options, *example.arguments, variant, cwd=directory)
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    assert report["program"] == [{"exit_code": 0, "runs": 1}], done.stderr
    return report


def test_an_example_is_checked_and_has_no_finding(example, tmp_path):
    report = chaos(tmp_path, example, "correct")
    assert report["calls"] > 0
    assert report["violations"] + report["unknown"] + report["lost_updates"] + report["unfenced_writes"] == []
    assert {each["reason"] for each in report["unchecked"]} <= example.unchecked


def test_a_race_in_an_example_is_reported_with_its_line(example, tmp_path):
    source = (tmp_path / example.file).read_text()
    for old, new in example.race.items():
        assert old in source
        source = source.replace(old, new)
    (tmp_path / example.file).write_text(source)
    line = source[: source.index("# racy")].count("\n") + 1
    report = chaos(tmp_path, example, "racy")
    assert report["violations"] == []
    assert f"{example.file}:{line})" in " ".join(report["lost_updates"])
