"""Logger names are promised (docs/reference/compatibility.md), so they must not follow a module that moves."""

import re
from pathlib import Path

import kvnode

RELEASED = {
    "kvnode",
    "kvnode.audit",
    "kvnode.dapr",
    "kvnode.dapr.component.service",
    "kvnode.dapr.grpc.server",
    "kvnode.net.connection",
    "kvnode.net.listener",
    "kvnode.repair.anti_entropy.trees",
    "kvnode.repair.compaction",
}


def test_the_released_loggers_exist_and_none_is_named_after_its_module():
    sources = [path for path in Path(kvnode.__file__).parent.rglob("*.py") if "_client" not in path.parts]
    arguments = {found for path in sources for found in re.findall(r"getLogger\((.*?)\)", path.read_text("utf-8"))}
    assert "__name__" not in arguments
    assert {f'"{name}"' for name in RELEASED} <= arguments
