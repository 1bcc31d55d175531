"""A metered HTTP service: each request is paid from a prepaid account, exactly once for each Idempotency-Key.

`incr(account, -price, min=0)` would keep the credit from going negative, but a caller that repeats a request after a
timeout would pay twice. So one transaction debits the account and stores a receipt with the response. A repeated
request finds that receipt. Requests for the same account share their commits, so one account can take many at once.

Start a cluster with `kvnode up`, add credit with `kvnode put ada 100 --store credit`, and run
`uvicorn metered_service:app --workers 4` in this directory. Then, twice:

    curl localhost:8000/accounts/ada/words -H 'Idempotency-Key: 17' -d 'to be or not'

A real service takes the account from the caller's credentials.
"""

import hashlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import kvclient

PRICE = 1
RECEIPT_S = 86_400
"""How long a request can be repeated without being charged again."""


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


async def charge(kv: kvclient.Kv, account: str, idempotency_key: str, body: bytes) -> Any:
    """Return the response to a request, and debit the account unless the request has been paid for."""
    key = f"{account}/{digest(idempotency_key.encode())}"  # a digest has a valid length, whatever the caller sends

    async def debit(tx: kvclient.Transaction) -> Any:  # may run several times, so it must have no side effects
        receipts = tx.store("receipts")
        if receipt := await receipts.get(key):
            if receipt.value["request"] != digest(body):
                raise HTTPException(422, "this Idempotency-Key was used for another request")
            return receipt.value["response"]
        credit = await tx.get(account)
        if credit is None or credit.value < PRICE:
            raise HTTPException(402, "the account has no credit")
        response = {"words": len(body.split()), "credit": credit.value - PRICE}
        tx.put(account, credit.value - PRICE)
        receipts.put(key, {"request": digest(body), "response": response}, ttl=RECEIPT_S)
        return response

    return await kv.store("credit").atomically(debit)


async def count_words(request: Request) -> JSONResponse:
    account, idempotency_key = request.path_params["account"], request.headers.get("Idempotency-Key")
    if not idempotency_key:
        raise HTTPException(400, "the header Idempotency-Key is required")
    if len(account) > 64 or not account.isalnum():
        raise HTTPException(404, "no such account")
    try:
        return JSONResponse(await charge(request.app.state.kv, account, idempotency_key, await request.body()))
    except kvclient.KvError as error:
        if not (error.retryable or error.outcome == "unknown"):
            raise  # a bug or a wrong setting, which a retry would not cure
        # The debit may have been applied. The receipt makes it safe for the caller to send the request again.
        raise HTTPException(503, "try again with the same Idempotency-Key", {"Retry-After": "1"}) from error


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    async with kvclient.connect(lazy=True) as app.state.kv:  # KVNODE_URL, or else 127.0.0.1:7401
        yield


app = Starlette(routes=[Route("/accounts/{account}/words", count_words, methods=["POST"])], lifespan=lifespan)
