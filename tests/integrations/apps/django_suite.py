"""Runs Django's own cache and session tests on the backend. Django's `tests` directory must be on the path."""

import sys

import django
from django.conf import settings
from django.test import TestCase, override_settings
from django.test.runner import DiscoverRunner

BACKEND = {"BACKEND": "kvclient.integrations.django.KvnodeCache", "LOCATION": sys.argv[1]}

settings.configure(
    CACHES={"default": BACKEND},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}},
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    INSTALLED_APPS=["django.contrib.sessions", "cache", "sessions_tests"],
    SECRET_KEY="for tests",
    USE_TZ=False,
)
django.setup()

from cache import tests as upstream  # noqa: E402
from sessions_tests import tests as sessions  # noqa: E402

from kvclient.integrations.django_sessions import SessionStore  # noqa: E402


# Django leaves out the same two caches for Redis and Memcached, which do not cull either.
@override_settings(CACHES=upstream.caches_setting_for_tests(base=BACKEND, exclude={"cull", "zero_cull"}))
class KvnodeCacheTests(upstream.BaseCacheTests, TestCase):
    pass


class KvnodeSessionTests(sessions.CacheSessionTests):
    backend = SessionStore


SUITES = ["__main__.KvnodeCacheTests", "__main__.KvnodeSessionTests", "sessions_tests.tests.CacheSessionTests"]
sys.exit(DiscoverRunner().run_tests(SUITES))
