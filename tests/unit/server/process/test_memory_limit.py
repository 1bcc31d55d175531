"""A node warns if its control group allows too little memory."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.config import Limits
from kvnode.server.process.memory_limit import PEAK_BYTES, warn_of_memory_limit

LOW = 256 << 20


@pytest.mark.parametrize(
    ("groups", "files", "limits", "warns"),
    [
        ("0::/", {"memory.max": LOW}, Limits(), True),
        ("0::/", {"memory.max": "max"}, Limits(), False),
        ("0::/", {"memory.max": PEAK_BYTES}, Limits(), False),
        ("0::/", {"memory.max": PEAK_BYTES}, Limits(block_cache_bytes=1), True),
        ("0::/", {"memory.max": PEAK_BYTES + (1023 << 20)}, Limits(register_bytes_max=1152 << 20), True),
        ("0::/", {"memory.max": PEAK_BYTES + (1024 << 20)}, Limits(register_bytes_max=1152 << 20), False),
        ("0::/a/b:c", {"a/memory.max": LOW, "a/b:c/memory.max": 1 << 40}, Limits(), True),
        ("0::/a", {"b/memory.max": LOW}, Limits(), False),
        ("5:cpu:/\n4:memory:/docker/1\n0::/", {"memory/memory.limit_in_bytes": LOW}, Limits(), True),
        ("4:memory:/", {"memory/memory.limit_in_bytes": 2**63 - 4096}, Limits(), False),
    ],
)
def test_the_lowest_limit_of_the_group_and_its_ancestors_counts(tmp_path, caplog, groups, files, limits, warns) -> None:
    texts = {f"sys/fs/cgroup/{name}": text for name, text in files.items()} | {"proc/self/cgroup": groups}
    for name, text in texts.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    warn_of_memory_limit(limits, tmp_path)
    assert ("raise the limit to" in caplog.text) is warns


def test_the_deployment_guide_gives_the_figure_of_the_warning() -> None:
    guide = Path(__file__).parents[4] / "docs/how-to/deploy-in-zones.md"
    assert f"Allow each node {PEAK_BYTES >> 20} MiB" in guide.read_text("utf-8")


def test_a_system_without_control_groups_gets_no_warning(tmp_path, caplog) -> None:
    warn_of_memory_limit(Limits(), tmp_path)
    assert caplog.text == ""
