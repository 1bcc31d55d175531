"""Logger names are promised (docs/reference/compatibility.md), so they must not follow a module that moves."""

import re
from importlib import import_module
from pathlib import Path

import pytest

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


@pytest.mark.parametrize("path", ["late_release", "ops.keep_alive", "ops.lock", "ops.retry", "ops.scan", "ops.watch"])
def test_a_moved_module_of_the_client_logs_under_its_released_path(path):
    assert import_module(f"kvclient.{path}")._log.name == f"kvclient.{path}"


@pytest.mark.parametrize(
    ("folder", "module"), [("addressing", "store_names"), ("routing", "pool"), ("routing", "zone_router")]
)
def test_a_logger_of_the_clients_network_layer_is_named_without_its_folder(folder, module):
    assert import_module(f"kvclient.net.{folder}.{module}")._log.name == f"kvclient.net.{module}"
