"""Re-exports `daemon.cluster`, because users' scripts import it from here (docs/reference/fault-injection.md)."""

from kvnode.local.daemon import cluster

__all__ = ["cluster"]
