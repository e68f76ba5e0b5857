"""Definitions files mean the same to both brokers."""

import json

import pytest
from harness.exports import assert_imported

from judge import brokers

SHOVEL = {"src-protocol": "local", "src-uri": "amqp:///v", "src-queue": "quorum", "src-predeclared": True}
POLICIES = {
    "classic_queues": {"queue-version": 2, "queue-leader-locator": "balanced", "consumer-timeout": 3_600_000, "overflow": "reject-publish-dlx"},
    "quorum_queues": {"delivery-limit": -1, "target-group-size": 3, "dead-letter-strategy": "at-least-once", "max-in-memory-length": 0},
    "queues": {"queue-master-locator": "balanced"},
    "streams": {"max-age": "7D", "initial-cluster-size": 1, "stream-max-segment-size-bytes": 1_000_000, "stream-filter-size-bytes": 32},
    "exchanges": {"alternate-exchange": "amq.fanout", "federation-upstream-set": "set"},
}
ARGUMENTS = {
    "classic": {"x-max-priority": 5, "x-queue-version": 2, "x-queue-leader-locator": "client-local"},
    "quorum": {"x-delivery-limit": -1, "x-quorum-target-group-size": 3, "x-consumer-timeout": 3_600_000},
    "stream": {"x-max-age": "1h", "x-stream-filter-size-bytes": 32},
}
OBJECTS = {
    "/vhosts/v": {"default_queue_type": "quorum", "description": "Zürich", "tags": "a,b"},
    "/vhost-limits/v/max-queues": {"value": 100},
    "/users/nova": {"password": "secret", "tags": "monitoring"},
    "/user-limits/nova/max-channels": {"value": 100},
    "/permissions/v/nova": dict.fromkeys(("configure", "write", "read"), "^nova"),
    "/topic-permissions/v/nova": {"exchange": "amq.topic", "write": "^a", "read": ".*"},
    **{f"/queues/v/{kind}": {"durable": True, "arguments": {"x-queue-type": kind, **more}} for kind, more in ARGUMENTS.items()},
    "/queues/v/default": {"durable": True},
    **{f"/exchanges/v/{kind}": {"type": kind, "durable": True} for kind in ("topic", "x-consistent-hash", "x-local-random")},
    "/parameters/federation-upstream/v/up": {"value": {"uri": "amqp://", "queue-type": "quorum", "resource-cleanup-mode": "never"}},
    "/parameters/federation-upstream-set/v/set": {"value": [{"upstream": "up"}]},
    **{f"/policies/v/{kind}": {"pattern": "^p", "apply-to": kind, "definition": keys} for kind, keys in POLICIES.items()},
    "/operator-policies/v/cap": {"pattern": "^p", "apply-to": "queues", "definition": {"target-group-size": 3, "queue-master-locator": "random"}},
    "/parameters/shovel/v/s": {"value": {**SHOVEL, "dest-protocol": "local", "dest-uri": "amqp:///v", "dest-queue": "classic", "dest-predeclared": True}},
    "/global-parameters/cluster_tags": {"value": {"region": "eu"}},
}


@pytest.fixture
def own(binary, tmp_path):
    """Brokers of the test's own, because it changes users and global parameters."""
    with brokers.rabbitmq(tmp_path) as (rabbitmq,), brokers.leveret(binary, tmp_path) as (leveret,):
        yield rabbitmq, leveret


def test_exported_definitions_import(own, tmp_path):
    """`settings/rabbitmq-4.2.json` is an indented copy of the file that `rabbitmqctl` writes here."""
    rabbitmq, leveret = own
    for path, body in OBJECTS.items():
        assert (answer := rabbitmq.api.put(path, body)).status < 300, answer
    assert rabbitmq.api.post("/bindings/v/e/topic/q/quorum", {"routing_key": "a.#"}).status < 300
    file = tmp_path / "definitions.json"
    rabbitmq.ctl("export_definitions", str(file)).check_returncode()
    whole = rabbitmq.api.get("/definitions").json
    for path, export in ("", whole), ("", json.loads(file.read_text())), ("/v", rabbitmq.api.get("/definitions/v").json):
        leveret.api.delete("/vhosts/v")
        if path:
            leveret.api.put("/vhosts/v", OBJECTS["/vhosts/v"])
        assert (answer := leveret.api.post(f"/definitions{path}", export)).status < 300, answer
        assert_imported(export, leveret.api.get(f"/definitions{path}").json)
