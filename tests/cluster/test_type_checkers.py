"""Type checkers know the model of a store, in the blocking client and in the asyncio one."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

HEAD = """
from dataclasses import dataclass
import kvclient.sync

@dataclass
class User:
    name: str
"""
CALLS = """
async def use(kv: kvclient.Kv) -> None:
    await kv.put("any", 3)
    await kv.store("plain").put("any", [(await kv.update("any", lambda value: value + 1)).value.real])
    users = kv.store("users", model=User)
    print((await users.put("ada", User("Ada"), ttl=60)).value.name)
    await users.put("bob", 3)  # wrong
    await users.put_many({"bob": 3})  # wrong
    await users.get("ada", consistency="strnog")  # wrong
    if item := await users.get("ada"):
        print(item.value.nmae)  # wrong
    if item := await users.pop("ada"):
        print(item.value.nmae)  # wrong
    print((await users.update("ada", lambda user: user)).value.nmae)  # wrong
    await users.update("ada", lambda user: User(user.nmae))  # wrong
    print([each.value.nmae async for each in users.scan()])  # wrong
"""
PROGRAM = HEAD + CALLS + re.sub("async |await ", "", CALLS).replace("use(kv: kvclient", "block(kv: kvclient.sync")
WRONG_LINES = {number for number, line in enumerate(PROGRAM.splitlines(), 1) if line.endswith("# wrong")}


def check(directory: Path, *command: str) -> subprocess.CompletedProcess[str]:
    (directory / "shop.py").write_text(PROGRAM)
    return subprocess.run([*command, "shop.py"], cwd=directory, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_mypy_reports_exactly_the_wrong_lines(tmp_path: Path) -> None:
    printed = check(tmp_path, sys.executable, "-m", "mypy").stdout
    assert set(map(int, re.findall(r"shop.py:(\d+): error", printed))) == WRONG_LINES, printed


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("pyright"), reason="needs Pyright on the PATH")
def test_pyright_reports_exactly_the_wrong_lines(tmp_path: Path) -> None:
    done = check(tmp_path, "pyright", "--outputjson", "--pythonpath", sys.executable)
    assert done.stdout, done.stderr
    found = json.loads(done.stdout)["generalDiagnostics"]
    assert {each["range"]["start"]["line"] + 1 for each in found} == WRONG_LINES, found
