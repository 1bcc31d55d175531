#!/usr/bin/env python3
"""A minimal fault-injection script: kill a node under load and check that no acknowledged write is lost.

Copy it as a starting point. `cluster.faults` can also pause and resume nodes, and partition, slow and heal the network.
docs/reference/fault-injection.md describes these calls, which later releases keep.
"""

import argparse

import kvnode  # isort: skip
import kvclient.sync

argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()

history = kvnode.History()
cluster = kvnode.LocalCluster(nodes=3, replicas=3, w=2, r=2)
with cluster as url:
    with history.record(kvclient.sync.connect(url)) as kv:
        for number in range(1000):
            if number == 300:
                cluster.faults.kill("n2")
                print("n2: kill")
            if number == 600:
                cluster.faults.restart("n2")
                print("n2: restart")
            kv.put(f"key-{number}", number)  # raises unless W replicas have stored the write
    with history.record(kvclient.sync.connect(url)) as kv:  # a new client, which remembers none of the writes
        for number in range(1000):
            kv.get(f"key-{number}")

report = history.check()
print(report)
report.assert_passed(allow_anomalies=False)  # a lost write would be a violation, or with smaller quorums a stale read
