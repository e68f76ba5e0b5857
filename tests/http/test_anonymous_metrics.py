"""Metrics name users and client addresses only after a login."""

import socket

import pytest
from harness.management import start
from harness.options import address
from harness.scrape import OF_NODE, OF_OBJECTS, detailed, scrape, total
from wire import Refused, Wire

pytestmark = pytest.mark.leveret_only

USER, MISTYPED, SOURCE = "alice", "password-as-a-name", "127.0.0.77"
PATHS = "", "/per-object", "/memory-breakdown", detailed(*OF_NODE, *OF_OBJECTS, "queue_publishers", "queue_wait")


class FromSource(Wire):
    @classmethod
    def dialled(cls, broker):
        return cls(socket.create_connection((broker.host, broker.port), 30, (SOURCE, 0)))


@pytest.mark.parametrize("has_login", [False, True])
def test_users_and_addresses_need_a_login(launch, has_login):
    node = start(launch, "metrics", **{"prometheus.authentication.enabled": str(has_login).lower()})
    metrics = node.metrics.user("guest", "guest") if has_login else node.metrics
    with node.server:
        node.api.put(f"/users/{USER}", {"password": "secret", "tags": ""})
        node.api.put(f"/permissions/%2F/{USER}", dict.fromkeys(("configure", "write", "read"), ".*"))
        with pytest.raises(Refused):
            FromSource.opened(address(node.server)._replace(user=MISTYPED))
        channels = [FromSource.opened(address(node.server)._replace(user=USER, password="secret")).channel() for _ in range(2)]
        for channel in channels:
            channel.confirm()
            channel.declare("q", durable=True)
            channel.put("q", b"x")
            channel.get("q")
        node.api.eventually("/queues/%2F/q/activity", lambda activity: [user["messages"] for user in activity["users"]] == [len(channels)])
        series = [one for path in PATHS for one in scrape(metrics, path)]
        text = " ".join(value for one in series for value in one.labels.values())
        assert [word in text for word in (USER, MISTYPED, SOURCE)] == [has_login] * 3
        for name in "rabbitmq_connection_channels", "rabbitmq_channel_consumers":
            assert len({one.labels["channel"] for one in scrape(metrics, "/per-object") if one.name == name}) == len(channels)
        published = total(scrape(metrics, detailed("queue_publishers")), "leveret_queue_user_messages_published_total", queue="q", user=USER)
        assert published == (len(channels) if has_login else None)
        assert total(series, "rabbitmq_detailed_auth_attempts_failed_total") == 1
