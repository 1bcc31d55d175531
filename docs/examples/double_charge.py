#!/usr/bin/env python3
"""A program with a deliberate bug, for `kvnode chaos --sweep` to find. Do not copy it.

It repeats a charge after any error. But after `OutcomeUnknown`, the first attempt may have been applied, and the
customer then pays twice. transfer.py shows a payment that is safe to repeat.
"""

import sys
import time
import uuid
from collections.abc import Callable
from typing import Any

import kvclient.sync

ORDERS = 3


def retry(call: Callable[[], Any]) -> Any:
    for _ in range(100):
        try:
            return call()
        except kvclient.KvError:
            time.sleep(0.1)
    return call()


with kvclient.sync.connect() as kv:  # KVNODE_URL, or else 127.0.0.1:7401
    account = f"charges/{uuid.uuid4()}"
    for _ in range(ORDERS):
        charges = retry(lambda: kv.incr(account)).value  # the bug: `incr` is not idempotent

print(ORDERS, "orders were charged", charges, "times")
sys.exit(charges != ORDERS)
