"""Membership changes: agreeing on the next ring and streaming partitions to their new replicas."""
