#!/usr/bin/env python3
"""A Dapr workflow that keeps its history in the cluster. It requests a price from fifty shops in parallel.

The workflow completes despite crashes. If this program crashes, restart it with the same workflow name: only the shops
that have not responded yet are queried again.

Run it with a sidecar, as in docs/how-to/use-dapr.md. Needs `pip install dapr`, 1.19 or later.
"""

import sys
import time
from collections.abc import Generator
from typing import Any

from dapr.ext import workflow

SHOPS = 50

runtime = workflow.WorkflowRuntime()


@runtime.workflow
def survey(context: workflow.DaprWorkflowContext, shops: int) -> Generator[Any, Any, list[int]]:
    return (yield workflow.when_all([context.call_activity(price, input=shop) for shop in range(shops)]))


@runtime.activity
def price(_: workflow.WorkflowActivityContext, shop: int) -> int:
    time.sleep(0.1)
    print("shop", shop, "responded", flush=True)
    return shop * shop


def main(name: str) -> None:
    runtime.start()
    client = workflow.DaprWorkflowClient()
    if client.get_workflow_state(name) is None:
        client.schedule_new_workflow(survey, input=SHOPS, instance_id=name)
    done = client.wait_for_workflow_completion(name)
    print(name, done.runtime_status.name, done.serialized_output, flush=True)
    runtime.shutdown()


main(sys.argv[1])
