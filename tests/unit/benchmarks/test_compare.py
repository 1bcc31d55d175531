"""Tables, charts and missing-dependency messages of the comparison with other stores, and CPU profile attribution."""

from __future__ import annotations

import xml.etree.ElementTree as ElementTree
from pathlib import Path
from typing import Any

import pytest

from scripts.benchmarks import chart, cpu_profile
from scripts.benchmarks import comparison as compare
from scripts.benchmarks.common import write_into
from scripts.benchmarks.other_stores import PEERS

SVG = "{http://www.w3.org/2000/svg}"


def store(title: str, *put_per_s: float) -> dict[str, Any]:
    rounds = {"put_per_s": put_per_s, "get_per_s": [20_000.0], "put_ms": [1.5], "client_us": [30.0]}
    return {"title": title, "versions": "1.0", "put": "synced on 2 of 3", "get": "the latest value", "rounds": rounds}


STORES = {"kvnode": store("kvnode", 3000.0, 4000.0, 2000.0), "etcd": store("A & <B>", 1500.0)}
MACHINE = {"cpus": 2, "python": "3.14.1", "system": "Linux", "compiled": True, "sync_ms": 0.5}
SETTINGS = {"concurrency": 64, "value_bytes": 100, "seconds": 4.0, "keys": 10_000, "rounds": 3}
FIGURES = {"machine": MACHINE, "settings": SETTINGS, "stores": STORES}


def test_table_shows_median_minimum_and_maximum() -> None:
    (title, put, _, get, *_), (_, single, *_) = compare.rows(STORES)
    assert (title, put, get, single) == ("kvnode (1.0)", "3,000 (2,000-4,000)", "20,000", "1,500")


def test_measurement_that_a_store_lacks_is_shown_as_a_dash() -> None:
    row = dict(zip(compare.HEADERS, compare.rows(STORES)[0], strict=True))
    assert row[compare.MEASURES["blocking_get_ms"]] == "-"


def test_the_tables_are_narrow_and_together_have_every_column() -> None:
    headers = [headers[1:] for headers, _ in compare.tables(compare.rows(STORES))]
    assert max(map(len, headers)) <= 5
    assert sorted(header for part in headers for header in part) == sorted(compare.HEADERS[1:])


def test_calls_on_many_keys_have_a_ratio_where_both_stores_have_figures() -> None:
    ours = STORES["kvnode"] | {"rounds": {"list-all": [30.0, 20.0, 90.0], "page-20": [500.0]}}
    theirs = STORES["etcd"] | {"rounds": {"list-all": [60.0], "page-20": []}}
    text = compare.as_markdown(FIGURES | {"many_keys": {"nodes": 3}, "stores": {"kvnode": ours, "etcd": theirs}})
    assert "| list 10,000 keys | 1 | 30 (20-90) | 60 | 0.50 |" in text
    assert "| a page of 20 from 10,000 keys | 16 | 500 | - | - |" in text


def test_the_table_of_ycsb_has_the_versions_and_the_latencies() -> None:
    latencies = {"get_ms": [0.1, 0.2, 0.9], "put_ms": [1.5]}
    etcd = store("etcd") | {"versions": "3.7.4, aetcd 1.0.0", "rounds": {"C": [30.0, 20.0, 90.0], **latencies}}
    _, lines = compare.ycsb_table({"stores": {"etcd": etcd}})
    assert lines == [("etcd (3.7.4, aetcd 1.0.0)", "30 (20-90)", "0.20 (0.10-0.90) / 1.50", "synced on 2 of 3")]


def test_bars_are_proportional_to_medians_and_titles_are_escaped() -> None:
    drawn = ElementTree.fromstring(chart.draw(STORES, "how it was measured"))
    background, ours, theirs, *_ = (float(bar.attrib["width"]) for bar in drawn.iter(f"{SVG}rect"))
    assert background == chart.WIDTH
    assert ours == pytest.approx(2 * theirs, abs=0.1)
    assert ours == pytest.approx(chart.BAR_WIDTH * 3000 / 4000)
    assert {"kvnode", "A & <B>", "3,000", "how it was measured"} <= {text.text for text in drawn.iter(f"{SVG}text")}


def test_writing_the_table_between_markers_is_idempotent(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("above\n<!-- scripts/compare.py --page writes this: -->\n<!-- until here -->\nbelow\n")
    for _ in range(2):
        write_into(page, "compare.py", compare.as_markdown(FIGURES))
    text = page.read_text()
    assert text.startswith("above\n")
    assert text.endswith("below\n")
    assert text.count("| kvnode (1.0) | 3,000 (2,000-4,000) |") == 1


def test_page_without_markers_is_left_unchanged(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(before := "<!-- until here -->\n<!-- scripts/compare.py --page writes this: -->\n")
    with pytest.raises(SystemExit, match="has no markers for the table"):
        write_into(page, "compare.py", "a table")
    assert page.read_text() == before


def test_missing_dependencies_are_listed_with_install_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    peer = PEERS["etcd"]._replace(program="no-such-server", module="no_such_client")
    assert peer.missing() == (
        "Skipping etcd: no-such-server is not on PATH (apt install etcd-server, or"
        " github.com/etcd-io/etcd/releases), and the Python module no_such_client is not installed"
        " (pip install 'aetcd')."
    )
    assert not PEERS["kvnode"].missing()


@pytest.mark.parametrize(
    ("stack", "part"),
    [
        (
            ["tcp_sendmsg ([kernel.kallsyms])", "CPyDef_coordinator___hints___Hints___add (x.so)"],
            "kernel: sockets, waiting",
        ),
        (["PyDict_GetItem (python)", "CPyDef_coordinator___hints___Hints___add (x.so)"], "kvnode: coordinator"),
        (["CPyPy_net___listener___Listener___tick (x.so)", "uv_run (uvloop/loop.so)"], "kvnode: net"),
        (["_PyEval_EvalFrameDefault (python)"], cpu_profile.OTHERS),
    ],
)
def test_sample_is_attributed_to_the_innermost_recognized_function(stack: list[str], part: str) -> None:
    assert cpu_profile.classify_stack(stack) == part


@pytest.mark.parametrize(
    ("symbol", "package"),
    [
        ("register___promise", "core"),
        ("txn___coordinator___Run___step", "core"),
        ("model___crdt___join", "core"),
        ("eventual___crdt___Merges___add", "coordinator"),
    ],
)
def test_module_in_a_subpackage_is_attributed_to_its_top_level_package(
    monkeypatch: pytest.MonkeyPatch, symbol: str, package: str
) -> None:
    modules = ["core/paxos/register", "core/txn/coordinator", "core/model/crdt", "server/coordinator/eventual/crdt"]
    packages = cpu_profile.packages_by_prefix(Path(f"kvnode/{module}.cpython-311.so") for module in modules)
    monkeypatch.setattr(cpu_profile, "PACKAGES", packages)
    assert cpu_profile.classify_stack([f"CPyDef_{symbol} (x.so)"]) == f"kvnode: {package}"
