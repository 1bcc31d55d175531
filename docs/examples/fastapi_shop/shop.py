"""A FastAPI shop whose whole state is in kvnode, so that any number of processes can serve it.

Start a cluster with `kvnode up`, and stock it with `kvnode put teapot 10 --store stock`. Then run
`SHOP_PASSWORD=secret uvicorn shop:app --workers 4` in this directory. KVNODE_URL selects another cluster.
"""

import hashlib
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated

from fastapi import Cookie, Depends, FastAPI, Header, HTTPException, Request, Response
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field

import kvclient

HOUR = 3600
Name = Annotated[str, Field(pattern=r"^[a-z0-9-]{1,64}$")]


class Credentials(BaseModel):
    user: Name
    password: str


class Login(BaseModel):
    user: str


class Basket(BaseModel):
    product: Name
    amount: int = Field(gt=0)


class Order(BaseModel):
    id: str
    basket: Basket


@dataclass
class Stores:
    logins: kvclient.Store[Login]
    orders: kvclient.Store[Order]
    stock: kvclient.Store[int]
    cache: kvclient.Store[list[str]]


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with kvclient.connect() as kv:
        app.state.stores = Stores(
            logins=kv.store("logins", model=Login),
            orders=kv.store("orders", model=Order),
            stock=kv.store("stock"),
            cache=kv.store("cache"),
        )
        yield


app = FastAPI(lifespan=lifespan)


async def get_stores(request: Request) -> Stores:
    return request.app.state.stores


State = Annotated[Stores, Depends(get_stores)]


@app.exception_handler(kvclient.KvError)
async def unavailable(request: Request, error: kvclient.KvError) -> Response:
    if not (error.retryable or error.outcome == "unknown"):
        raise error  # a bug or a wrong setting, which a retry would not cure
    return JSONResponse({"detail": "try again"}, status_code=503, headers={"Retry-After": "1"})


def digest(text: str) -> str:
    """Return a key for text from a client. It has a valid length, and does not reveal the text."""
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


def is_valid(credentials: Credentials) -> bool:
    """Accept one password for all users. A real shop checks its own accounts here."""
    return secrets.compare_digest(digest(credentials.password), digest(os.environ["SHOP_PASSWORD"]))


@app.post("/login", status_code=204)
async def log_in(credentials: Credentials, response: Response, stores: State) -> None:
    if not is_valid(credentials):
        raise HTTPException(401, "wrong user or password")
    session = secrets.token_urlsafe()
    await stores.logins.put(digest(session), Login(user=credentials.user), ttl=HOUR)
    response.set_cookie("session", session, httponly=True, secure=True)


async def current_user(stores: State, session: Annotated[str, Cookie()] = "") -> str:
    key = digest(session)
    if (login := await stores.logins.get(key)) and await stores.logins.touch(key, HOUR):
        return login.value.user
    raise HTTPException(401, "log in first")


@app.post("/logout", status_code=204)
async def log_out(stores: State, session: Annotated[str, Cookie()] = "") -> None:
    await stores.logins.delete(digest(session))


@app.post("/orders", status_code=201)
async def place_order(
    basket: Basket,
    idempotency_key: Annotated[str, Header(min_length=1)],
    user: Annotated[str, Depends(current_user)],
    stores: State,
) -> Order:
    order = Order(id=digest(idempotency_key), basket=basket)
    key = f"{user}/{order.id}"

    async def place(tx: kvclient.Transaction[Order]) -> None:
        if earlier := await tx.get(key):
            if earlier.value != order:
                raise HTTPException(422, "this Idempotency-Key was used for another order")
            return
        stock = tx.store(stores.stock)
        left = await stock.get(basket.product)
        if left is None or left.value < basket.amount:
            raise HTTPException(409, "sold out")
        stock.put(basket.product, left.value - basket.amount)
        tx.put(key, order)

    await stores.orders.atomically(place)
    return order


@app.get("/products")
async def products(stores: State) -> list[str]:
    async def in_stock() -> list[str]:
        return [item.key async for item in stores.stock.scan() if item.value > 0]

    return (await stores.cache.get_or_compute("products", in_stock, ttl=10)).value
