"""Checks that need a special workload or knowledge of the faults. The general one is `kvnode.testing.checker`."""
