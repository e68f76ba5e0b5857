"""The consumer timeout of a Celery task counts from the time at which the task is due."""

from datetime import UTC, datetime, timedelta

import amqp
import pytest
from harness.cluster import rows
from wire import DEADLINE_S

pytestmark = pytest.mark.leveret_only


def test_only_a_task_that_is_due_times_out(launch):
    now = datetime.now(UTC)
    etas = {"waiting": (now + timedelta(days=1)).isoformat(), "far": "9999-01-01T00:00:00+00:00", "due": now.isoformat(), "malformed": "soon"}
    with launch("eta", consumer_timeout=1).start() as node, amqp.Connection(f"127.0.0.1:{node.port}") as connection:
        channel, cancelled = connection.channel(), set()
        for name, eta in etas.items():
            channel.queue_declare(name, auto_delete=False, arguments={"x-consumer-timeout-action": "cancel"})
            channel.basic_publish(amqp.Message("", application_headers={"task": "add", "eta": eta}), routing_key=name)
            channel.basic_consume(name, consumer_tag=name, callback=lambda _: None, on_cancel=cancelled.add)
        while not cancelled >= {"due", "malformed"}:
            connection.drain_events(DEADLINE_S)
        assert cancelled == {"due", "malformed"}
        held = {row["name"]: row["messages_unacknowledged"] for row in rows(node, "list_queues", "name", "messages_unacknowledged")}
        assert held["waiting"] == held["far"] == 1
