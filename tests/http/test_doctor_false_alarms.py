"""`doctor` and the view of calls raise no alarm about healthy clients, and blame no healthy node."""

import json
import signal
import time

import pytest
from harness.cluster import name_of
from harness.doctor import connect, find, poll
from harness.federation import until
from harness.management import start

pytestmark = pytest.mark.leveret_only


@pytest.fixture
def node(launch):
    with (node := start(launch)).server:
        yield node


def test_unroutable_names_the_exchanges_of_clients_that_have_left(node):
    client = connect(node.server)
    for exchange in "celery.pidbox", "celeryev", "scheduler_fanout", "orders":
        client.exchange(exchange, "fanout")

    def drop(*exchanges):
        publisher = connect(node.server)
        for exchange in exchanges:
            publisher.publish(exchange, "", b"{}")
            publisher.settled()
        publisher.wire.close()
        return [found for found in node.api.get("/doctor").json["findings"] if found["kind"] == "unroutable"]

    assert drop("celery.pidbox", "celeryev") == []
    (notice,) = drop("scheduler_fanout")
    assert notice["severity"] == "notice" and "1 to exchange 'scheduler_fanout'" in str(notice["evidence"])
    # The exchange of a topic ends with its last listener.
    client.call("exchange.delete", exchange="scheduler_fanout")
    until(lambda: 'exchange="scheduler_fanout"' not in node.metrics.send("GET", "/metrics/per-object").body.decode(), "its counters are gone")
    assert drop() == [notice]
    (warning,) = drop("orders")
    assert warning["severity"] == "warning" and "1 to exchange 'orders', 1 to exchange 'scheduler_fanout'" in str(warning["evidence"])


def test_busy_workers_that_poll_are_offered_no_purge(node):
    client, worker, visitor = (connect(node.server) for _ in range(3))
    for queue in "manual", "automatic", "visited", "unread":
        client.declare(queue, durable=True)
        client.put(queue, b"1", b"2")
    worker.get("manual", no_ack=False)
    worker.get("automatic")
    visitor.get("visited")
    visitor.wire.close()

    def purged(findings):
        return [found["queue"] for found in findings if "purge" in json.dumps(found)]

    assert purged(node.api.get("/doctor").json["findings"]) == ["unread"]
    findings = poll(node.server, lambda findings: len({found.get("queue") for found in findings} - {None}) == 4, None)
    assert purged(findings) == ["unread"]
    assert {found["queue"] for found in findings if found["kind"] == "no_consumer"} == {"visited", "unread"}
    assert find(node.server, "queue_stalled", "1 polling client")["severity"] == "notice"


def test_view_of_calls_blames_only_the_node_that_hung(three):
    hung, healthy, _ = three.nodes
    api = three.apis[1]
    api.put("/calls/%2F")
    channel = connect(healthy).wire.channel()
    channel.declare("service")

    def call():
        """Makes a call, and returns the gaps. A summary makes each node poll its peers."""
        channel.publish("", "service", reply_to="replies", correlation_id=str(len(calls)))
        calls.append(channel.get("service"))
        return api.get("/calls/%2F/summary").json["gaps"]

    calls = []
    assert call() == []
    hung.signal(signal.SIGSTOP)
    try:
        # The length of the fault: the other nodes keep their sightings for 10 s.
        end = time.monotonic() + 13
        while time.monotonic() < end:
            assert all(name_of(hung) in gap for gap in call())
            time.sleep(0.5)
    finally:
        hung.signal(signal.SIGCONT)
    until(lambda: three.apis[0].get("/doctor").json["result"] != "serious", "the node is back")
    gaps = call()
    assert any("was paused" in gap for gap in gaps)
    assert not [gap for gap in gaps for node in three.nodes[1:] if name_of(node) in gap]
