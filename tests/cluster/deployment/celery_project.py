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


record = app.task(write_record, name="record")


if __name__ == "__main__":
    for line in sys.stdin:
        for number in range(*map(int, line.split()[1:])):
            record.delay(number)
        print("sent", flush=True)
