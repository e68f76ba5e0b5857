"""A Celery project with default settings, or those of `CELERY_CONFIG_MODULE`. As a program it reads one command a line: `send FIRST END` queues tasks."""

import os
import sys
import time
from pathlib import Path

from celery import Celery

app = Celery("celery_project", broker=os.environ.get("BROKERS", "").split() or None)


def write_record(number: int) -> None:
    time.sleep(0.02)
    (Path(os.environ["RECORDS"]) / str(number)).touch()


def count_run(name: str, seconds: float) -> None:
    with (Path(os.environ["RECORDS"]) / name).open("a") as runs:
        runs.write("x")
    time.sleep(seconds)


record = app.task(write_record, name="record")
app.task(count_run, name="count_run")


if __name__ == "__main__":
    for line in sys.stdin:
        for number in range(*map(int, line.split()[1:])):
            record.delay(number)
        print("sent", flush=True)
