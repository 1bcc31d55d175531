#!/usr/bin/env python3
"""A Dapr actor that keeps its state in the cluster: a parking meter.

Coins buy minutes, a reminder uses them up, and a timer prints the balance. Each call's changes are saved atomically,
and each coin has a sequence number, so a caller can safely retry a payment whose outcome is unknown. A reminder
survives when the actor moves to another host. A timer does not, so the actor registers it on each activation.

Run it with a sidecar, as in docs/how-to/use-dapr.md. Needs `pip install 'dapr[fastapi]'`, 1.19 or later.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import uvicorn
from dapr.actor import Actor, ActorInterface, Remindable, actormethod
from dapr.ext.fastapi import DaprActor
from fastapi import FastAPI

MINUTE = timedelta(seconds=1)  # shortened, so that the example runs quickly


class Meter(ActorInterface):
    @actormethod(name="pay")
    async def pay(self, coin: dict[str, int]) -> dict[str, int]: ...

    @actormethod(name="read")
    async def read(self) -> dict[str, int]: ...


class ParkingMeter(Actor, Meter, Remindable):
    async def _on_activate(self) -> None:
        await self.register_timer("display", self.show, None, MINUTE, MINUTE)

    async def pay(self, coin: dict[str, int]) -> dict[str, int]:
        if coin["number"] > await self.state("coins"):
            if await self.state("paid") == await self.state("used"):
                await self.register_reminder("minute", b"", MINUTE, MINUTE)
            await self._state_manager.set_state("coins", coin["number"])
            await self._state_manager.set_state("paid", await self.state("paid") + coin["minutes"])
        return await self.read()

    async def receive_reminder(self, name: str, state: bytes, *_: Any) -> None:
        used = await self.state("used")
        if used < await self.state("paid"):
            await self._state_manager.set_state("used", used + 1)
        else:
            await self.unregister_reminder(name)

    async def show(self, _: None) -> None:
        print(self.id, await self.read(), flush=True)

    async def read(self) -> dict[str, int]:
        return {name: await self.state(name) for name in ("coins", "paid", "used")}

    async def state(self, name: str) -> int:
        return (await self._state_manager.try_get_state(name))[1] or 0


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    await actors.register_actor(ParkingMeter)
    yield


app = FastAPI(lifespan=lifespan)
actors = DaprActor(app)

if __name__ == "__main__":
    uvicorn.run(app, port=int(os.environ["APP_PORT"]), log_level="warning")
