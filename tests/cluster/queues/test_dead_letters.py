"""Dead letters and due messages whose targets are many, full, missing or down, and planned changes of leader."""

import json
import signal

import pytest
from harness import management
from harness.cluster import balance_leaders, ctl, name_of, rows
from harness.federation import until
from wire import Broker, Refused, Wire

pytestmark = pytest.mark.leveret_only

WAITING = "amq.delayed.later"
AT_LEAST_ONCE = {"x-queue-type": "quorum", "x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}


def channel_of(node):
    channel = Wire.opened(Broker(node.host, node.port, "guest", "guest", "/")).channel()
    channel.confirm()
    return channel


def expiring(target, ttl_ms=1):
    return {"x-message-ttl": ttl_ms, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": target}


def send(channel, exchange, key, numbers, padding=0, **properties):
    for number in numbers:
        channel.publish(exchange, key, b"%d " % number + bytes(padding), delivery_mode=2, **properties)
    confirmed = 0
    while confirmed < len(numbers):
        confirmed += channel.settled()


def receive(node, queue, count):
    channel = channel_of(node)
    channel.consume(queue, no_ack=True)
    numbers = [int(channel.deliveries(1, timeout=60)[0].body.partition(b" ")[0]) for _ in range(count)]
    channel.wire.close()
    return numbers


def cell(node, queue, column):
    return next(row[column] for row in rows(node, "list_queues", "name", column) if row["name"] == queue)


def wait_for(node, queue, column, value):
    until(lambda: cell(node, queue, column) == value, f"{column} of {queue} is {value}")


def leader_of(nodes, queue):
    name = until(lambda: cell(nodes[0], queue, "leader"), f"{queue} has a leader")
    return next(node for node in nodes if name_of(node) == name)


def test_unroutable_dead_letters_are_shown_and_let_others_pass(launch):
    managed = management.start(launch)
    with managed.server as node:
        channel = channel_of(node)
        channel.declare("source", durable=True, arguments={"x-message-ttl": 1, "x-dead-letter-exchange": "", **AT_LEAST_ONCE})
        channel.bind("source", "amq.fanout")
        channel.declare("alive")
        send(channel, "amq.fanout", "removed", range(40))
        until(lambda: "dead letters or due messages are stuck" in node.log(), "the warning")
        send(channel, "amq.fanout", "alive", range(100))
        assert receive(node, "alive", 100) == list(range(100))
        managed.api.eventually("/queues/%2F/source", lambda queue: (queue["messages"], queue["messages_dlx"]) == (40, 40))
        assert cell(node, "source", "messages") == 40
        assert b'leveret_queue_messages_stuck{vhost="/",queue="source"} 40' in managed.metrics.send("GET", "/metrics").body
        assert "dead_letters_stuck" in [finding["kind"] for finding in managed.api.get("/doctor").json["findings"]]
        with pytest.raises(Refused):
            channel_of(node).delete("source", if_empty=True)
        channel.declare("removed")
        assert sorted(receive(node, "removed", 40)) == list(range(40))
        wait_for(node, "source", "messages", 0)


def fill_one_of_two_targets(node):
    """Makes 100 messages due for the queues `free` and `full`. The latter takes five."""
    channel = channel_of(node)
    channel.exchange("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    for queue, arguments in ("free", {}), ("full", {"x-max-length": 5, "x-overflow": "reject-publish"}):
        channel.declare(queue, durable=True, arguments=arguments)
        channel.bind(queue, "later")
    for end in 50, 100:
        send(channel, "later", "", range(end - 50, end), headers={"x-delay": 1})
        wait_for(node, "free", "messages", end)
    wait_for(node, WAITING, "messages", 95)


def check_each_target_has_each_once(node):
    assert sorted(receive(node, "full", 100)) == list(range(100))
    wait_for(node, WAITING, "messages_persistent", 0)
    assert [cell(node, queue, "messages") for queue in ("free", "full")] == [100, 0]


def test_due_messages_wait_for_a_full_target_across_a_restart(launch):
    with launch("node").start() as node:
        fill_one_of_two_targets(node)
        node.restart()
        check_each_target_has_each_once(node)
        channel = channel_of(node)
        send(channel, "later", "", range(20), headers={"x-delay": 1})
        wait_for(node, WAITING, "messages_dlx", 15)
        # A purge misses a message whose retry is in flight.
        assert channel.call("queue.purge", queue=WAITING).message_count in (14, 15)


def test_planned_changes_of_leader_repeat_nothing(cluster_of):
    nodes = cluster_of({"cluster.queue_groups": 1, "leveret.worker_threads": 8, "cluster.silence_ms": 5000}).nodes
    channel, count = channel_of(nodes[0]), 12_000
    channel.declare("target", durable=True)
    channel.declare("source", durable=True, arguments=expiring("target", 3_600_000))
    send(channel, "", "source", range(count))

    def overflow(length):
        """Returns the source's leader while it dead-letters all but `length` messages."""
        leader = leader_of(nodes, "source")
        ctl(leader, "set_policy", "limit", "^source$", json.dumps({"max-length": length}))
        return leader

    drained = overflow(count // 2)
    ctl(drained, "drain")
    ctl(drained, "revive")
    overflow(0).restart()
    wait_for(nodes[0], "source", "messages_persistent", 0)
    assert cell(nodes[0], "target", "messages") == count
    assert receive(nodes[0], "target", count) == list(range(count))

    fill_one_of_two_targets(nodes[0])
    leader_of(nodes, WAITING).restart()
    for node in nodes:
        wait_for(node, WAITING, "messages_dlx", 95)
    check_each_target_has_each_once(nodes[0])


@pytest.mark.parametrize("fault", ("kill", "freeze"))
def test_unavailable_target_holds_back_only_its_own_dead_letters(cluster_of, fault):
    # The frozen node stays the target's leader, so dead letters are sent to it.
    cluster = cluster_of({"cluster.queue_groups": 1, "cluster.silence_ms": 5000})
    nodes, sources = cluster.nodes, [f"source{at}" for at in range(5)]
    # Otherwise the sources' leader could move to the node that fails, and a failover may repeat letters.
    balance_leaders(nodes)
    channel = channel_of(nodes[0])
    channel.declare("arrived", durable=True)
    node = leader_of(nodes, "arrived")
    channel = channel_of(node)
    for target in (f"target{at}" for at in range(20)):
        channel.declare(target, durable=True, arguments={"x-queue-type": "quorum", "x-quorum-initial-group-size": 1})
        if (holder := leader_of(nodes, target)) is not node:
            break
    channel.declare("other", durable=True, arguments=expiring("arrived"))
    for at, source in enumerate(sources):
        channel.declare(source, durable=True, arguments=expiring(target, 3_600_000))
        send(channel, "", source, range(at, 100, 5), padding=500_000)
    rejecter = channel_of(node)
    tags = [rejecter.get(source, no_ack=False).delivery_tag for source in sources for _ in range(20)]
    holder.kill() if fault == "kill" else holder.signal(signal.SIGSTOP)
    rejecter.nack(tags[-1], multiple=True, requeue=False)
    rejecter.put("other", b"7 ")
    assert receive(node, "arrived", 1) == [7]
    wait_for(node, "source0", "messages_dlx", 20)
    cluster.start() if fault == "kill" else holder.signal(signal.SIGCONT)
    wait_for(node, target, "messages", 100)
    numbers = receive(node, target, 100)
    for at in range(5):
        assert [number for number in numbers if number % 5 == at] == list(range(at, 100, 5))


def test_due_messages_wait_for_a_limit_that_arrives_while_they_are_in_flight(cluster_of):
    cluster = cluster_of({"cluster.queue_groups": 1, "cluster.silence_ms": 5000})
    nodes, single = cluster.nodes, {"x-queue-type": "quorum", "x-quorum-initial-group-size": 1}
    balance_leaders(nodes)
    channel_of(nodes[0]).exchange("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    node = leader_of(nodes, WAITING)
    channel, held = channel_of(node), {}
    for queue in (f"target{at}" for at in range(20)):
        channel.declare(queue, durable=True, arguments=single)
        holder = leader_of(nodes, queue)
        held.setdefault(name_of(holder), []).append(queue)
        if holder is not node and len(held[name_of(holder)]) == 2:
            break
    # The two queues share a group, and so one entry for each message.
    free, full = held[name_of(holder)]
    channel.declare("witness", durable=True)
    for queue in free, full, "witness":
        channel.bind(queue, "later")
    holder.signal(signal.SIGSTOP)
    send(channel, "later", "", range(10), headers={"x-delay": 1})
    receive(node, "witness", 10)
    holder.kill()
    until(lambda: "node is gone" in node.log(), "the exit is noticed")
    ctl(node, "set_policy", "limit", f"^{full}$", json.dumps({"max-length": 2, "overflow": "reject-publish"}))
    cluster.start()
    until(lambda: cell(node, full, "messages"), "the first messages arrive")
    ctl(node, "clear_policy", "limit")
    wait_for(node, WAITING, "messages_persistent", 0)
    for queue in full, free:
        got = list(iter(lambda queue=queue: channel.get(queue, no_ack=True), None))
        assert {int(message.body) for message in got} == set(range(10))
        unmarked = [message.body for message in got if not message.redelivered]
        assert len(unmarked) == len(set(unmarked))


def test_dead_letter_reaches_more_queues_than_one_entry_can_name(cluster_of, tmp_path):
    node = cluster_of({"cluster.queue_groups": 1, "cluster.silence_ms": 5000}).nodes[0]
    names, path = [f"q{at}" for at in range(66_000)], tmp_path / "definitions.json"
    channel = channel_of(node)
    for first in range(0, len(names), 1000):
        # Binding all queues to one exchange takes much longer.
        part, exchange = names[first : first + 1000], f"part{first}"
        channel.exchange(exchange, "fanout", durable=True)
        channel.call("exchange.bind", destination=exchange, source="amq.fanout")
        binding = {"vhost": "/", "source": exchange, "destination_type": "queue", "routing_key": ""}
        queues = [{"vhost": "/", "name": name, "durable": True} for name in part]
        path.write_text(json.dumps({"queues": queues, "bindings": [{"destination": name, **binding} for name in part]}))
        ctl(node, "import_definitions", str(path))
    channel.declare("source", durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "amq.fanout"})
    send(channel, "", "source", [7])
    for name in [*names[::6000], names[-1]]:
        assert receive(node, name, 1) == [7]
