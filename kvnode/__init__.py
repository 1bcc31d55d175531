"""A node of a replicated key-value store, and the tools that run a cluster of such nodes.

ARCHITECTURE.md describes the packages. docs/development/protocol.md lists the rules that the code cites, such as R12.
"""

import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

_COMPILED_SAMPLE = "kvnode.core.paxos.register"
"""The name of one module that `hatch_build.py` compiles. It is inspected to tell whether this build is compiled."""
_LAZY = {
    "History": "kvnode.testing.history.history",
    "HistoryReport": "kvnode.testing.history.report",
    "LocalCluster": "kvnode.local.embedded",
}


def is_compiled() -> bool:
    """Return whether the hot-path modules are compiled extensions (see `hatch_build.py`) instead of plain Python."""
    spec = find_spec(_COMPILED_SAMPLE)
    return spec is not None and not str(spec.origin).endswith(".py")


if TYPE_CHECKING:
    from kvnode.local.embedded import LocalCluster as LocalCluster
    from kvnode.testing.history.history import History as History
    from kvnode.testing.history.report import HistoryReport as HistoryReport
else:

    def __getattr__(name: str) -> object:
        """Import a public class on first use, so that importing a part of this package stays fast."""
        if name not in _LAZY:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_LAZY[name]), name)


class _CompiledGuard:
    """An import hook that refuses the compiled packages. The recorder needs none, so it works with the other client."""

    def __init__(self, reason: str) -> None:
        self._reason = reason

    def find_spec(self, name: str, path: object, target: object = None, /) -> None:
        if name in ("kvnode.core", "kvnode.server"):
            raise ImportError(self._reason)


def _import_client() -> str:
    """Import the `kvclient` package that was built with this `kvnode`, and return their common version.

    A wheel bundles its own copy of the client, because the two are compiled together (decision 0009).
    """
    own = Path(__file__).with_name("_client")  # exists only in a wheel
    if own.is_dir():
        sys.path.insert(0, str(own))
    import kvclient

    if own.is_dir() and not own.samefile(Path(kvclient.__file__).parents[1]):
        from importlib.metadata import version

        reason = f"kvnode was not built with {kvclient.__file__}: import kvnode before kvclient"
        if kvclient.__version__ != version("kvnode"):
            raise ImportError(reason)
        if any(own.rglob("*.so")):
            sys.meta_path.insert(0, _CompiledGuard(reason))
    return kvclient.__version__


__version__ = _import_client()
