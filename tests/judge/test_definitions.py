"""Definitions files mean the same to both brokers."""

import json
from functools import partial
from random import Random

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


BASE = {
    "queues": {"name": "q", "durable": True, "auto_delete": False, "arguments": {}},
    "exchanges": {"name": "x", "type": "topic", "durable": True, "auto_delete": False, "internal": False, "arguments": {}},
    "bindings": {"source": "x", "destination": "q", "destination_type": "queue", "routing_key": "k", "arguments": {}},
    "policies": {"name": "p", "pattern": "^q", "apply-to": "all", "priority": 0, "definition": {"max-length": 1}},
}
MISSING = "(missing)"
# A section, a field of its object, and another value for that field.
CHANGES = [
    *((section, field, MISSING) for section, fields in BASE.items() for field in fields if field != "routing_key"),
    *((section, "arguments", it) for section in ("queues", "exchanges", "bindings") for it in ([], {"a": [1, {"b": True}], "c": 1.5})),
    *(("queues", "arguments", it) for it in ({"x-queue-type": "quorum"}, {"x-queue-type": "stream"}, {"x-message-ttl": "1000"})),
    *(("queues", *it) for it in [("durable", False), ("name", ""), ("auto_delete", True), ("exclusive", True), ("vhost", "other"), ("own", 1)]),
    *(("exchanges", *it) for it in [("type", "unknown"), ("durable", False), ("internal", True)]),
    *(("bindings", *it) for it in [("source", ""), ("source", "amq.topic"), ("routing_key", 1)]),
    *(("policies", *it) for it in [("priority", "1"), ("priority", -1), ("apply-to", "queue"), ("definition", {}), ("pattern", "(")]),
]


def import_and_export(side, changes):
    """The export of a new virtual host after an import, or "refused"."""
    definitions = {section: [dict(fields)] for section, fields in BASE.items()}
    for section, field, value in changes:
        definitions[section][0][field] = value
        if value is MISSING:
            del definitions[section][0][field]
    side.api.delete(f"/vhosts/{side.vhost}")
    side.api.put(f"/vhosts/{side.vhost}")
    if side.api.post(f"/definitions/{side.vhost}", definitions).status >= 300:
        return "refused"
    return side.api.get(f"/definitions/{side.vhost}").json


EXCUSES = {"config.fields-of-an-export": ["/product_name", "/product_version", "/queues/0/type"]}


@pytest.mark.shows("config.fields-of-an-export")
@pytest.mark.seeds(gate=1, long=5)
def test_random_definitions(both, seed):
    for changes in [[], *(Random(f"{seed} {number}").sample(CHANGES, 2) for number in range(4))]:
        both.same(f"import with {changes}", partial(import_and_export, changes=changes), EXCUSES)


def test_every_change_of_a_definition(both):
    for change in CHANGES:
        both.same(f"import with {change}", partial(import_and_export, changes=[change]), EXCUSES)


@pytest.mark.shows("config.lenient-import")
@pytest.mark.parametrize("change", [("bindings", "source", "missing"), ("queues", "durable", "true"), ("queues", "arguments", None)], ids=str)
def test_import_that_only_leveret_accepts(both, change):
    both.differs("config.lenient-import", lambda side: import_and_export(side, [change]) == "refused", rabbitmq=True, leveret=False)


@pytest.mark.shows("config.fields-of-an-export")
def test_type_of_an_imported_queue(both):
    def imported_type(side):
        return import_and_export(side, [("queues", "type", "quorum")])["queues"][0]["arguments"].get("x-queue-type") == "quorum"

    both.differs("config.fields-of-an-export", imported_type, rabbitmq=False, leveret=True)


@pytest.mark.shows("config.passwords-in-an-export")
def test_password_of_an_upstream(both):
    def is_exported(side):
        side.api.put(f"/parameters/federation-upstream/{side.vhost}/u", {"value": {"uri": "amqp://user:secret@127.0.0.1"}})
        return b"secret" in side.api.get(f"/definitions/{side.vhost}").body

    both.differs("config.passwords-in-an-export", is_exported, rabbitmq=True, leveret=False)
