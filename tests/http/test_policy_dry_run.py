"""The dry run of a policy predicts what the real request then does. `cluster/placement/test_policy_previews.py` has its moves."""

import json
import time

import pytest
from harness.cluster import ctl

pytestmark = pytest.mark.leveret_only


def fill(api, vhost, queue, sizes, arguments=None):
    assert api.put(f"/queues/{vhost}/{queue}", {"durable": True, "arguments": arguments or {}}).status == 201
    for size in sizes:
        message = {"properties": {}, "routing_key": queue, "payload": "x" * size, "payload_encoding": "string"}
        assert api.post(f"/exchanges/{vhost}/amq.default/publish", message).json == {"routed": True}


def drops(preview):
    return {(drop["queue"], drop["reason"]): (drop["messages"], drop["bytes"]) for drop in preview["drops"]}


def await_lengths(api, vhost, expected):
    api.eventually(f"/queues/{vhost}", lambda queues: {queue["name"]: queue.get("messages") for queue in queues} == expected)


@pytest.mark.parametrize("kind", ["policies", "operator-policies"])
def test_dry_run_names_the_queues_and_the_drops_and_changes_nothing(api, vhost, kind):
    fill(api, vhost, "long", [1] * 5)
    fill(api, vhost, "large", [100, 1, 60])
    fill(api, vhost, "refusing", [1] * 5, {"x-overflow": "reject-publish"})
    fill(api, vhost, "other", [1] * 5)
    assert api.put(f"/{kind}/{vhost}/old", {"pattern": "^long", "definition": {"max-length": 9}}).status == 201
    events = len(api.get("/events?search=policies").json)
    policy = {"pattern": "^(l|r)", "priority": 1, "definition": {"max-length": 3, "max-length-bytes": 70, "message-ttl": 0}}

    answer = api.put(f"/{kind}/{vhost}/new?dry_run=true", policy)
    assert answer.status == 200
    changes = [(queue["name"], queue["policy_before"], queue["policy_after"]) for queue in answer.json["queues"]]
    assert changes == [("large", None, "new"), ("long", "old", "new"), ("refusing", None, "new")]
    # A message keeps the TTL that its queue had when it arrived.
    assert drops(answer.json) == {("long", "max-length"): (2, 2), ("large", "max-length-bytes"): (1, 100)}
    assert answer.json["totals"] == {"queues": 3, "exchanges": 0, "moves": 0, "dropped_messages": 3, "uncounted_queues": 0}
    assert api.get(f"/{kind}/{vhost}/new").status == 404
    assert len(api.get("/events?search=policies").json) == events
    await_lengths(api, vhost, {"long": 5, "large": 3, "refusing": 5, "other": 5})

    assert api.put(f"/{kind}/{vhost}/new", policy).status == 201
    await_lengths(api, vhost, {"long": 3, "large": 2, "refusing": 5, "other": 5})


@pytest.mark.parametrize("pattern", ["^orders", ""])
def test_dry_run_names_the_exchanges(api, vhost, managed, name, pattern):
    for exchange in "orders", "orders.old", "other":
        api.put(f"/exchanges/{vhost}/{exchange}", {"type": "direct"})
    definition = {"alternate-exchange": "amq.fanout"}
    policy = {"pattern": pattern, "apply-to": "exchanges", "definition": definition}
    preview = api.put(f"/policies/{vhost}/spare?dry_run=true", policy).json
    text = ctl(managed.server, "set_policy", "-p", name, "--apply-to", "exchanges", "--dry-run", "spare", pattern, json.dumps(definition))

    api.put(f"/policies/{vhost}/spare", policy)
    real = [exchange["name"] for exchange in api.get(f"/exchanges/{vhost}").json if exchange.get("policy") == "spare"]
    assert preview["exchanges"] == [{"name": exchange, "policy_before": None, "policy_after": "spare"} for exchange in real]
    assert preview["totals"]["exchanges"] == len(real) >= 2
    assert f"would affect 0 queues and {len(real)} exchanges" in text and "exchange 'orders' changes from no policy to 'spare'" in text
    cleared = api.delete(f"/policies/{vhost}/spare?dry_run=true").json["exchanges"]
    assert cleared == [{"name": exchange, "policy_before": "spare", "policy_after": None} for exchange in real]


def test_clearing_a_policy_can_uncover_a_stricter_one(api, vhost, managed, name):
    fill(api, vhost, "jobs", [])
    api.put(f"/policies/{vhost}/strict", {"pattern": "", "definition": {"max-length": 1, "dead-letter-exchange": "amq.topic"}})
    api.put(f"/policies/{vhost}/wide", {"pattern": "", "priority": 1, "definition": {"max-length": 9}})
    fill(api, vhost, "more", [7] * 4)
    preview = api.delete(f"/policies/{vhost}/wide?dry_run=true").json
    assert preview["queues"][0] == {"name": "jobs", "policy_before": "wide", "policy_after": "strict"}
    assert preview["drops"] == [{"queue": "more", "messages": 3, "bytes": 21, "reason": "max-length", "dead_lettered": True, "estimated": False}]
    text = ctl(managed.server, "clear_policy", "-p", name, "wide", "--dry-run")
    assert "queue 'jobs' changes from 'wide' to 'strict'" in text and "queue 'more' dead-letters 3 messages with 21 bytes for max-length" in text
    assert "Clearing" not in text
    unused = json.dumps({"expires": 600_000})
    assert "'more' drops 4 messages with 28 bytes for expires" in ctl(managed.server, "set_operator_policy", "-p", name, "--dry-run", "idle", "", unused)
    assert [policy["name"] for policy in api.get(f"/policies/{vhost}").json] == ["strict", "wide"]
    assert api.get(f"/operator-policies/{vhost}").json == []


@pytest.mark.parametrize("definition", [{"max-age": "1s"}, {"max-length-bytes": 700}])
def test_dry_run_counts_the_retention_of_a_stream(api, vhost, definition):
    fill(api, vhost, "log", [100] * 10, {"x-queue-type": "stream"})
    if "max-age" in definition:
        time.sleep(1.1)
    policy = {"pattern": "", "definition": definition}
    [drop] = api.put(f"/policies/{vhost}/retention?dry_run=true", policy).json["drops"]
    assert drop["reason"] in definition and drop["bytes"] == 100 * drop["messages"] > 0
    api.put(f"/policies/{vhost}/retention", policy)
    await_lengths(api, vhost, {"log": 10 - drop["messages"]})


def test_dry_run_leaves_the_streams_beyond_its_reads_uncounted(api, vhost):
    streams = [{"name": f"log{number}", "durable": True, "arguments": {"x-queue-type": "stream"}} for number in range(1003)]
    assert api.post(f"/definitions/{vhost}", {"queues": streams}).status == 204
    policy = {"pattern": "", "definition": {"max-length-bytes": 700}}
    totals = api.put(f"/policies/{vhost}/retention?dry_run=true", policy).json["totals"]
    assert (totals["queues"], totals["uncounted_queues"]) == (1003, 3)


def test_dry_run_is_refused_like_the_real_request(api, vhost, name):
    valid = {"pattern": "", "definition": {"max-length": 1}}
    for policy in ({**valid, "pattern": "("}, {**valid, "definition": {"max-length": "many"}}):
        dry, real = (api.put(f"/policies/{vhost}/p{query}", policy) for query in ("?dry_run=true", ""))
        assert (dry.status, dry.json) == (400, real.json)
    assert api.put(f"/policies/{vhost}/p?dry_run=yes", valid).status == 400
    assert api.delete(f"/policies/{vhost}/p?dry_run=true").status == 404
    api.put(f"/users/{name}", {"password": "secret", "tags": "management"})
    api.put(f"/permissions/{vhost}/{name}", {"configure": ".*", "write": ".*", "read": ".*"})
    assert api.user(name).put(f"/policies/{vhost}/p?dry_run=true", valid).status == 401
    api.delete(f"/users/{name}")
