"""A queue's wait times and publishers, the counters that outlive queues, and the names in warnings."""

import json
import time

import pika
import pytest
from harness.cluster import ctl, name_of
from harness.doctor import connect
from harness.federation import until
from harness.scrape import detailed, scrape, total

pytestmark = pytest.mark.leveret_only


def counts(publishers, *fields):
    return [tuple(publisher[field] for field in (*fields, "messages")) for publisher in publishers]


def publisher(node, vhost, client_name):
    parameters = pika.ConnectionParameters("127.0.0.1", node.port, vhost, client_properties={"connection_name": client_name})
    channel = pika.BlockingConnection(parameters).channel()
    channel.confirm_delivery()
    return channel


def counters(metrics):
    return {(series.name, str(series.labels)): series.value for series in scrape(metrics) if series.kind in ("counter", "histogram")}


def fallen(before, metrics):
    return [series for series, value in counters(metrics).items() if value < before.get(series, 0)]


def test_only_the_first_delivery_of_a_message_counts_as_a_wait(managed, api, vhost, name):
    channel, path = connect(managed.server, vhost=name), f"/queues/{vhost}/q/activity"
    channel.declare("q")
    assert [api.get(path).json["wait"][field] for field in ("count", "p50_ms", "max_ms")] == [0, None, None]
    began = time.monotonic()
    channel.put("q", b"1", b"2", b"3")
    time.sleep(0.4)
    channel.reject(channel.get("q", no_ack=False).delivery_tag)
    channel.consume("q")
    channel.deliveries(3)
    wait = api.get(path).json["wait"]
    assert wait["count"] == sum(bucket["count"] for bucket in wait["buckets"] if (bucket["up_to_ms"] or 0) > 300) == 3
    assert 300 < wait["p50_ms"] <= wait["p99_ms"] == wait["max_ms"] <= (time.monotonic() - began) * 1000 + 100
    assert json.loads(ctl(managed.server, "queue_activity", "-p", name, "q", "--formatter", "json"))["wait"] == wait
    assert f"longest {wait['max_ms']} ms" in ctl(managed.server, "queue_activity", "-p", name, "q")
    for scope in ("/per-object", detailed("queue_wait", vhost=name)):
        series = scrape(managed.metrics, scope)
        assert [total(series, "leveret_queue_wait_seconds_bucket", vhost=name, queue="q", le=bound) for bound in ("0.3", "+Inf")] == [0, 3]
        assert total(series, "leveret_queue_wait_seconds_sum", vhost=name) == wait["sum_ms"] / 1000
    assert api.get(f"/queues/{vhost}/none/activity").status == 404
    assert "no queue 'none'" in ctl(managed.server, "queue_activity", "-p", name, "none", code=65)


def test_flood_stays_listed_among_many_short_connections(managed, api, vhost, name):
    node, path = managed.server, f"/queues/{vhost}/q/activity"
    api.put(f"/users/{vhost}", {"password": "secret", "tags": "management"})
    api.put(f"/permissions/{vhost}/{vhost}", dict.fromkeys(("configure", "write", "read"), ".*"))
    flooder = publisher(node, name, "flood\ner")
    for queue in ("q", "other"):
        flooder.queue_declare(queue)
        flooder.queue_bind(queue, "amq.fanout")
    for _ in range(30):
        for exchange in ("", "amq.fanout"):
            flooder.basic_publish(exchange, "q", b"x")
        brief = connect(node, name, "secret", name)
        brief.put("q", b"x")
        brief.wire.close()
    found = api.eventually(path, lambda found: sorted(counts(found["users"], "user")) == sorted([("guest", 60), (name, 30)]) and sum(client["open"] for client in found["connections"]) == 1)
    assert counts(found["connections"], "client", "open") == [("flood\ner", True, 60)] + [(None, False, 1)] * 9
    assert counts(api.get(f"/queues/{vhost}/other/activity").json["connections"], "user") == [("guest", 30)]
    assert "\t60\tguest\tflood\\012er\t" in ctl(node, "queue_activity", "-p", name, "q")
    own = api.user(name).get(path).json
    assert {entry["user"] for entry in own["users"] + own["connections"]} == {name}
    api.delete(f"/users/{vhost}")


def test_counters_keep_deleted_queues_and_closed_connections(managed, api, vhost, name):
    channel = connect(managed.server, vhost=name)
    first = counters(managed.metrics)
    channel.declare("q", durable=True, arguments={"x-max-length": 4})
    channel.put("q", b"x", expiration="0")
    api.eventually(f"/queues/{vhost}/q", lambda queue: queue["messages"] == 0)
    channel.put("q", *[b"x"] * 6, delivery_mode=2)
    assert len(channel.bodies("q")) == 4
    before = counters(managed.metrics)
    channel.delete("q")
    channel.wire.close()
    api.eventually(f"/vhosts/{vhost}/connections", lambda connections: connections == [])
    assert fallen(before, managed.metrics) == []
    # Other tests' queues on this node can add to these.
    for family, count in {"messages_published": 7, "messages_expired": 1, "messages_dropped": 2, "disk_writes": 6}.items():
        key = (f"rabbitmq_queue_{family}_total", "{}")
        assert before[key] - first[key] >= count, family


@pytest.mark.parametrize(("action", "text"), [("close", "timed out"), ("requeue", "requeued deliveries")])
def test_warning_of_a_consumer_timeout_names_the_consumer(managed, api, vhost, name, action, text):
    policy = {"pattern": "", "apply-to": "queues", "definition": {"consumer-timeout": 1, "consumer-timeout-action": action}}
    assert api.put(f"/policies/{vhost}/late", policy).status == 201
    channel = publisher(managed.server, name, f"{action}-worker")
    channel.queue_declare("jobs")
    channel.basic_publish("", "jobs", b"x")
    channel.basic_consume("jobs", lambda *_: None, consumer_tag="sleeper")
    parts = (text, f'vhost="{name}"', 'queue="jobs"', 'consumer_tag="sleeper"', f'client="{action}-worker"', 'user="guest"', "connection=")
    until(lambda: any(all(part in line for part in parts) for line in managed.server.log().splitlines()), "the warning has all names")


def test_every_node_reports_the_cluster_and_keeps_its_counters_when_a_replica_leaves(three):
    channels = [connect(node) for node in three.nodes]
    channels[0].declare("q", durable=True, arguments={"x-queue-type": "quorum", "x-quorum-initial-group-size": 3})
    for count, channel in enumerate(channels, 1):
        channel.put("q", *[b"x"] * count)
    expected = [(name_of(node), count) for count, node in enumerate(three.nodes, 1)]
    for api in three.apis:
        found = api.eventually("/queues/%2F/q/activity", lambda found: sorted(counts(found["connections"], "node")) == expected)
        assert (counts(found["users"], "user"), found["missing_nodes"]) == ([("guest", 6)], [])

    def all_report_a_wait():
        # After a failover, a leader starts with an empty histogram.
        channels[0].put("q", b"x")
        channels[1].bodies("q")
        return all((api.get("/queues/%2F/q/activity").json["wait"] or {}).get("count") for api in three.apis)

    until(all_report_a_wait, "each node shows the leader's histogram")
    leader = three.apis[0].eventually("/queues/%2F/q", lambda queue: queue["leader"] and len(queue["online"]) == 3)["leader"]
    metrics = three.metrics[[name_of(node) for node in three.nodes].index(leader)]

    def groups():
        return sum(series.name == "leveret_group_term" for series in scrape(metrics))

    before, held = counters(metrics), groups()
    ctl(three.nodes[0], "shrink", leader)
    until(lambda: groups() < held, "the former leader has dropped its replica")
    assert fallen(before, metrics) == []
    three.nodes[2].kill()
    three.apis[0].eventually("/queues/%2F/q/activity", lambda found: found["missing_nodes"] == [name_of(three.nodes[2])])
