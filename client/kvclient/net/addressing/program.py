"""How this process introduces itself to the nodes, so that `kvnode top` can name it (R264).

The name is that of the main module, such as "worker.py" or "gunicorn". It never comes from `sys.argv`, which a program
may have shifted, and whose arguments may be secret.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from kvclient import runtime
from kvclient.wire.handshake import PROGRAM_CHARACTERS_MAX, HelloFields

_names: list[str] = []
"""The names given to `program_named`, of which the last applies."""


def program_fields() -> HelloFields:
    """Return the fields of HELLO that describe this process. They are read anew each time, because it may fork."""
    process = runtime.process()
    if process is None:
        return {}
    name = _names[-1] if _names else _main_name()
    # A file name may have bytes that are not UTF-8, which msgpack could not encode.
    program = name[:PROGRAM_CHARACTERS_MAX].encode(errors="replace").decode()
    return {"program": program, "pid": process.pid, "instance": process.instance}


def _main_name() -> str:
    path = getattr(sys.modules.get("__main__"), "__file__", None)
    if not isinstance(path, str) or path.startswith("<"):  # `python -c`, standard input or the prompt
        return "python"
    folder, name = os.path.split(path)
    return os.path.basename(folder) or name if name == "__main__.py" else name


@contextmanager
def program_named(name: str) -> Iterator[None]:
    """Give the program another name in the connections that it opens during this block, such as "kvnode gateway"."""
    _names.append(name)
    try:
        yield
    finally:
        _names.remove(name)
