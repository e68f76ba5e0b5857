"""Runs a Celery task through a broker of its own. Needs Leveret's wheel, and `pip install pytest celery`."""

from celery import Celery
from celery.contrib.testing.worker import start_worker


def test_task_returns_its_result(leveret_broker):
    with Celery("example", broker=leveret_broker.url, backend="rpc://") as app:

        @app.task
        def add(left, right):
            return left + right

        with start_worker(app, perform_ping_check=False, shutdown_timeout=60):
            assert add.delay(2, 3).get(timeout=60) == 5
