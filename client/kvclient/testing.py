"""A pytest plugin for programs that use kvclient.  It needs the package `kvnode`, and one line in `conftest.py`::

    pytest_plugins = ["kvclient.testing"]

Its fixtures are `kv_cluster` (a `Cluster`), `kv_faults` (`Faults`), `simulated` (a `Simulator`, whose scenarios are
given a `Simulation`) and `kv_config`; see docs/testing-your-program.md.

It has no entry point on purpose: pytest would then import the client in every run, and before `kvnode`, which must come
first where both wheels are installed (docs/decisions/0009).

PYTEST_DONT_REWRITE: without this word pytest warns if `conftest.py` also imports a type from here.
"""

try:
    from kvnode.testing.faults import Faults
    from kvnode.testing.real import Cluster
    from kvnode.testing.simulated import SimulatedFaults, Simulation, Simulator
except ModuleNotFoundError as error:
    if error.name != "kvnode":
        raise
    raise ModuleNotFoundError(
        "kvclient.testing runs nodes, so it needs the package kvnode too: install that as docs/install.md says, and "
        "begin conftest.py with `import kvnode`",
        name="kvnode",
    ) from error

pytest_plugins = ["kvnode.testing.plugin"]

__all__ = ["Cluster", "Faults", "SimulatedFaults", "Simulation", "Simulator"]
