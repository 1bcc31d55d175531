"""A Django shop whose sessions, cache, rate limit and stock are all in kvnode. It survives the loss of any node.

    pip install django limits gunicorn
    cd docs/examples/django_shop
    kvnode up --detach      # its cluster.toml gives the cache and the sessions their budgets
    kvnode put stock/teapot 100
    gunicorn --workers 4 --preload wsgi

    curl -c cookies -d name=ada localhost:8000/login
    kvnode kill n2
    curl -b cookies -X POST localhost:8000/buy/teapot
    curl -b cookies localhost:8000/

To stay short, it has no passwords and no CSRF protection.
"""

import os

from django.core.wsgi import get_wsgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
application = get_wsgi_application()
