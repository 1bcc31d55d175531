#!/usr/bin/env python3
"""Login sessions shared by any number of web servers. A session expires one hour after its last use.

Start a cluster with `kvnode up`, then run this.
"""

import asyncio
import secrets
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import kvclient

HOUR = 3600


class LoggedOut(Exception):
    """The session has ended or expired. Respond with the login page."""


async def log_in(logins: kvclient.Store, user: str) -> str:
    """Create a session and return its cookie value. After any failure, the user can safely log in again."""
    cookie = secrets.token_urlsafe()
    await logins.put(cookie, {"user": user, "cart": {}}, create=True, ttl=HOUR)
    return cookie


async def resume(logins: kvclient.Store, cookie: str) -> Any:
    """Return a session and extend it by an hour, without rewriting it."""
    if await logins.touch(cookie, HOUR) and (session := await logins.get(cookie)):
        return session.value
    raise LoggedOut


async def change(logins: kvclient.Store, cookie: str, function: Callable[[Any], Any]) -> Any:
    """Update a session and extend it by an hour. Concurrent updates of one session are all applied."""

    def apply(session: Any) -> Any:
        if session is None:
            raise LoggedOut  # a plain put would recreate the deleted session
        return function(session)

    return (await logins.update(cookie, apply, ttl=HOUR)).value


def order(product: str, amount: int) -> Callable[[Any], Any]:
    """Return an update that sets the quantity instead of incrementing it, so that a repeated click counts once."""
    return lambda session: {**session, "cart": {**session["cart"], product: amount}}


async def request(handler: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
    """Stand in for a server that answers 503, and a user who tries again. Each handler here is safe to repeat."""
    for _ in range(20):
        try:
            return await handler(*arguments)
        except kvclient.InvalidRequest:
            raise  # a bug in the handler, not an outage
        except kvclient.KvError as error:
            print("503:", error, file=sys.stderr)
            await asyncio.sleep(0.2)
    return await handler(*arguments)


async def main() -> None:
    async with kvclient.connect(lazy=True) as kv:  # KVNODE_URL, or else 127.0.0.1:7401
        logins = kv.store("logins")
        cookie = await request(log_in, logins, "ada")
        await asyncio.gather(
            request(change, logins, cookie, order("tea", 2)),
            request(change, logins, cookie, order("milk", 1)),
        )
        session = await request(resume, logins, cookie)
        print(session["user"], "has", session["cart"])
        await request(logins.delete, cookie)  # a logout that has failed may have left the session open
        try:
            await request(resume, logins, cookie)
        except LoggedOut:
            print("and is logged out")


if __name__ == "__main__":
    asyncio.run(main())
