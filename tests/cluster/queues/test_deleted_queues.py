"""An explicit delete lets dead letters on their way arrive, and a queue that has ended keeps its policies."""

import json

import pytest
from harness.cluster import ctl, rows
from harness.federation import until
from test_dead_letters import cell, channel_of, receive, send, wait_for
from test_handing_on import dead_letters_to, names, stop_holder_of_target

pytestmark = pytest.mark.leveret_only

ONE_IN_FLIGHT = {"leveret.dead_letters.queue_messages": 1}


@pytest.fixture(params=["standalone", "cluster"])
def node(request, launch, cluster_of):
    if request.param == "cluster":
        yield cluster_of({"cluster.queue_groups": 2, "cluster.silence_ms": 5000, **ONE_IN_FLIGHT}).nodes[0]
    else:
        with launch("node", **ONE_IN_FLIGHT).start() as node:
            yield node


def ended(node):
    return {name for name in names(node) if name.startswith("amq.ending.")}


def reject_all(channel, queue, count):
    channel.consume(queue, tag="worker")
    last = channel.deliveries(count)[-1]
    channel.call("basic.cancel", consumer_tag="worker")
    channel.nack(last.delivery_tag, multiple=True, requeue=False)


def test_delete_lets_letters_arrive_and_counts_the_stuck_ones(node):
    channel, count = channel_of(node), 40
    channel.declare("failed", durable=True)
    for conditions in {}, {"if_unused": True}:
        channel.declare("jobs", durable=True, arguments=dead_letters_to("failed"))
        send(channel, "", "jobs", range(count))
        reject_all(channel, "jobs", count)
        assert channel.delete("jobs", **conditions).message_count == 0
        assert "jobs" not in names(node)
        assert receive(node, "failed", count) == list(range(count))

    channel.declare("jobs", durable=True, arguments=dead_letters_to("failed"))
    channel.declare("results", durable=True)
    send(channel, "", "jobs", range(count))
    worker = channel.wire.channel()
    worker.call("tx.select")
    reject_all(worker, "jobs", count)
    worker.publish("", "results", b"")
    worker.call("tx.commit")
    assert [worker.delete(queue).message_count for queue in ("jobs", "results")] == [0, 1]
    assert receive(node, "failed", count) == list(range(count))

    channel.declare("jobs", durable=True, arguments={"x-max-length": 1, **dead_letters_to("failed")})
    send(channel, "", "jobs", range(count))
    assert channel.delete("jobs").message_count == 1
    assert receive(node, "failed", count - 1) == list(range(count - 1))

    channel.declare("jobs", durable=True, arguments=dead_letters_to("missing"))
    send(channel, "", "jobs", range(3))
    reject_all(channel, "jobs", 3)
    wait_for(node, "jobs", "messages_dlx", 3)
    send(channel, "", "jobs", range(2))
    assert channel.delete("jobs").message_count == 5
    until(lambda: names(node) == {"failed"}, "the deletion of the ending queues")
    assert cell(node, "failed", "messages") == 0


def test_delete_keeps_only_the_letters_of_an_unavailable_target(cluster_of):
    cluster = cluster_of({"cluster.queue_groups": 1})
    node, other = stop_holder_of_target(cluster)
    channel, consumer = channel_of(node), channel_of(other)
    channel.declare("jobs", durable=True, arguments={"x-dead-letter-exchange": ""})
    channel.bind("jobs", "amq.fanout")
    send(channel, "amq.fanout", "missing", range(6, 10))
    reject_all(channel, "jobs", 4)
    wait_for(node, "jobs", "messages_dlx", 4)
    send(channel, "amq.fanout", "target", range(3))
    reject_all(channel, "jobs", 3)
    send(channel, "", "jobs", range(3, 6))
    consumer.qos(1)
    consumer.consume("jobs")
    (held,) = consumer.deliveries(1)
    assert "deleted with 6 " in ctl(other, "delete_queue", "jobs")
    consumer.expect("basic.cancel")
    consumer.reject(held.delivery_tag, requeue=False)
    assert consumer.declare("jobs", durable=True).message_count == 0
    (ending,) = ended(node)
    assert (cell(node, ending, "messages_ready"), cell(node, ending, "consumers")) == (0, 0)
    # The next leader has only the log.
    for each in node, other:
        each.kill()
    cluster.start()
    until(lambda: names(node) == {"jobs", "target"}, "the deletion of the ending queue")
    assert set(receive(node, "target", cell(node, "target", "messages"))) == {0, 1, 2}


def test_ended_queues_follow_the_policies_of_their_name_and_use_up_no_limit(node):
    def dead_letter_to(target):
        definition = {"dead-letter-exchange": "", "dead-letter-routing-key": target, "dead-letter-strategy": "at-least-once"}
        ctl(node, "set_policy", "inboxes", "^inbox$", json.dumps(definition))

    ctl(node, "set_vhost_limits", '{"max-queues": 1}')
    dead_letter_to("missing")
    for number in range(3):
        owner = channel_of(node)
        owner.declare("inbox", exclusive=True)
        send(owner, "", "inbox", [number])
        reject_all(owner, "inbox", 1)
        owner.wire.close()
        until(lambda: "inbox" not in names(node), "the end of the connection")
    assert [row["policy"] for row in rows(node, "list_queues", "policy")] == ["inboxes"] * 3
    channel_of(node).declare("failed", durable=True)
    dead_letter_to("failed")
    assert sorted(receive(node, "failed", 3)) == [0, 1, 2]
    until(lambda: not ended(node), "the deletion of the ending queues")
