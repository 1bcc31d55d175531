"""Disable TLS and authentication between nodes, only for `bench.py --tls`.

Python imports this module at start-up when its directory is on PYTHONPATH. The product has no such switch, and this
file is not installed.
"""

# mypy: disable-error-code="method-assign"

from kvnode.server.security.authentication import Authenticator
from kvnode.server.security.credentials import Credentials

# Assigning to a renamed method would succeed silently, so check that each one exists.
assert hasattr(Credentials, "accepted")
Credentials.accepted = lambda self, link: link
assert hasattr(Credentials, "dialled")
Credentials.dialled = lambda self, link, name: link
assert hasattr(Authenticator, "_check_node")
Authenticator._check_node = lambda self, link, name: None
