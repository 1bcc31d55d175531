"""Write rows until killed, printing the number of each acknowledged row. Arguments: FOLDER ENGINE fsync|os"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from unit.server.storage.builders import LIMITS, key, key_state

from kvnode.server.storage import backends
from kvnode.server.storage.disk import DiskEngine


async def write(folder: Path, name: str, sync: bool) -> None:
    loop = asyncio.get_running_loop()
    engine = DiskEngine.open(folder, LIMITS, lambda error: sys.exit(str(error)), loop, backend=backends.load(name))
    number = 0

    def put_next(acknowledged: int) -> None:
        nonlocal number
        if acknowledged >= 0:
            sys.stdout.write(f"{acknowledged}\n")
            sys.stdout.flush()
        mine, number = number, number + 1
        engine.put(key(mine), key_state(mine, 161), sync=sync, callback=lambda: put_next(mine))

    for _ in range(8):
        put_next(-1)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(write(Path(sys.argv[1]), sys.argv[2], sys.argv[3] == "fsync"))
