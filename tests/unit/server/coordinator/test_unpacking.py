"""Some messages are unpacked by position, which mypy cannot check against their fields (decision 0006)."""

import ast
from pathlib import Path

import pytest

from kvnode.server import messages as m

ROOT = Path(__file__).parents[4]
KEY_REQUESTS, CALL = "kvnode/server/coordinator/key_requests.py", "client/kvclient/ops/requests/call.py"


@pytest.mark.parametrize(
    ("source", "expression", "message"),
    [
        (KEY_REQUESTS, "cast(_GetFields,", m.Get),
        (KEY_REQUESTS, "cast(_MutateFields,", m.Mutate),
        (KEY_REQUESTS, "cast(_WriteFields,", m.Write),
        (CALL, "_fields(", m.Write),
        ("kvnode/server/replica/acceptor.py", "_fields(", m.Accept),
    ],
)
def test_the_unpacked_names_are_the_fields_of_the_message_in_order(source, expression, message):
    (names,) = [
        tuple(name.id.lstrip("_") for name in node.targets[0].elts)
        for node in ast.walk(ast.parse((ROOT / source).read_text()))
        if isinstance(node, ast.Assign) and ast.unparse(node.value).startswith(expression)
    ]
    assert names == message.__struct_fields__
