"""The way of a message through three nodes (`leveret trace`), and the firehose, turned on at one and heard at all."""

import json
import subprocess
import threading
import time

import pika
import pytest
from harness.cluster import ctl, name_of
from test_nodes import DEADLINE_S, connect


def until(condition):
    """The condition's value once it is true."""
    deadline = time.monotonic() + DEADLINE_S
    while not (value := condition()):
        assert time.monotonic() < deadline, f"waited {DEADLINE_S} s in vain"
        time.sleep(0.05)
    return value


def trace(node, *words):
    """What `leveret trace` shows, as objects."""
    out = ctl(node, "trace", "--formatter", "json", *words)
    return [json.loads(line) for line in out.splitlines()]


class Follow:
    """`leveret trace --for ...` of a node, as it shows it."""

    def __init__(self, node, *words):
        command = [node.binary, "trace", "--data-dir", str(node.data_dir), "--formatter", "json", *words]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        self.seen = []
        self.reader = threading.Thread(target=self.read)
        self.reader.start()

    def read(self):
        self.seen.extend(json.loads(line) for line in self.process.stdout)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()
        self.reader.join()


def recorded_everywhere(cluster, vhost="/"):
    """Nodes learn of a watch when they are asked; connections hear of it in their next turn."""
    ctl(cluster.nodes[0], "trace", "--record", "--for", "10m", "--vhost", vhost)


def test_the_way_of_a_message_is_told_by_any_node(cluster, name):
    one, two, three = cluster.nodes
    recorded_everywhere(cluster)
    with connect(one) as publisher, connect(three) as consumer:
        ch = publisher.channel()
        ch.queue_declare(name, durable=True)
        ch.confirm_delivery()
        properties = pika.BasicProperties(message_id="the one", correlation_id="c", delivery_mode=2)
        ch.basic_publish("", name, b"x", pika.BasicProperties(message_id="another"))
        ch.basic_publish("", name, b"hello", properties)
        other = consumer.channel()
        for method, got, _ in other.consume(name):
            if got.message_id == "the one":
                break
        other.basic_ack(method.delivery_tag, multiple=True)

        def whole():
            events = trace(two, "--message-id", "the one")
            return events if sum(event["event"] == "gone" for event in events) == 3 else None

        events = until(whole)
        assert trace(two, "--correlation-id", "c") == events
        assert trace(two, "--message-id", "the one", "--correlation-id", "d") == []
        assert trace(two, "--message-id", "the one", "--queue", "other") == []
    published = [event for event in events if event["event"] == "published"]
    (published,) = published
    assert published["node"] == name_of(one)
    assert (published["queues"], published["bytes"], published["client"]["user"]) == ([name], 5, "guest")
    names = {name_of(node) for node in cluster.nodes}
    logged = [event for event in events if event["event"] == "logged"]
    assert {event["node"] for event in logged} == names and len(logged) == 3
    # The same entry of the same group on all mirrors.
    assert len({(event["group"], event["index"], event["seq"]) for event in logged}) == 1
    (delivered,) = (event for event in events if event["event"] == "delivered")
    assert (delivered["node"], delivered["redelivered"], delivered["queue_name"]) == (name_of(three), False, name)
    (settled,) = (event for event in events if event["event"] == "settled")
    assert (settled["node"], settled["how"]) == (name_of(three), "acked")
    gone = [event for event in events if event["event"] == "gone"]
    assert {event["node"] for event in gone} == names
    assert {event["why"] for event in gone} == {"acked"}
    assert len({event["index"] for event in gone}) == 1
    assert gone[0]["index"] > logged[0]["index"]


def test_header_selects_messages_and_each_step_is_one_line(cluster, name):
    one, two, _ = cluster.nodes
    good, bad = "traceparent=00-4bf9-*", "attempt=7"
    for header in (good, bad):
        ctl(two, "trace", "--header", header, "--record", "--for", "10m")

    def steps(header, *words):
        return [line.split()[2] for line in ctl(two, "trace", "--header", header, *words).splitlines()]

    with connect(one) as connection:
        ch = connection.channel()
        ch.queue_declare(name, durable=True, arguments={"x-delivery-limit": 1, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "missing"})
        for headers in ({"traceparent": "00-other-01"}, {"traceparent": "00-4bf9-01", "token": "secret"}, {"attempt": 7}):
            ch.basic_publish("", name, b"x", pika.BasicProperties(headers=headers, delivery_mode=2))
        ch.tx_select()
        for answer in (ch.basic_ack, ch.basic_ack, ch.basic_reject, ch.basic_reject):
            answer(until(lambda: ch.basic_get(name)[0]).delivery_tag)
            ch.tx_commit()
    until(lambda: steps(good, "--verbose").count("gone") == 3 and "stuck" in steps(bad))
    assert steps(good) == ["published", "enqueued", "delivered", "acked"]
    assert sorted(steps(bad)) == ["delivered", "delivered", "enqueued", "published", "requeued", "requeued", "stuck"]
    assert set(steps(good, "--verbose")) == {"published", "logged", "delivered", "acked", "gone"}
    assert trace(two, "--header", good)[0]["headers"] == {"traceparent": "00-4bf9-01"}
    assert "NAME=VALUE" in ctl(two, "trace", "--header", "traceparent", code=65)


def test_why_a_message_is_gone_is_told_while_it_happens(cluster, name):
    one, two, three = cluster.nodes
    dead = f"{name}-dead"
    with connect(one) as connection:
        ch = connection.channel()
        ch.queue_declare(dead)
        arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead, "x-message-ttl": 200}
        ch.queue_declare(name, arguments=arguments)
        with Follow(three, "--message-id", "m", "--for", "10m") as follow:

            def is_watched():
                # The first messages may be published before the watch has come to this node.
                ch.basic_publish("", name, b"x", pika.BasicProperties(message_id="m"))
                return any(event["event"] == "published" for event in follow.seen)

            until(is_watched)
            until(lambda: any(event["event"] == "dead_lettered" for event in follow.seen))
            event = next(event for event in follow.seen if event["event"] == "dead_lettered")
            assert (event["why"], event["queues"], event["queue_name"]) == ("expired", [dead], name)
            until(lambda: any(e["event"] == "gone" and e["why"] == "expired" for e in follow.seen))
            ch.queue_purge(dead)
            until(lambda: any(e["event"] == "gone" and e["why"] == "purged" for e in follow.seen))


def test_what_a_full_queue_refused_and_what_went_with_its_queue_is_told(cluster, name):
    one, two, _ = cluster.nodes
    recorded_everywhere(cluster)
    with connect(one) as connection:
        ch = connection.channel()
        ch.confirm_delivery()
        ch.queue_declare(name, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
        ch.basic_publish("", name, b"x", pika.BasicProperties(message_id=f"{name}-kept"))
        with pytest.raises(pika.exceptions.NackError):
            ch.basic_publish("", name, b"x", pika.BasicProperties(message_id=f"{name}-refused"))
        until(lambda: any(event["event"] == "refused" for event in trace(two, "--message-id", f"{name}-refused")))
        ch.queue_delete(name)
        until(lambda: any(event["event"] == "queue_deleted" for event in trace(two, "--message-id", f"{name}-kept")))
        assert f"{name}-refused" not in json.dumps(trace(two, "--message-id", f"{name}-kept"))


def test_the_firehose_of_a_virtual_host_is_heard_through_all_nodes(cluster, name):
    one, two, three = cluster.nodes
    ctl(one, "trace_on")
    for node in cluster.nodes:
        assert "true" in ctl(node, "list_vhosts", "tracing", "--silent")
    with connect(three) as connection, connect(two) as publisher:
        ch = connection.channel()
        hose = ch.queue_declare("", exclusive=True).method.queue
        ch.queue_bind(hose, "amq.rabbitmq.trace", "#")
        publisher.channel().basic_publish("amq.fanout", "k", b"x")
        method, properties, body = until(lambda: (found := ch.basic_get(hose, auto_ack=True))[0] and found)
        assert (method.routing_key, body) == ("publish.amq.fanout", b"x")
        assert properties.headers["node"] == name_of(two)
    ctl(two, "trace_off")
    assert "true" not in ctl(three, "list_vhosts", "tracing", "--silent")


def test_a_recording_ends_by_itself(cluster, name):
    one = cluster.nodes[0]
    ctl(one, "trace", "--record", "--for", "1s")
    deadline = time.monotonic() + DEADLINE_S
    with connect(cluster.nodes[1]) as connection:
        ch = connection.channel()
        count = 0
        while True:
            count += 1
            ch.basic_publish("", name, b"", pika.BasicProperties(message_id=str(count)))
            if not trace(one, "--message-id", str(count)):
                break
            assert time.monotonic() < deadline
