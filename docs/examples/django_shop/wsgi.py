"""A Django shop whose sessions, cache, rate limit and stock are all in kvnode. It survives the loss of any node.

    pip install django limits gunicorn
    kvnode up --detach
    kvnode put stock/teapot 100 --consistency strong
    gunicorn --chdir docs/examples/django_shop --workers 4 --preload wsgi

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
