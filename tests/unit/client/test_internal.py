"""The interface for kvnode's own tools stays small and cheap."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import kvclient
import kvnode
from kvclient import internal

pytestmark = pytest.mark.slow


@pytest.mark.starts_process
def test_the_client_does_not_load_the_internal_interface_and_the_interface_loads_nothing_else():
    program = (
        "import sys, kvclient; before = set(sys.modules); import kvclient.internal; print(*set(sys.modules) - before)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["kvclient.internal"]


def test_the_internal_interface_has_exactly_the_names_that_the_tools_import_and_no_public_one():
    sources = (path.read_text("utf-8") for path in Path(kvnode.__file__).parent.rglob("*.py"))
    imported = {
        alias.name
        for source in sources
        if "from kvclient.internal import" in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.ImportFrom) and node.module == "kvclient.internal"
        for alias in node.names
    }
    assert imported == set(internal.__all__)
    assert not imported & set(kvclient.__all__)
