"""The arguments and the policy keys of each queue type: which are accepted, what a redeclare compares, and which apply."""

from functools import partial
from random import Random

import pytest

from judge.amqp091 import Client
from judge.compare import play

TYPES = ["classic", "quorum", "stream"]
NUMBERS = [0, 7, -1, 2**40, "7", 1.5, True]
# The values to try for each key, which an argument has with `x-` in front.
KEYS = {
    "message-ttl": NUMBERS,
    "expires": [600_000, *NUMBERS[:1], *NUMBERS[2:]],
    "max-length": NUMBERS,
    "max-length-bytes": NUMBERS,
    "max-priority": [*NUMBERS, 255, 256],
    "delivery-limit": NUMBERS,
    "consumer-timeout": [3_600_000, *NUMBERS[2:]],
    "max-in-memory-length": NUMBERS,
    "max-in-memory-bytes": NUMBERS,
    "overflow": ["drop-head", "reject-publish", "reject-publish-dlx", "reject_publish", 1],
    "dead-letter-exchange": ["dlx", "", 1],
    "dead-letter-routing-key": ["key", "", 1],
    "dead-letter-strategy": ["at-most-once", "at-least-once", "never", 1],
    "single-active-consumer": [True, False, "true", 1],
    "queue-mode": ["lazy", "default", "fast", 1],
    "queue-version": [1, 2, 3, "2"],
    "queue-leader-locator": ["balanced", "client-local", "random", "least-leaders", "min-masters", "near", 1],
    "queue-master-locator": ["balanced", "client-local", "random", "min-masters", "near", 1],
    "quorum-initial-group-size": [1, 3, 0, -1, "3"],
    "quorum-target-group-size": [3, 0, "3"],
    "target-group-size": [3, 0, "3"],
    "initial-cluster-size": [1, 3, 0, -1, "3"],
    "max-age": ["1Y", "7D", "30m", "1h", "0s", "-1s", "7d", "7", "", 7],
    "stream-max-segment-size-bytes": [1_000_000, 0, -1, 2**40, "7"],
    "stream-filter-size-bytes": [16, 255, 15, 256, "16"],
    "alternate-exchange": ["other", "", 1],
    "federation-upstream": ["up", "", 1],
    "federation-upstream-set": ["all", 1],
    "unknown": [1],
}
# Keys of policies that only Leveret has.
FURTHER_KEYS = {"max-priority": 5, "single-active-consumer": True, "ha-mode": "all", "deduplication-window": 1000}
FURTHER_KEYS |= {"consumer-disconnected-timeout": 1000, "member-placement-tag": "a"}
CASES = [(key, value) for key, values in KEYS.items() for value in values]
NOT_COMPARED = ("leader-locator", "max-in-memory", "initial-group-size", "initial-cluster-size", "consumer-timeout")


def compare_argument(clients, kind, key, value):
    """Declares a queue with the argument, and again without it."""

    def declare(client):
        plain = {"x-queue-type": kind}
        if "code" in (first := client.declare("q", {**plain, f"x-{key}": value})):
            return {"declare": first["text"]}
        again = client.declare("q", plain)
        client.call("queue.delete", queue="q")
        return {"redeclare": again.get("text")}

    def explain(theirs, ours):
        refusal = theirs.get("declare", "")
        if refusal.endswith(("of queue type rabbit_classic_queue", "of queue type rabbit_quorum_queue")):
            return "policies.arguments-of-the-other-type"
        if refusal == "INTERNAL_ERROR" and "invalid arg" in ours.get("declare", ""):
            return "amqp091.internal-error"
        if refusal and "redeclare" in ours and key.startswith("stream-"):
            return "policies.stream-sizes"
        if not refusal and key in ("delivery-limit", "consumer-timeout") and (type(value) is not int or value < 0):
            return "policies.checked-arguments"
        if theirs.get("redeclare") and ours == {"redeclare": None} and any(part in key for part in NOT_COMPARED):
            return "policies.arguments-that-are-not-compared"
        return None

    clients.explained(f"{kind}: x-{key} = {value!r}", declare, explain)


def declare_types(both, arguments=None):
    clients = both.each(Client)
    for kind in TYPES:
        own = {"x-queue-type": kind, **(arguments or {}).get(kind, {})}
        clients.same(f"declare {own}", partial(Client.declare, queue=kind, arguments=own))
    return clients


def in_force(side):
    queues = {kind: side.api.get(f"/queues/{side.vhost}/{kind}?disable_stats=true").json for kind in TYPES}
    return {kind: [it.get("policy"), it.get("effective_policy_definition") or {}] for kind, it in queues.items()}


def compare_policy_key(both, path, key, value):
    def put(side):
        answer = side.api.put(f"/{path}/{side.vhost}/p", {"pattern": "", "definition": {key: value}, "apply-to": "queues"})
        if answer.status >= 300:
            return {"status": answer.status, "reason": answer.body and answer.json["reason"]}
        found = in_force(side)
        side.api.delete(f"/{path}/{side.vhost}/p")
        return found

    def explain(theirs, ours):
        if "are not recognised" in str(theirs.get("reason")) and key in FURTHER_KEYS:
            return "policies.further-keys"
        return "policies.internal-error" if (theirs.get("status"), ours.get("status")) == (500, 400) else None

    both.explained(f"{path}: {key} = {value!r}", put, explain)


@pytest.mark.seeds(gate=1, long=1)
def test_sample_of_arguments_and_policy_keys(both, seed):
    random, clients = Random(seed), declare_types(both)
    for key, value in random.sample(CASES, 12):
        compare_argument(clients, random.choice(TYPES), key, value)
        compare_policy_key(both, random.choice(["policies", "operator-policies"]), key, value)


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("classic", marks=pytest.mark.shows("policies.arguments-of-the-other-type", "policies.checked-arguments")),
        pytest.param("quorum", marks=pytest.mark.shows("policies.arguments-that-are-not-compared")),
        pytest.param("stream", marks=pytest.mark.shows("policies.stream-sizes")),
    ],
)
def test_every_argument(both, kind):
    clients = both.each(Client)
    for key, value in CASES:
        compare_argument(clients, kind, key, value)


@pytest.mark.parametrize(
    "path", [pytest.param("policies", marks=pytest.mark.shows("policies.further-keys", "policies.internal-error")), "operator-policies"]
)
def test_every_policy_key(both, path):
    declare_types(both)
    for key, value in [*CASES, *FURTHER_KEYS.items()]:
        compare_policy_key(both, path, key, value)


@pytest.mark.seeds(gate=2, long=40)
def test_random_policies_limit_the_same_queues(both, seed):
    """Arguments, policies and operator policies compete. A burst of publishes shows the limit that has won."""
    random = Random(seed)
    clients = declare_types(both, {kind: random.choice([{}, {"x-max-length": 4}]) for kind in ("classic", "quorum")})
    capped = {"max-length": [2, 5], "max-length-bytes": [3, 6], "message-ttl": [600_000, 700_000], "delivery-limit": [-1, 3, 9]}
    others = {"overflow": ["drop-head"], "max-age": ["1h"], "queue-mode": ["lazy"]}
    # Priorities are distinct, because RabbitMQ leaves a tie undefined.
    priorities = random.sample(range(-20, 20), 12)

    def change():
        path, name = random.choice(["policies", "policies", "operator-policies"]), random.choice("abc")
        keys = capped | (others if path == "policies" else {})
        # These two fit the same queues. Leveret applies a policy in part if only some of its keys fit.
        chosen = random.choice([["max-length", "message-ttl"], *([key] for key in keys)])
        body = {
            "pattern": random.choice(["", ".*", "^(classic|quorum)$", "m$", "^other"]),
            "apply-to": random.choice(["queues", "queues", "classic_queues", "quorum_queues", "streams", "all"]),
            "priority": priorities.pop(),
            "definition": {key: random.choice(keys[key]) for key in chosen},
        }
        method = "PUT" if random.random() < 0.8 else "DELETE"
        both.same(f"{method} {path} {name} {body}", lambda side: side.api.send(method, f"/api/{path}/{side.vhost}/{name}", body).status)
        both.same("policies in force", in_force)

    def burst(client, queue):
        return [client.publish("", queue, b"%d" % number) for number in range(7)], client.drain(queue)

    def publish():
        queue = random.choice(["classic", "quorum"])
        clients.same(f"burst to {queue}", partial(burst, queue=queue))

    play(random, {change: 1}, 8, after=publish)


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_overflow_in_both_an_argument_and_a_policy(both, kind):
    policy = {"pattern": "", "definition": {"max-length": 1, "overflow": "drop-head"}}
    both.each(lambda side: side.api.put(f"/policies/{side.vhost}/p", policy))
    clients = declare_types(both, {kind: {"x-overflow": "reject-publish"}})
    clients.same("burst", lambda client: ([client.publish("", kind, b"%d" % number) for number in range(5)], client.drain(kind)))


def test_policy_raises_the_size_of_a_stream(both):
    def first_offset(client):
        for _ in range(20):
            client.publish("", "stream", bytes(1000))
        client.call("basic.qos", prefetch_count=1)
        client.call("basic.consume", queue="stream", consumer_tag="c", arguments={"x-stream-offset": "first"})
        return client.receive()[0]["headers"]["x-stream-offset"]

    policy = {"pattern": "^stream$", "definition": {"max-length-bytes": 10**9}}
    both.each(lambda side: side.api.put(f"/policies/{side.vhost}/p", policy))
    clients = declare_types(both, {"stream": {"x-max-length-bytes": 3000, "x-stream-max-segment-size-bytes": 1000}})
    assert clients.same("read from the start", first_offset) == ("l", 0)
