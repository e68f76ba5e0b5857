"""What a node must do with delays and deduplication until its upgrade to version 5 is finalized."""

import json
from typing import Any

import pytest
from harness.cluster import ctl
from harness.servers import Leveret
from support import count, wait_count
from wire import Broker, Channel, Refused, Wire

DEDUPLICATION = "x-message-deduplication"
VALID = {DEDUPLICATION: True, "x-delayed-retry-type": "all", "x-delayed-retry-min": 3_600_000}
# Earlier releases store these arguments with any value. Several queues make it likely that each node leads one.
QUEUES: dict[str, dict[str, Any]] = {
    **{f"valid-{number}": VALID for number in range(3)},
    **{f"invalid-{number}": dict.fromkeys((*VALID, "x-delayed-retry-max"), value) for number, value in enumerate(("text", -1, {"a": [1]}))},
}
EXCHANGES: dict[str, dict[str, Any]] = {
    "x-delayed-message": {"x-delayed-type": "fanout"},
    DEDUPLICATION: {"x-cache-size": 10},
    "x-federation-upstream": {"x-max-hops": 1},
}
POLICIES = ({"deduplication-window": 1000}, {DEDUPLICATION: True}, {"x-cache-size": 1}, {"delayed-retry-min": 1})


def confirming(node: Leveret) -> Channel:
    channel: Channel = Wire.opened(Broker.parse(node.url())).channel()
    channel.confirm()
    return channel


def is_acked(channel: Channel, queue: str) -> bool:
    channel.publish("", queue, b"body", delivery_mode=2, headers={"x-deduplication-header": "key"})
    return bool(channel.expect("basic.ack", "basic.nack").name == "basic.ack")


def check_ignored(node: Leveret) -> None:
    """Declares the queues, and checks that their arguments do nothing. Leaves a requeued message in each."""
    channel = confirming(node)
    for queue, arguments in QUEUES.items():
        channel.declare(queue, durable=True, arguments=arguments)
        before = channel.declare(queue, durable=True).message_count
        assert is_acked(channel, queue) and is_acked(channel, queue)
        channel.get(queue)
        channel.reject(channel.get(queue, no_ack=False).delivery_tag)
        wait_count(channel, queue, before + 1)
    channel.wire.close()


def check_refused(node: Leveret) -> None:
    for kind, arguments in EXCHANGES.items():
        with pytest.raises(Refused) as refusal:
            confirming(node).exchange("new", kind, durable=True, arguments=arguments)
        assert refusal.value.code == 503
    for definition in POLICIES:
        assert "Validation failed" in ctl(node, "set_policy", "new", "^new$", json.dumps(definition), code=None)


def check_finalized(node: Leveret, channel: Channel) -> None:
    """The valid arguments work, also on a `channel` that has published before the finalize."""
    for queue, arguments in QUEUES.items():
        channel.declare(queue, durable=True, arguments=arguments)
        is_valid = arguments is VALID
        assert [is_acked(channel, queue), is_acked(channel, queue)] == [True, not is_valid]
        after = count(channel, queue) - is_valid
        channel.reject(channel.get(queue, no_ack=False).delivery_tag)
        wait_count(channel, queue, after)
    for kind, arguments in EXCHANGES.items():
        channel.exchange(kind, kind, arguments=arguments)
    for definition in POLICIES:
        ctl(node, "set_policy", "new", "^new$", json.dumps(definition))
