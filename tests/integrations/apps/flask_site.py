"""A Flask application with Flask-Caching, Flask-Session and Flask-Limiter, configured as in the how-to guides."""

import os
import uuid

from flask import Flask, session
from flask_caching import Cache
from flask_limiter import Limiter
from flask_session import Session

import kvclient.integrations.limits  # noqa: F401
from kvclient.integrations.cachelib import KvnodeCache

URL = os.environ["SITE_KVNODE"]

app = Flask(__name__)
app.config.update(
    CACHE_TYPE="kvclient.integrations.flask_caching.cache",
    CACHE_KVNODE_URL=f"{URL}/cache",
    SESSION_TYPE="cachelib",
    SESSION_CACHELIB=KvnodeCache(f"{URL}/logins"),
    RATELIMIT_STORAGE_URI=f"{URL}/limits",
)
cache = Cache(app)
Session(app)
limiter = Limiter(lambda: "everyone", app=app)


@cache.memoize(timeout=3600)
def token():
    return uuid.uuid4().hex


token()  # so the workers are forked from a process that is already connected


@app.get("/")
def visit():
    session["visits"] = session.get("visits", 0) + 1
    return {"visits": session["visits"], "total": cache.cache.inc("total"), "token": token()}


@app.get("/limited")
@limiter.limit("5/hour")
def limited():
    return {}
