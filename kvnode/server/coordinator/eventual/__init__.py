"""Eventual operations: last-write-wins values, CRDTs and watches."""
