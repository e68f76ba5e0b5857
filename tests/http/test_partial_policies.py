"""A policy with a key that a queue lacks keeps its target and its retention, and makes the queue drop nothing new."""

import pytest
from harness.management import start

pytestmark = pytest.mark.leveret_only

TARGET = {"dead-letter-exchange": "", "dead-letter-routing-key": "parked"}
LIMIT = {"delivery-limit": 1}
MIRRORED = {"ha-mode": "all"}
REFUSING = {"max-length": 1, "overflow": "reject-publish"}
KEYED = {"message-key": "routing-key", "key-concurrency": 1}
AT_MOST_ONCE = {"dead-letter-strategy": "at-most-once"}
AT_LEAST_ONCE = {"dead-letter-strategy": "at-least-once"}


def size(limit):
    return {"max-length-bytes": limit}


# The queue's type, the lower policy, the successive definitions of the higher policy, and the keys in force.
CASES = {
    "added limit": ("classic", None, [TARGET, TARGET | LIMIT], TARGET | LIMIT),
    "added key takes no length limit away": ("classic", None, [size(5), size(5) | LIMIT], size(5)),
    "target": ("classic", None, [TARGET | LIMIT | {"message-ttl": 5}], TARGET | LIMIT | {"message-ttl": 5}),
    "length limit with its target": ("classic", None, [TARGET | LIMIT | size(5)], TARGET | LIMIT | size(5)),
    "limits whose letters are not kept": ("classic", None, [TARGET | LIMIT | AT_MOST_ONCE | {"message-ttl": 5}], TARGET | AT_MOST_ONCE),
    "no target": ("classic", None, [LIMIT | size(5) | {"message-ttl": 5, "expires": 600_000}], {}),
    "at most once": ("classic", None, [TARGET | LIMIT | AT_MOST_ONCE], TARGET | AT_MOST_ONCE),
    "overflow": ("classic", None, [REFUSING | LIMIT], REFUSING),
    "harmless keys": ("classic", None, [KEYED | LIMIT], KEYED),
    "lower target": ("classic", TARGET, [LIMIT | size(5) | {"dead-letter-routing-key": "other"}], TARGET | LIMIT),
    "lower partial target": ("classic", TARGET | LIMIT, [{"delivery-limit": 7}], TARGET | {"delivery-limit": 7}),
    "own target": ("classic", TARGET, [LIMIT | {"dead-letter-exchange": "x"}], LIMIT | {"dead-letter-exchange": "x"}),
    "lower overflow": ("classic", REFUSING, [LIMIT | {"overflow": "drop-head"}], REFUSING),
    "lower strategy": ("classic", TARGET | AT_LEAST_ONCE, [LIMIT | AT_MOST_ONCE], TARGET | AT_LEAST_ONCE | LIMIT),
    "strategy": ("classic", None, [TARGET | AT_MOST_ONCE], TARGET | AT_MOST_ONCE),
    "quorum target": ("quorum", None, [TARGET | {"max-age": "1h"}], TARGET),
    "added key takes no retention away": ("stream", size(1), [size(5), size(5) | MIRRORED, size(4) | TARGET], size(4)),
    "retention for streams": ("stream", None, [{"max-age": "1h", "message-ttl": 5}], {"max-age": "1h"}),
    "limit for queues": ("stream", None, [size(5) | TARGET | LIMIT | REFUSING], {}),
    "shorter retention": ("stream", size(9), [size(5) | MIRRORED], size(9)),
    "longer retention": ("stream", size(1), [size(5) | MIRRORED], size(5)),
}


@pytest.fixture(scope="module", params=["rabbitmq-3", "rabbitmq-4"])
def node(request, launch):
    with (node := start(launch, **({"leveret.compatibility": request.param} if request.param == "rabbitmq-4" else {}))).server:
        yield node


def set_policy(api, name, queue, definition, priority=0, kind="policies"):
    assert api.put(f"/{kind}/%2F/{name}", {"pattern": f"^{queue}$", "definition": definition, "priority": priority}).status in (201, 204)


def declare(api, queue, kind):
    assert api.put(f"/queues/%2F/{queue}", {"durable": True, "arguments": {"x-queue-type": kind}}).status == 201


def in_force(api, queue, vhost="%2F"):
    keys = api.get(f"/queues/{vhost}/{queue}?disable_stats=true").json.get("effective_policy_definition") or {}
    # This key fits a quorum queue outside the modes of RabbitMQ 4, and has no effect there.
    return {key: value for key, value in keys.items() if key != "max-age" or "quorum" not in queue}


def test_keys_in_force_also_after_a_restart_and_an_export(node):
    api, expected = node.api, {}
    for case, (kind, lower, definitions, keys) in CASES.items():
        queue = case.replace(" ", "-")
        declare(api, queue, kind)
        for definition in definitions:
            set_policy(api, queue, queue, definition, 1)
        if lower:
            set_policy(api, f"{queue}-lower", queue, lower)
        expected[queue] = keys
    for end in None, node.server.kill, node.server.stop:
        if end:
            end()
            node.server.start()
            api.eventually("/whoami", bool)
        assert {queue: in_force(api, queue) for queue in expected} == expected
    exported = api.get("/definitions/%2F").json
    api.put("/vhosts/copy")
    assert api.post("/definitions/copy", exported).status == 204
    assert {queue: in_force(api, queue, "copy") for queue in expected} == expected
    assert api.get("/queues/%2F/lower-target").json["policy"] == "lower-target"
    api.delete("/policies/%2F/lower-target-lower")
    assert in_force(api, "lower-target") == {}


def test_import_and_operator_policy_make_no_queue_drop(node):
    api = node.api
    declare(api, "imported", "stream")
    policy = {"name": "imported", "pattern": "^imported$", "definition": {"max-age": "1s", **MIRRORED}}
    assert api.post("/definitions/%2F", {"policies": [policy]}).status == 204
    assert in_force(api, "imported") == {}
    declare(api, "capped", "classic")
    set_policy(api, "capped", "capped", size(5) | LIMIT, kind="operator-policies")
    assert in_force(api, "capped") == {}
    set_policy(api, "capped", "capped", REFUSING | LIMIT, kind="operator-policies")
    assert in_force(api, "capped") == REFUSING


def test_rejected_and_poison_messages_of_a_classic_queue_reach_the_target(node):
    for queue in "jobs", "parked":
        declare(node.api, queue, "classic")
    set_policy(node.api, "jobs", "jobs", TARGET | LIMIT)
    with node.connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for body in b"rejected", b"poison":
            channel.basic_publish("", "jobs", body)
        for requeue in False, True, True:
            channel.basic_reject(channel.basic_get("jobs")[0].delivery_tag, requeue=requeue)
        parked = channel.consume("parked", auto_ack=True, inactivity_timeout=30)
        assert [next(parked)[2] for _ in range(2)] == [b"rejected", b"poison"]
