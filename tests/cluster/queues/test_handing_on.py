"""A message stays at its source until its destination has it: queues that end, and `reject-publish-dlx`."""

import pytest
from harness.cluster import ctl, rows
from harness.federation import until

from test_dead_letters import AT_LEAST_ONCE, WAITING, cell, channel_of, expiring, leader_of, receive, send, wait_for

pytestmark = pytest.mark.leveret_only

FULL = {"x-max-length": 0, "x-overflow": "reject-publish"}
SMALL_BOUNDS = {f"leveret.dead_letters.{key}": 1 for key in ("queue_messages", "node_bytes", "targets")}


def dead_letters_to(target):
    return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target}


def passing_on_to(target):
    return {"x-max-length": 0, "x-overflow": "reject-publish-dlx", **dead_letters_to(target)}


def names(node, listing="list_queues"):
    return {row["name"] for row in rows(node, listing, "name")}


def declare_delayed(channel, queue, **fields):
    channel.exchange("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"}, **fields)
    channel.bind(queue, "later")


def stop_holder_of_target(cluster):
    """Declares the queue `target` with one replica, and stops that replica's node. Returns the other nodes."""
    channel_of(cluster.nodes[0]).declare("target", durable=True, arguments={"x-queue-type": "quorum", "x-quorum-initial-group-size": 1})
    holder = leader_of(cluster.nodes, "target")
    holder.stop()
    return [node for node in cluster.nodes if node is not holder]


@pytest.fixture(params=["standalone", "cluster"])
def node(request, launch, cluster_of):
    if request.param == "cluster":
        # A long timeout keeps a loaded machine from causing a failover, which may repeat dead letters.
        yield cluster_of({"cluster.queue_groups": 2, "cluster.silence_ms": 5000}).nodes[0]
    else:
        with launch("node").start() as node:
            yield node


def test_queues_end_after_their_dead_letters_have_arrived(cluster_of):
    cluster = cluster_of({"cluster.queue_groups": 1})
    node, other = stop_holder_of_target(cluster)
    channel = channel_of(node)
    channel.declare("expires", durable=True, arguments=expiring("target") | AT_LEAST_ONCE)
    send(channel, "", "expires", [0])
    # An argument could let the queue expire before it has the message.
    ctl(node, "set_policy", "expires", "^expires$", '{"expires": 1000}')
    for number, (queue, fields) in enumerate({"auto": {"auto_delete": True}, "owned": {"exclusive": True}}.items(), 1):
        owner = channel_of(node)
        owner.declare(queue, arguments=dead_letters_to("target"), **fields)
        send(owner, "", queue, [number])
        owner.consume(queue)
        owner.reject(owner.deliveries(1)[0].delivery_tag, requeue=False)
        owner.wire.close()
    successor = channel_of(node)
    assert successor.declare("owned", exclusive=True).message_count == 0
    successor.wire.close()
    orphan = channel_of(other)
    orphan.declare("orphaned", exclusive=True, arguments=expiring("target"))
    send(orphan, "", "orphaned", [3])
    # This queue has no dead letters, and expires after the first one would have.
    channel.declare("clock", arguments={"x-expires": 1500})
    until(lambda: "clock" not in names(node), "the expiry")
    other.stop()
    cluster.start()
    # `node` was in a minority, and may still refuse clients.
    channel = channel_of(other)
    channel.consume("target", no_ack=True)
    sources = {}
    while len(sources) < 4:
        letter = channel.deliveries(1, timeout=30)[0]
        sources[int(letter.body)] = letter.headers["x-first-death-queue"]
    assert sources == dict(enumerate(["expires", "auto", "owned", "orphaned"]))
    until(lambda: names(other) == {"target"}, "the deletion of the sources")


def test_max_bytes_of_the_vhost_bounds_its_ending_queues(node):
    ctl(node, "set_vhost_limits", '{"max-bytes": 4000}')
    for _ in range(4):
        owner = channel_of(node)
        owner.declare("inbox", exclusive=True, arguments=dead_letters_to("missing") | AT_LEAST_ONCE)
        send(owner, "", "inbox", [0], padding=998)
        owner.reject(owner.get("inbox", no_ack=False).delivery_tag, requeue=False)
        owner.wire.close()
        until(lambda: "inbox" not in names(node), "the end of the connection")
    until(lambda: "a virtual host is above its limit max-bytes" in node.log(), "the block of the publishers")
    channel_of(node).delete(min(names(node)))
    channel_of(node).declare("missing")
    until(lambda: names(node) == {"missing"}, "the deletion of the ending queues")


def test_unused_queues_wait_for_a_route(node):
    channel, owner = channel_of(node), channel_of(node)
    arguments = expiring("missing") | AT_LEAST_ONCE
    for number, (queue, fields) in enumerate({"auto": {"auto_delete": True}, "again": {"auto_delete": True}, "owned": {"exclusive": True}}.items()):
        owner.declare(queue, arguments=arguments, **fields)
        send(owner, "", queue, [number])
        wait_for(node, queue, "messages_dlx", 1)
        owner.consume(queue)
    owner.wire.close()
    until(lambda: "owned" not in names(node), "the end of the connection")
    channel.declare("auto", passive=True)
    channel.declare("again", auto_delete=True, arguments=arguments)
    channel.declare("missing")
    assert sorted(receive(node, "missing", 3)) == [0, 1, 2]
    until(lambda: names(node) <= {"missing", "again"}, "the deletion of the queues that were not declared again")
    assert "again" in names(node)


def test_auto_delete_exchange_waits_for_its_delayed_messages(node):
    channel = channel_of(node)
    for queue in "first", "second":
        channel.declare(queue, durable=True)
    declare_delayed(channel, "first", auto_delete=True)
    # A message that falls due between the two bindings is dropped, so the due times cover a long span.
    for number in range(40):
        send(channel, "later", "", [number], headers={"x-delay": 1000 + 500 * number})
    channel.delete("first")
    declare_delayed(channel, "second", auto_delete=True)
    start, *rest = receive(node, "second", 3)
    assert rest == [start + 1, start + 2]
    channel.call("queue.purge", queue=WAITING)
    send(channel, "later", "", [40], headers={"x-delay": 200})
    channel.delete("second")
    until(lambda: "later" not in names(node, "list_exchanges"), "the deletion of the exchange")
    assert names(node) == set()


@pytest.mark.parametrize("auto_delete", [True, False], ids=["last binding", "if-unused"])
def test_temporary_exchange_keeps_its_delayed_messages(node, auto_delete):
    channel = channel_of(node)
    channel.declare("first", durable=True)
    channel.exchange("later", "x-delayed-message", auto_delete=auto_delete, arguments={"x-delayed-type": "fanout"})
    channel.bind("first", "later")
    send(channel, "later", "", [0], headers={"x-delay": 3_600_000})
    channel.delete("first")
    if not auto_delete:
        channel.call("exchange.delete", exchange="later", if_unused=True)
    assert channel.call("queue.purge", queue=WAITING).message_count == 1
    until(lambda: "later" not in names(node, "list_exchanges"), "the deletion of the exchange")


@pytest.mark.parametrize("bounds", [{}, SMALL_BOUNDS], ids=["default", "small"])
def test_refused_messages_wait_for_the_next_queue_across_a_restart(cluster_of, bounds):
    cluster = cluster_of({"cluster.queue_groups": 1, **bounds})
    node, other = stop_holder_of_target(cluster)
    channel = channel_of(node)
    channel.declare("first", durable=True, arguments=passing_on_to("second"))
    channel.declare("second", durable=True, arguments=passing_on_to("target"))
    channel.declare("source", durable=True, arguments=expiring("first"))
    declare_delayed(channel, "first")
    send(channel, "", "source", [40])
    until(lambda: cell(node, "second", "messages_dlx"), "a stuck dead letter")
    send(channel, "later", "", range(40), headers={"x-delay": 1})
    send(channel, "", "source", range(41, 80))
    channel.publish("", "first", b"80 ", delivery_mode=2)
    channel.expect("basic.nack")
    node.stop()
    other.stop()
    cluster.start()
    channel, seen = channel_of(node), set()
    channel.consume("target", no_ack=True)
    while len(seen) < 81:
        seen.add(int(channel.deliveries(1, timeout=30)[0].body))


def test_new_dead_letters_stay_behind_those_that_waited_for_their_target(cluster_of):
    cluster = cluster_of({"cluster.queue_groups": 1, "cluster.silence_ms": 5000})
    nodes = stop_holder_of_target(cluster)
    node, (holder,) = nodes[0], [it for it in cluster.nodes if it not in nodes]
    channel, sent = channel_of(node), [0]
    channel.declare("source", durable=True, arguments=expiring("target"))
    send(channel, "", "source", [0])
    wait_for(node, "source", "messages_dlx", 1)
    holder.start(wait=False)

    def has_returned():
        sent.append(len(sent))
        send(channel, "", "source", sent[-1:])
        return any(row["name"] == "source" and row["messages_dlx"] == 0 for row in rows(node, "list_queues", "name", "messages_dlx"))

    until(has_returned, "the waiting dead letters have arrived")
    channel.consume("target", no_ack=True)
    arrived = {}
    while len(arrived) < len(sent):
        arrived.setdefault(int(channel.deliveries(1, timeout=30)[0].body))
    assert list(arrived) == sent


def test_second_hop_waits_for_room_as_the_first_would(node):
    channel = channel_of(node)
    channel.declare("target", durable=True, arguments=FULL | {"x-max-length": 1})
    channel.declare("overflows", durable=True, arguments=passing_on_to("target"))
    channel.declare("source", durable=True, arguments=expiring("overflows") | AT_LEAST_ONCE)
    declare_delayed(channel, "overflows")
    send(channel, "later", "", range(5), headers={"x-delay": 1})
    send(channel, "", "source", range(5, 10))
    # Once letters are stuck in the second queue, the later ones stay in their sources.
    until(lambda: sum(row["messages_dlx"] for row in rows(node, "list_queues", "messages_dlx")) == 9, "nine stuck messages")
    assert sorted(receive(node, "target", 10)) == list(range(10))
    for queue in WAITING, "source", "overflows", "target":
        wait_for(node, queue, "messages", 0)
