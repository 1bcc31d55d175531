"""The protocols behind a store's calls, with one package for each topic.

Start with `requests`, which reads and writes single keys. The other packages build on it.
"""
