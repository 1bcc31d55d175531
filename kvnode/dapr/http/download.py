"""A key's whole value as a file, which a browser saves and never renders, because the value may be a page (S15)."""

from __future__ import annotations

import re
from typing import Final

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from kvnode.dapr.admission import Admission, Reservation

_EXTENSIONS: Final = {"json": "json", "text": "txt", "bytes": "bin"}
_NAME_CHARACTERS_MAX: Final = 100
_PART_BYTES: Final = 256 * 1024


class Download(Response):
    """An attachment. Its bytes count against the gateway's memory limit until the browser has taken them."""

    def __init__(self, key: str, value: bytes, kind: str, admission: Admission) -> None:
        # The key chooses no directory and no extension, so that opening the file runs nothing.
        name = re.sub(r"[^A-Za-z0-9-]+", "_", key)[-_NAME_CHARACTERS_MAX:]
        headers = {
            "content-disposition": f'attachment; filename="{name}.{_EXTENSIONS[kind]}"',
            "content-security-policy": "default-src 'none'; sandbox",
            "x-content-type-options": "nosniff",
            "cache-control": "no-store",
        }
        super().__init__(value, headers=headers, media_type="application/octet-stream")
        self._reservation = Reservation(admission)
        self._reservation.admit(len(value), None)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the value in parts, each of which waits for room in the socket's buffer."""
        try:
            await send({"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers})
            for at in range(0, len(self.body), _PART_BYTES):
                await send({"type": "http.response.body", "body": self.body[at : at + _PART_BYTES], "more_body": True})
            await send({"type": "http.response.body"})
        finally:
            self._reservation.release()
