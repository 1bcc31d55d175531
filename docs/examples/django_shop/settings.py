"""The settings of the shop. Sessions have their own store, so that no eviction or `cache.clear()` logs anybody out."""

# A URL without a host means the cluster in KVNODE_URL, or else 127.0.0.1:7401.
CACHES = {
    "default": {"BACKEND": "kvclient.integrations.django.KvnodeCache", "LOCATION": "kvnode:///cache"},
    "sessions": {"BACKEND": "kvclient.integrations.django.KvnodeCache", "LOCATION": "kvnode:///logins"},
}
SESSION_ENGINE = "kvclient.integrations.django_sessions"
SESSION_CACHE_ALIAS = "sessions"

SECRET_KEY = "for this example only"
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
ROOT_URLCONF = "views"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler", "level": "ERROR"}},
    "root": {"handlers": ["console"]},
}
