"""Everything that a release made public still exists (docs/reference/compatibility.md). `surface.py` records it."""

import pickle
from importlib import import_module
from pathlib import Path

import pytest
from cluster import surface

import kvclient
from kvnode.local.plan import free_ports

RELEASES = sorted(path.parent for path in Path(__file__).with_name("releases").glob("*/surface.txt"))
STATIC = ("python ", "command ", "setting ")


def recorded():
    return {entry for release in RELEASES for entry in (release / "surface.txt").read_text().splitlines()}


def test_released_python_names_commands_and_settings_still_exist():
    expected = {entry for entry in recorded() if entry.startswith(STATIC)}
    assert expected
    assert sorted(expected - surface.static_entries()) == []


def test_released_exit_codes_json_fields_metrics_and_routes_still_exist(tmp_path):
    expected = {entry for entry in recorded() if not entry.startswith(STATIC)}
    assert expected
    assert sorted(expected - set(surface.running_entries(tmp_path, free_ports(5)))) == []


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_objects_pickled_by_a_release_load(release):
    item, *errors, put, delete, add, check, operation_id, raw, health, mismatch = pickle.loads(
        (release / "objects.pickle").read_bytes()
    )
    assert (item.key, item.value, item.expires_at > item.created_at) == ("pickled", {"a": 1}, True)
    assert {(isinstance(error, kvclient.KvError), str(error)) for error in errors} == {(True, "text")}
    assert (put, delete) == (kvclient.Put(1, etag="e"), kvclient.Delete("e"))
    assert (add, check) == (kvclient.Add(1, least=0), kvclient.Check("e"))
    assert isinstance(operation_id, kvclient.OperationId)
    assert operation_id.series
    assert raw == kvclient.RawJson("[1]")
    assert isinstance(health, kvclient.Health)
    assert health
    assert (mismatch.key, mismatch.current.etag) == ("pickled", item.etag)


@pytest.mark.parametrize(
    ("module", "name"), [("locks", "Lease"), ("atomically", "Transaction"), ("merging", "MergingStore")]
)
def test_moved_client_modules_keep_their_old_import_paths(module, name):
    assert getattr(import_module(f"kvclient.{module}"), name) is getattr(kvclient, name)
