"""For `bench.py --tls` alone: nodes that run with this directory on PYTHONPATH meet without TLS, and believe anybody.

The product has no such switch, and this is no part of what is installed.  Python imports it by itself when it starts.
"""

# mypy: disable-error-code="method-assign"

from kvnode.security.authentication import Authenticator
from kvnode.security.credentials import Credentials

Credentials.accepted = lambda self, link: link
Credentials.dialled = lambda self, link, name: link
Authenticator._check_node = lambda self, link, name: None
