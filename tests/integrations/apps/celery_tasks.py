"""A Celery application with a broker in a directory. The later parts of its chord wait for the file "go"."""

import os
import time
from pathlib import Path

from celery import Celery

DIRECTORY = Path(os.environ["TASKS_DIRECTORY"])

app = Celery("tasks", broker="filesystem://", backend=os.environ["TASKS_BACKEND"])
app.conf.update(
    broker_transport_options={
        **dict.fromkeys(("data_folder_in", "data_folder_out"), str(DIRECTORY / "queue")),
        "control_folder": str(DIRECTORY / "control"),
        "polling_interval": 0.05,
    },
    result_expires=3600,
    worker_enable_remote_control=False,
    worker_prefetch_multiplier=0,
)


@app.task(name="square")
def square(number):
    while number >= 20 and not (DIRECTORY / "go").exists():
        time.sleep(0.02)
    return number * number


@app.task(name="total")
def total(numbers):
    with (DIRECTORY / "totals").open("a") as calls:
        print(sum(numbers), file=calls)
    return numbers
