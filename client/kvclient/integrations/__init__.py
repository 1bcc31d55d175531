"""Backends for frameworks, such as Django and Celery. Each module imports its own framework, and no other."""
