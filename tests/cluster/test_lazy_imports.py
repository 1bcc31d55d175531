"""Nothing relies on the side effect of an import, which `PYTHON_LAZY_IMPORTS=all` postpones (PEP 810)."""

import os
import re
import subprocess
import sys

import pytest
from support.real_clusters import ROOT

PROGRAM = """
import gc
import kvclient
kvclient.connect
assert sum(type(each).__name__ == "_ExitHandler" for each in gc.get_objects()) == 1

from kvnode.dapr.grpc import server, service
from kvnode.dapr.protos import runtime_pb2
server.Service(runtime_pb2.DESCRIPTOR, service.SERVICE, {}, None, None)
"""


def test_no_module_is_imported_only_for_its_side_effect() -> None:
    """The linter finds an unused import, unless a comment excuses it."""
    sources = [*(ROOT / "kvnode").rglob("*.py"), *(ROOT / "client" / "kvclient").rglob("*.py")]
    assert [source for source in sources if re.search(r"noqa:.*F401", source.read_text())] == []


@pytest.mark.slow
def test_the_exit_handler_and_the_grpc_service_exist_with_lazy_imports() -> None:
    """Before Python 3.15, the variable has no effect. `.ci/run-slow python315` runs this test on that version."""
    subprocess.run([sys.executable, "-c", PROGRAM], env=os.environ | {"PYTHON_LAZY_IMPORTS": "all"}, check=True)
