"""What cannot move on is kept as stuck, and is ordinary backlog."""

import json
import subprocess
import time

import pytest
from harness.cluster import ctl, rows
from harness.federation import until
from test_dead_letters import WAITING, cell, channel_of, receive, send, wait_for

pytestmark = pytest.mark.leveret_only

DROPPED = "dropped the oldest stuck dead letters"


@pytest.fixture(scope="module")
def node(launch):
    with launch("kept", **{"leveret.compatibility": "rabbitmq-4"}).start() as server:
        yield server


def source(channel, name, **arguments):
    """Declares a durable queue whose dead letters go to the missing queue NAME.dead."""
    arguments = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
    channel.declare(name, durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{name}.dead", **arguments})


def reject(channel, queue, count, requeue=False):
    for _ in range(count):
        channel.reject(until(lambda: channel.get(queue, no_ack=False), f"{queue} has a message").delivery_tag, requeue=requeue)


def release(node, name):
    """Declares the target of a `source`, and returns the numbers that it gets."""
    channel_of(node).declare(f"{name}.dead", durable=True)
    wait_for(node, name, "messages_dlx", 0)
    return receive(node, f"{name}.dead", cell(node, f"{name}.dead", "messages"))


@pytest.mark.parametrize("kind", ["classic", "quorum"])
@pytest.mark.parametrize("strategy", [{}, {"dead_letter_strategy": "at-least-once"}], ids=["default", "at-least-once"])
@pytest.mark.parametrize("is_full", [False, True], ids=["unroutable", "refused"])
def test_dead_letter_waits_for_its_target(node, name, kind, strategy, is_full):
    channel = channel_of(node)
    source(channel, name, queue_type=kind, **strategy)
    if is_full:
        channel.declare(f"{name}.dead", durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    send(channel, "", name, range(5))
    reject(channel, name, 5)
    wait_for(node, name, "messages_dlx", 5 - is_full)
    assert (receive(node, f"{name}.dead", 5) if is_full else release(node, name)) == list(range(5))


def test_at_most_once_drops_an_unroutable_dead_letter(node, name):
    channel = channel_of(node)
    source(channel, name, dead_letter_strategy="at-most-once")
    send(channel, "", name, range(2))
    reject(channel, name, 1)
    channel.declare(f"{name}.dead", durable=True)
    reject(channel, name, 1)
    assert receive(node, f"{name}.dead", 1) == [1]
    assert cell(node, name, "messages") == 0


def test_stuck_letters_outlast_their_policy(node, name):
    channel = channel_of(node)
    policy = ("set_policy", name, f"^{name}$", json.dumps({"dead-letter-exchange": "", "dead-letter-routing-key": f"{name}.dead"}))
    channel.declare(name, durable=True)
    ctl(node, *policy)
    send(channel, "", name, range(3))
    reject(channel, name, 3)
    wait_for(node, name, "messages_dlx", 3)
    ctl(node, "clear_policy", name)
    until(lambda: "the queue has no dead-letter exchange" in ctl(node, "doctor", code=None), "doctor names the cause")
    ctl(node, *policy)
    assert release(node, name) == [0, 1, 2]


def test_replay_returns_stuck_letters_to_their_queue(node, name):
    channel = channel_of(node)
    source(channel, name)
    send(channel, "", name, range(3))
    reject(channel, name, 3)
    wait_for(node, name, "messages_dlx", 3)
    subprocess.run([node.binary, "messages", "replay", name, "--data-dir", node.data_dir], check=True, timeout=30)
    wait_for(node, name, "messages_dlx", 0)
    assert receive(node, name, 3) == [0, 1, 2]
    assert release(node, name) == []


def test_cycle_keeps_its_message(node, name):
    channel = channel_of(node)
    source(channel, name, message_ttl=1, dead_letter_routing_key=name)
    send(channel, "", name, range(1))
    wait_for(node, name, "messages_dlx", 1)


def test_default_delivery_limit_keeps_its_messages_across_a_restart_and_a_new_limit(node, name):
    channel = channel_of(node)
    channel.declare(name, durable=True, arguments={"x-queue-type": "quorum"})
    send(channel, "", name, range(1))
    reject(channel, name, 21, requeue=True)
    wait_for(node, name, "messages_dlx", 1)
    assert "default delivery limit" in ctl(node, "doctor", code=None)
    ctl(node, "set_policy", name, f"^{name}$", '{"delivery-limit": -1}')
    node.restart()
    wait_for(node, name, "messages_dlx", 1)
    ctl(node, "set_policy", name, f"^{name}$", json.dumps({"dead-letter-exchange": "", "dead-letter-routing-key": f"{name}.dead"}))
    assert release(node, name) == [0]


def test_delivery_limit_of_the_owner_drops(node, name):
    channel = channel_of(node)
    channel.declare(name, durable=True, arguments={"x-queue-type": "quorum", "x-delivery-limit": 1})
    send(channel, "", name, range(1))
    reject(channel, name, 2, requeue=True)
    wait_for(node, name, "messages", 0)


def test_mandatory_delayed_message_waits_for_a_binding(node, name):
    channel = channel_of(node)
    channel.exchange("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    send(channel, "later", "", [0], headers={"x-delay": 1})
    send(channel, "later", "", [1], headers={"x-delay": 1}, mandatory=True)
    until(lambda: (cell(node, WAITING, "messages"), cell(node, WAITING, "messages_dlx")) == (1, 1), "only the mandatory one stays")
    channel.declare(name, durable=True)
    subprocess.run([node.binary, "messages", "copy", WAITING, "--to", name, "--data-dir", node.data_dir], check=True, timeout=30)
    assert channel.get(name).headers == {"x-delay": 1}
    channel.bind(name, "later")
    message = until(lambda: channel.get(name), "it arrives")
    assert (message.body, message.headers) == (b"1 ", {"x-delay": -1})


def test_length_limit_bounds_the_stuck_letters_and_keeps_the_ready_messages(node, name):
    channel = channel_of(node)
    source(channel, name, max_length=10)
    send(channel, "", name, range(100))
    until(lambda: any(DROPPED in line and name in line and "ERROR" in line for line in node.log().splitlines()), "the error")
    assert release(node, name) == list(range(80, 90))
    assert receive(node, name, 10) == list(range(90, 100))


def test_expired_letters_do_not_make_an_empty_queue_refuse_publishes(node, name):
    channel = channel_of(node)
    source(channel, name, max_length=5, overflow="reject-publish", message_ttl=0)
    for number in range(12):
        send(channel, "", name, [number])
        wait_for(node, name, "messages_ready", 0)
    assert release(node, name) == list(range(12))


def test_length_limit_drops_no_rejected_letter(node, name):
    channel = channel_of(node)
    source(channel, name, max_length=2)
    for number in range(6):
        send(channel, "", name, [number])
        reject(channel, name, 1)
    wait_for(node, name, "messages_dlx", 6)
    assert release(node, name) == list(range(6))


def test_length_limit_drops_no_letter_of_a_queue_that_says_at_least_once(node, name):
    channel = channel_of(node)
    source(channel, name, max_length=2, dead_letter_strategy="at-least-once")
    send(channel, "", name, range(30))
    wait_for(node, name, "messages_dlx", 28)
    assert release(node, name) == list(range(28))


def test_full_target_passes_on_any_number_of_letters(node, name):
    channel = channel_of(node)
    source(channel, f"{name}.dead", max_length=5, overflow="reject-publish-dlx")
    source(channel, name, max_length=5)
    for number in range(60):
        send(channel, "", name, [number])
    wait_for(node, f"{name}.dead", "messages_dlx", 50)
    assert release(node, f"{name}.dead") == list(range(5, 55))


@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
def test_purge_right_after_a_restart_keeps_the_stuck_letters(launch, is_killed):
    count = 20_000
    with launch("purged").start() as node:
        channel = channel_of(node)
        source(channel, "orders", message_ttl=0)
        channel.declare("last", durable=True)
        for number in range(count):
            channel.publish("", "orders", b"%d " % number, delivery_mode=2)
        wait_for(node, "orders", "messages_dlx", count)
        # The confirm follows a sync of all earlier records.
        send(channel_of(node), "", "last", [0])
        node.kill() if is_killed else node.stop()
        node.start()
        assert channel_of(node).call("queue.purge", queue="orders").message_count == 0
        assert cell(node, "orders", "messages_dlx") == count
        assert release(node, "orders") == list(range(count))


@pytest.mark.parametrize("nodes", [1, 3])
def test_expired_queue_with_a_stuck_letter_stops_collecting(launch, cluster_of, nodes):
    node = cluster_of({}).nodes[0] if nodes == 3 else launch("expiring").start()
    channel = channel_of(node)
    source(channel, "brief", expires=1000)
    channel.bind("brief", "amq.fanout")
    send(channel, "amq.fanout", "", range(2))
    reject(channel, "brief", 1)
    deadline = time.monotonic() + 90
    while (names := [row["name"] for row in rows(node, "list_queues", "name")]) == ["brief"]:
        assert time.monotonic() < deadline, "the queue keeps its name"
        time.sleep(0.5)
    (ending,) = names
    send(channel, "amq.fanout", "", range(2, 5))
    assert ending.startswith("amq.ending.") and cell(node, ending, "messages_ready") == 1
    channel.declare("brief.dead", durable=True)
    assert receive(node, "brief.dead", 1) == [0]
    until(lambda: len(rows(node, "list_queues", "name")) == 1, "the queue is deleted")


def test_other_dead_letters_pass_any_number_of_stuck_ones(launch):
    """The bodies are transient, so the letters lie in the pager."""
    count = 70_000
    with launch("many").start() as node:
        channel = channel_of(node)
        channel.declare("source", durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": ""})
        channel.bind("source", "amq.fanout")
        channel.declare("alive", durable=True)
        for number in range(count):
            channel.publish("amq.fanout", "missing", b"%d " % number + bytes(200))
        channel.publish("amq.fanout", "alive", b"7 ")
        assert receive(node, "alive", 1) == [7]
        wait_for(node, "source", "messages_dlx", count)
        channel_of(node).declare("missing", durable=True)
        assert receive(node, "missing", count) == list(range(count))
