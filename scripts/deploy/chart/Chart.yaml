apiVersion: v2
name: kvnode
description: A replicated key-value store with quorum reads and writes
type: application
version: 0.14.0
appVersion: 0.14.0
kubeVersion: ">=1.31.0-0"  # for the trafficDistribution of the gateway's Service
