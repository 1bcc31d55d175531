"""Count the machine instructions of chosen Python calls under Valgrind's callgrind, by component and by C function.

Callgrind can switch counting on or off while a named C function runs. Two functions of CPython that only pass a call on
serve as those switches, so nothing has to be compiled:

- `operator.call` switches counting on. Component number k runs inside k + 1 nested calls of it. Callgrind reports each
  depth of a recursion separately, which gives the total of each component.
- The wrapper of `functools.lru_cache(maxsize=0)` switches counting off again, for a call from counted code.

The counted code must use neither of them itself. Python must have its symbols.
"""

from __future__ import annotations

import functools
import operator
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple


def _symbol(name: str) -> str:
    """Return the symbol of one of CPython's static functions, which GCC's link-time optimization renames.

    Callgrind needs the exact name. With a wildcard, or with both names, it ignores some of the options below.
    """
    renamed = f"{name}.lto_priv.0"
    return renamed if renamed.encode() in Path(sys.executable).read_bytes() else name


_ON, _OFF, _DUMP = _symbol("_operator_call"), _symbol("uncached_lru_cache_wrapper"), "getppid"


class Profile(NamedTuple):
    """Instruction counts: for each component, and for each C function without its callees."""

    components: list[int]
    functions: Counter[str]


def counted(component: int, function: Callable[..., object], *arguments: Any) -> None:
    """Call `function`, and count its instructions for component number `component`."""
    operator.call(*[operator.call] * component, function, *arguments)


def uncounted(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a form of a function or method that counted code can call without counting it."""
    return functools.lru_cache(maxsize=0)(function)


def start() -> None:
    """Start the instrumentation of this process. Until then it runs ten times faster."""
    command = ["vgdb", f"--pid={os.getpid()}", "--max-invoke-ms=0", "--cmd-time-out=120", "instrumentation", "on"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as vgdb:
        while vgdb.poll() is None:  # Valgrind reads the command only while the program is running.
            pass
    if vgdb.returncode:
        raise subprocess.CalledProcessError(vgdb.returncode, command)


def end_profile() -> None:
    """Write what has been counted as the next profile, and start again from zero."""
    os.getppid()


def run(program: Sequence[str], components: int, folder: Path) -> Iterator[Profile]:
    """Run `program` under callgrind and yield its profiles. They stay in `folder`, for `callgrind_annotate`."""
    output = folder / "callgrind.out"
    for stale in folder.glob("callgrind.out*"):
        stale.unlink()
    command = [
        "valgrind", "--tool=callgrind", "--quiet", "--instr-atstart=no", f"--log-file={folder / 'valgrind.log'}",
        "--compress-strings=no", "--compress-pos=no",
        f"--toggle-collect={_ON}", f"--toggle-collect={_OFF}", f"--dump-before={_DUMP}",
        "--separate-recs=1", f"--separate-recs{components}={_ON}", f"--callgrind-out-file={output}",
    ]  # fmt: skip
    subprocess.run([*command, *program], check=True, env=os.environ | {"PYTHONHASHSEED": "0"})
    for path in sorted(folder.glob("callgrind.out.*"), key=lambda path: int(path.suffix[1:])):
        yield parse(path.read_text(), components)


def parse(text: str, components: int) -> Profile:
    """Read one profile in callgrind's format, whose cost lines consist of a line number and an instruction count."""
    functions, inclusive = Counter[str](), Counter[str]()
    function, is_call = "", False
    for line in text.splitlines():
        kind, _, value = line.partition("=")
        if kind == "fn":
            function = value
        elif kind == "calls":
            is_call = True
        elif line[:1].isdigit():
            cost = int(line.partition(" ")[2] or 0)
            inclusive[function] += cost
            functions[function] += 0 if is_call else cost
            is_call = False
    depths = [inclusive[_ON], *(inclusive[f"{_ON}'{depth}"] for depth in range(2, components + 2))]
    return Profile([depths[at] - depths[at + 1] for at in range(components)], functions)
