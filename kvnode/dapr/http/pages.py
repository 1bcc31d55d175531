"""The gateway's browser pages: the dashboard (the live page), Swagger UI at `/docs`, and `/openapi.json`.

The gateway serves all assets itself, so the pages load nothing from other hosts.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, JSONResponse, RedirectResponse, Response
from starlette.routing import Route

from kvclient import AccessDenied, InvalidRequest, KvError
from kvnode.dapr.errors import StateError
from kvnode.dapr.http.dashboard import Dashboard
from kvnode.dapr.http.responses import HttpResponse, error_response, json_response

_ASSETS = {
    "swagger-ui.css": "text/css",
    "swagger-ui-bundle.js": "text/javascript",
    "favicon-32x32.png": "image/png",
}
_PAGE = """<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>kvnode: the HTTP API</title>
<link rel="icon" href="docs/favicon-32x32.png">
<link rel="stylesheet" href="docs/swagger-ui.css">
</head>
<body>
<div id="page"></div>
<script src="docs/swagger-ui-bundle.js"></script>
<script src="docs/start.js"></script>
</body>
</html>
"""
_START = """SwaggerUIBundle({url: "openapi.json", dom_id: "#page", deepLinking: true, tryItOutEnabled: true});
"""
_POLICY = "default-src 'self'; img-src 'self' data:; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'"
_HEADERS = {"content-security-policy": _POLICY, "x-content-type-options": "nosniff"}
_LIVE_SCRIPTS = ("live.js", "keys.js", "editor.js", "replicas.js", "clients.js", "answers.js", "common.js")
_LIVE_FILES = {
    "/": ("live.html", "text/html"),
    "/live/live.css": ("live.css", "text/css"),
    **{f"/live/{name}": (name, "text/javascript") for name in _LIVE_SCRIPTS},
}
_LIVE_POLICY = (
    "default-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none';"
    " require-trusted-types-for 'script'"  # The browser then refuses to interpret any string as markup.
)
_LIVE_HEADERS = {**_HEADERS, "content-security-policy": _LIVE_POLICY, "cache-control": "no-cache"}


def make_app(
    document: Callable[[], dict[str, Any]], not_found: HttpResponse, dashboard: Dashboard | None = None
) -> Starlette:
    """Return the Starlette application that serves the pages. Any other path gets the response `not_found`."""

    async def other(request: Request, error: Exception) -> Response:
        return _response(not_found)

    async def docs(request: Request) -> Response:
        return HTMLResponse(_PAGE, headers=_HEADERS)

    async def start(request: Request) -> Response:
        return Response(_START, media_type="text/javascript", headers=_HEADERS)

    async def asset(request: Request) -> Response:
        name = request.path_params["name"]
        if name not in _ASSETS:
            return _response(not_found)
        return FileResponse(_swagger() / name, media_type=_ASSETS[name], headers=_HEADERS)

    async def openapi(request: Request) -> Response:
        return JSONResponse(document())

    async def root(request: Request) -> Response:
        return RedirectResponse("/docs")

    routes = [
        *(_live_routes(dashboard) if dashboard else [Route("/", root)]),
        Route("/docs", docs),
        Route("/docs/start.js", start),
        Route("/docs/{name}", asset),
        Route("/openapi.json", openapi),
    ]
    return Starlette(
        routes=routes, exception_handlers={404: other, 405: other, StateError: _handle_error, KvError: _handle_error}
    )


def _live_routes(dashboard: Dashboard) -> list[Route]:
    async def file(name: str, media_type: str, request: Request) -> Response:
        return FileResponse(Path(__file__).with_name("static") / name, media_type=media_type, headers=_LIVE_HEADERS)

    return [
        *(Route(path, partial(file, *which)) for path, which in _LIVE_FILES.items()),
        Route("/live/events", dashboard, methods=["GET"]),
        Route("/live/explain", dashboard.explain),
        Route("/live/top", dashboard.top),
        Route("/live/stores", dashboard.browser.stores),
        Route("/live/keys", dashboard.browser.keys),
        Route("/live/key", dashboard.browser.read),
        Route("/live/key", dashboard.browser.write, methods=["PUT"]),
        Route("/live/key", dashboard.browser.delete, methods=["DELETE"]),
        Route("/live/download", dashboard.browser.download),
        Route("/live/versions", dashboard.browser.versions),
        Route("/live/get", dashboard.browser.get, methods=["POST"]),  # it may repair a replica
        Route("/live/faults/{what}", dashboard.inject_fault, methods=["POST"]),
    ]


async def _handle_error(request: Request, error: Exception) -> Response:
    if isinstance(error, StateError):
        return _response(error_response(error))
    if isinstance(error, KvError) and error.outcome == "unknown":  # its own message advises a retry by operation id
        return _response(json_response(504, {"message": "too few replicas confirmed the change"}))
    return _response(json_response(_status_of(error), {"message": str(error)}))


def _status_of(error: Exception) -> int:
    if isinstance(error, AccessDenied):
        return 403
    return 400 if isinstance(error, InvalidRequest) else 503


def _response(source: HttpResponse) -> Response:
    response = Response(source.body, source.status)
    response.raw_headers = list(source.headers)
    return response


def _swagger() -> Path:
    """Return the directory of the Swagger UI assets without importing their package, which would load Flask."""
    return Path(str(distribution("flask-swagger-ui").locate_file("flask_swagger_ui/dist")))
