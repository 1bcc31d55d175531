"""Backends for Django's cache, `limits`, Celery and cachelib. Each module imports its own framework, and no other."""
