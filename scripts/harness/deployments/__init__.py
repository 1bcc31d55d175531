"""Runs the files of scripts/deploy: `drill.py` on Docker and Kubernetes, and `regions.py` on network namespaces."""
