"""`Admission` unpacks some messages by position, which mypy cannot check against their fields (decision 0006)."""

import ast
from pathlib import Path

import pytest

from kvnode.server import messages as m

SOURCE = Path(__file__).parents[4] / "kvnode/server/coordinator/admission.py"


@pytest.mark.parametrize("message", [m.Get, m.Mutate, m.Write])
def test_the_unpacked_names_are_the_fields_of_the_message_in_order(message):
    (names,) = [
        tuple(name.id.lstrip("_") for name in node.targets[0].elts)
        for node in ast.walk(ast.parse(SOURCE.read_text()))
        if isinstance(node, ast.Assign) and ast.unparse(node.value).startswith(f"cast(_{message.__name__}Fields,")
    ]
    assert names == message.__struct_fields__
