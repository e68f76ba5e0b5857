"""Every behaviour is the same through any node, and outlives the leader that it hangs on."""

import contextlib
import json
import shutil
import signal
import socket
import struct
import subprocess
import threading
import time

import pika
import pytest
from harness.benchmark import report_figure
from harness.cluster import Cluster, balance_leaders, equal_mirrors, rows, status
from harness.options import kind
from harness.switches import missing_tool
from wire import Broker, Refused, Wire

DEADLINE_S = 60
MIRRORED = {"x-ha-policy": "all"}
STREAM = {"x-queue-type": "stream"}
PERSISTENT = pika.BasicProperties(delivery_mode=2)
REPLIES = "amq.rabbitmq.reply-to"
# So many that each node leads some, whatever their names are: these choose one of eight groups, and a node may lead only two.
MANY = 40
EXPIRES_MS = 2000
# SO_LINGER: a socket that is closed with this is reset, and the node does not read to its end first.
RESET = struct.pack("ii", 1, 0)


@pytest.fixture(scope="module")
def trio(pytestconfig, tmp_path_factory):
    """Three nodes that the tests of this file share; what a test has killed is started again after it."""
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a cluster is made of the leveret binary")
    # The tests of alarms here are those of the cluster-wide alarm; test_sick_node.py has the default.
    # By default, a node leads its own clients' temporary queues. These tests also need some that other nodes lead.
    settings = {"cluster.alarm_scope": "cluster", "queue_leader_locator": "balanced"}
    made = Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("semantics") / "cluster", **settings)
    try:
        yield made.start()
    finally:
        made.close()


@pytest.fixture
def nodes(trio, request):
    yield trio.nodes
    print(trio.report(30))
    trio.start()
    for node in trio.nodes:
        node.wait_serving()
    equal_mirrors(trio.nodes)


@pytest.fixture
def open_channel():
    """Channels on connections of their own, which end with the test."""
    connections = []

    def open_channel(node):
        parameters = pika.URLParameters(node.url())
        parameters.blocked_connection_timeout = DEADLINE_S
        connections.append(pika.BlockingConnection(parameters))
        return connections[-1].channel()

    yield open_channel
    for connection in connections:
        try:
            connection.close()
        except (pika.exceptions.AMQPError, OSError):
            # Its node was killed.
            pass


def until(condition, what, seconds=DEADLINE_S):
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, f"waited {seconds} s in vain: {what}"
        time.sleep(0.02)
    return value


def ctl(node, *arguments):
    command = [node.binary, "ctl", "--data-dir", str(node.data_dir), "--quiet", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
    return done.stdout


def leaders(node, names):
    """The number of the node that leads each queue, by name."""
    by_name = {row["name"]: row["leader"] for row in rows(node, "list_queues", "name", "leader")}
    return {name: int(by_name[name][4]) - 1 for name in names if by_name.get(name)}


def declare(channel, names, **options):
    for name in names:
        channel.queue_declare(name, **{"durable": True, "arguments": MIRRORED, **options})


def count(channel, name):
    return channel.queue_declare(name, passive=True).method.message_count


def exists(node, name):
    return not gone(node, [name])


def gone(node, names):
    """Whether none of these queues is there."""
    return {row["name"] for row in rows(node, "list_queues", "name")}.isdisjoint(names)


def turn(channel, seconds=0.05):
    channel.connection.process_data_events(time_limit=seconds)


def led_elsewhere(nodes, names, at):
    """Kills the node that is none of `at`, once it leads some of the queues (leaders spread by and by); says which."""
    victim = next(node for node in range(3) if node not in at)

    def led():
        return [name for name, leader in leaders(nodes[at[0]], names).items() if leader == victim]

    moved = until(led, "the node leads nothing")
    nodes[victim].kill()
    return moved


def some_of(nodes, names, number):
    """So many of the names, once the last node leads some of all: half of them at most are such. Leaders spread by and by."""

    def led():
        return [name for name, leader in leaders(nodes[0], names).items() if leader == 2]

    there = until(led, "the last node leads nothing")[: number // 2]
    return there + [name for name in names if name not in there][: number - len(there)]


def kill_a_leader(nodes, names):
    """Kills the last node, which leads some of them."""
    until(lambda: 2 in leaders(nodes[0], names).values(), "the last node leads nothing any more")
    nodes[2].kill()


class Collector:
    """Consumes on a channel; notes what comes, and holds it, or acknowledges it if it `settles`."""

    def __init__(self, channel, queues, arguments=None, auto_ack=False, settles=False):
        self.channel, self.got, self.cancelled, self.settles = channel, [], [], settles
        channel.add_on_cancel_callback(lambda frame: self.cancelled.append(frame.method.consumer_tag))
        self.tags = [channel.basic_consume(queue, self.note, auto_ack, arguments=arguments) for queue in queues]

    def note(self, _, method, properties, body):
        self.got.append((method, properties, body))
        if self.settles:
            self.channel.basic_ack(method.delivery_tag)

    def wait(self, number, what):
        until(lambda: turn(self.channel) or len(self.got) >= number, f"{number} {what}, got {len(self.got)}")

    def bodies(self):
        return [body for _, _, body in self.got]


def asked(client, server, queue):
    """A client has sent a request over the queue: what collects its direct replies, and their address."""
    replies = Collector(client, [REPLIES], auto_ack=True)
    client.basic_publish("", queue, b"request", pika.BasicProperties(reply_to=REPLIES))
    _, properties, _ = until(lambda: (got := server.basic_get(queue, True))[0] and got, "the request")
    return replies, properties.reply_to


def replied(server, address, body, mandatory):
    """Whether a reply was confirmed, and neither returned nor refused."""
    try:
        server.basic_publish("", address, body, mandatory=mandatory)
    except (pika.exceptions.UnroutableError, pika.exceptions.NackError):
        return False
    return True


def test_a_transaction_over_many_groups(nodes, open_channel, name):
    names = [f"{name}-{at}" for at in range(MANY)]
    channel, other = open_channel(nodes[0]), open_channel(nodes[1])
    declare(channel, names)
    names = some_of(nodes, names, 12)
    channel.basic_publish("", names[0], b"held", PERSISTENT)
    got = until(lambda: channel.basic_get(names[0])[0], "a message")
    channel.tx_select()
    for at, queue in enumerate(names):
        channel.basic_publish("", queue, b"%d" % at, PERSISTENT)
    channel.basic_ack(got.delivery_tag)
    assert [count(other, queue) for queue in names] == [0] * 12
    channel.tx_commit()
    assert [count(other, queue) for queue in names] == [1] * 12
    channel.basic_publish("", names[1], b"forgotten", PERSISTENT)
    channel.tx_rollback()
    # A commit that comes while leaders change is answered, and done once.
    for queue in names:
        channel.basic_publish("", queue, b"second", PERSISTENT)
    kill_a_leader(nodes, names)
    channel.tx_commit()
    assert [count(other, queue) for queue in names] == [2] * 12


def test_direct_replies_reach_a_client_of_another_node(nodes, open_channel, name):
    client, server, third = (open_channel(node) for node in nodes)
    declare(client, [name])
    replies, address = asked(client, server, name)
    for at, channel in enumerate((server, third, server)):
        channel.basic_publish("", address, b"%d" % at)
        replies.wait(at + 1, "replies")
    assert replies.bodies() == [b"0", b"1", b"2"]
    # A large one comes in several frames, the last of which is read again once the client's node has answered.
    server.confirm_delivery()
    large = b"x" * 500_000
    server.basic_publish("", address, large, mandatory=True)
    replies.wait(4, "replies")
    assert replies.bodies()[3] == large
    client.connection.close()
    for body in (b"late", large):
        with pytest.raises(pika.exceptions.UnroutableError):
            server.basic_publish("", address, body, mandatory=True)
    # Nobody misses it: it is confirmed, as whatever has no route.
    server.basic_publish("", address, b"late")


@pytest.mark.parametrize("mandatory", [True, False], ids=["mandatory", "confirmed"])
@pytest.mark.parametrize("home", [0, 1], ids=["same-node", "other-node"])
def test_no_direct_reply_is_lost_on_a_client_that_does_not_read(nodes, open_channel, name, home, mandatory):
    client, server = open_channel(nodes[home]), open_channel(nodes[0])
    declare(client, [name])
    replies, address = asked(client, server, name)
    server.confirm_delivery()
    sent = [b"%d " % at + bytes(1 << 20) for at in range(100)]
    taken = [body for body in sent if replied(server, address, body, mandatory)]
    # As many as 64 MiB wait for a client, and what the sockets hold.
    assert 60 < len(taken) < len(sent)
    replies.wait(len(taken), "replies")
    assert replies.bodies() == taken
    assert replied(server, address, b"last", mandatory)
    replies.wait(len(taken) + 1, "replies")


@pytest.mark.parametrize("hangs", [False, True], ids=["killed", "hangs"])
def test_direct_replies_come_back_from_a_node_that_is_lost(nodes, open_channel, name, hangs):
    client, server = open_channel(nodes[2]), open_channel(nodes[0])
    declare(client, [name])
    _, address = asked(client, server, name)
    server.confirm_delivery()
    taken = [replied(server, address, b"reply", mandatory=True)]
    end = threading.Timer(0.5, lambda: nodes[2].signal(signal.SIGSTOP) if hangs else nodes[2].kill())
    end.start()
    try:
        slowest_s, deadline = 0, time.monotonic() + DEADLINE_S
        while taken[-50:] != [False] * 50:
            began = time.monotonic()
            assert began < deadline, "replies to a lost node are taken"
            taken.append(replied(server, address, b"reply", mandatory=True))
            slowest_s = max(slowest_s, time.monotonic() - began)
    finally:
        end.join()
        if hangs:
            nodes[2].signal(signal.SIGCONT)
    # All until then, and none after it.
    assert taken[0] and taken == sorted(taken, reverse=True)
    report_figure("slowest reply", slowest_s, 10)


@pytest.mark.parametrize(
    ("lacks", "alarm", "raise_it", "lift_it"),
    (
        ("memory", "Memory", "set_vm_memory_high_watermark absolute 1", "set_vm_memory_high_watermark 0.9"),
        ("disk", "Free disk space", "set_disk_free_limit 1000000GB", "set_disk_free_limit 1MB"),
    ),
    ids=("memory", "disk"),
)
def test_an_alarm_of_one_node_blocks_publishers_of_all(nodes, open_channel, name, lacks, alarm, raise_it, lift_it):
    channel = open_channel(nodes[1])
    declare(channel, [name])
    told = []
    channel.connection.add_on_connection_blocked_callback(lambda _, frame: told.append(frame.method.reason))
    channel.connection.add_on_connection_unblocked_callback(lambda *_: told.append(None))
    for end in ("lifted", "killed"):
        told.clear()
        ctl(nodes[0], *raise_it.split())
        until(lambda: f"{alarm} alarm on node node1@127.0.0.1" in ctl(nodes[2], "status"), "the alarm")

        def publish_until_blocked():
            channel.basic_publish("", name, b"x")
            turn(channel)
            return told

        until(publish_until_blocked, "connection.blocked")
        assert told == [f"low on {lacks}"]
        if end == "lifted":
            ctl(nodes[0], *lift_it.split())
        else:
            nodes[0].kill()
        until(lambda: turn(channel) or told[-1] is None, "connection.unblocked")
    channel.confirm_delivery()
    channel.basic_publish("", name, b"y", mandatory=True)


def test_a_channels_window_holds_over_queues_of_many_leaders(nodes, open_channel, name):
    names = [f"{name}-{at}" for at in range(MANY)]
    publisher, channel = open_channel(nodes[0]), open_channel(nodes[1])
    declare(publisher, names)
    names = some_of(nodes, names, 12)
    channel.basic_qos(prefetch_count=5, global_qos=True)
    consumer = Collector(channel, names)
    publisher.confirm_delivery()
    for number in range(4):
        for queue in names:
            publisher.basic_publish("", queue, b"%d" % number, PERSISTENT)
    consumer.wait(5, "deliveries")

    def held():
        turn(channel, 0.1)
        return len(consumer.got)

    assert held() == 5
    channel.basic_ack(consumer.got[0][0].delivery_tag)
    consumer.wait(6, "deliveries")
    assert held() == 6
    kill_a_leader(nodes, names)
    for done in range(1, 48):
        consumer.wait(min(done + 5, 48), "deliveries")
        assert held() <= done + 5
        channel.basic_ack(consumer.got[done][0].delivery_tag)
    seen = [(method.routing_key, body) for method, _, body in consumer.got]
    assert len(set(seen)) == len(seen) == 48


@pytest.mark.parametrize("consumer_on", ("leader", "other"))
def test_an_auto_delete_queue_goes_with_the_node_of_its_last_consumer(nodes, open_channel, name, consumer_on):
    # So many that each node leads some, and does not lead some.
    names = [f"{name}-{at}" for at in range(MANY)]
    declare(open_channel(nodes[0]), names, auto_delete=True, durable=False)
    # Of these nobody ever was a consumer: they stay.
    idle = [f"{name}-idle-{at}" for at in range(3)]
    declare(open_channel(nodes[0]), idle, auto_delete=True, durable=False)

    def one_that_leads():
        led = leaders(nodes[0], names)
        victim = max(range(3), key=lambda node: (node > 0, list(led.values()).count(node)))
        mine = [queue for queue, leader in led.items() if (leader == victim) == (consumer_on == "leader")]
        return mine and (victim, mine)

    # Leaders spread by and by.
    victim, mine = until(one_that_leads, "nobody else leads")
    Collector(open_channel(nodes[victim]), mine)
    until(lambda: consumers_of(nodes[0], mine) == [1] * len(mine), "consumers")
    nodes[victim].kill()
    until(lambda: gone(nodes[0], mine), "the queues are still there")
    assert all(exists(nodes[0], queue) for queue in idle)


def consumers_of(node, names):
    known = {row["name"]: row["consumers"] for row in rows(node, "list_queues", "name", "consumers")}
    return [known.get(queue) for queue in names]


def test_an_expiring_queue_stays_for_its_consumer_over_a_failover(nodes, open_channel, name):
    names, idle = ([f"{name}-{kind}-{at}" for at in range(MANY)] for kind in ("used", "idle"))
    channel, other = open_channel(nodes[0]), open_channel(nodes[1])
    declare(channel, names)
    consumer = Collector(channel, names, auto_ack=True)
    # Now that they have consumers: however slow the machine is, none expires before.
    ctl(nodes[0], "set_policy", name, f"^{name}", json.dumps({"expires": EXPIRES_MS}))
    led_elsewhere(nodes, names, (0, 1))
    # A leader counts unused time from its beginning on. So when these are gone, it would have deleted the others too.
    declare(other, idle)
    until(lambda: turn(channel) or gone(nodes[0], idle), "queues without consumers stay")
    other.confirm_delivery()
    for queue in names:
        other.basic_publish("", queue, b"x", mandatory=True)
    consumer.wait(MANY, "deliveries")
    for tag in consumer.tags:
        channel.basic_cancel(tag)
    until(lambda: gone(nodes[0], names), "the queues are still there")
    ctl(nodes[0], "clear_policy", name)


def test_the_single_active_consumer_stays_it_over_a_failover(nodes, open_channel, name):
    names = [f"{name}-{at}" for at in range(MANY)]
    channels = [open_channel(nodes[0]), open_channel(nodes[1])]
    publisher = open_channel(nodes[1])
    publisher.confirm_delivery()
    declare(publisher, names, arguments={**MIRRORED, "x-single-active-consumer": True})
    names = some_of(nodes, names, 8)
    # Half of the queues have their holder on each node.
    first = [Collector(channels[0], names[:4]), Collector(channels[1], names[4:])]
    second = [Collector(channels[1], names[:4]), Collector(channels[0], names[4:])]
    for queue in names:
        publisher.basic_publish("", queue, b"before", PERSISTENT)
    for collector in first:
        collector.wait(4, "first deliveries")
    kill_a_leader(nodes, names)
    for queue in names:
        publisher.basic_publish("", queue, b"after", PERSISTENT)
    for collector in first:
        collector.wait(8, "deliveries after the failover")
        assert not any(method.redelivered for method, _, _ in collector.got)
    assert [collector.got for collector in second] == [[], []]
    # When they go, those that wait get what they held.
    for collector in first:
        for tag in collector.tags:
            collector.channel.basic_cancel(tag)
        for method, _, _ in collector.got:
            collector.channel.basic_nack(method.delivery_tag)
    for collector in second:
        collector.wait(8, "deliveries of the next")


def test_readers_of_a_stream_miss_nothing_and_get_nothing_twice_over_a_failover(nodes, open_channel, name):
    """OpenStack's agents, which all listen to one stream for each fanout."""
    names = [f"{name}-{at}" for at in range(MANY)]
    publisher = open_channel(nodes[0])
    declare(publisher, names, arguments=STREAM)
    publisher.confirm_delivery()
    readers = []
    for at, window in ((0, 1), (1, 3), (1, 100)):
        channel = open_channel(nodes[at])
        channel.basic_qos(prefetch_count=window)
        readers.append(Collector(channel, names, {"x-stream-offset": "next"}, settles=True))

    def publish(queues, first, end):
        for number in range(first, end):
            for queue in queues:
                publisher.basic_publish("", queue, b"%d" % number, PERSISTENT)

    # Nobody has had anything of the others when their leader dies.
    busy = names[::2]
    publish(busy, 0, 5)
    readers[0].wait(len(busy), "messages")
    led_elsewhere(nodes, names, [0, 1])
    publish(names, 5, 10)
    for reader in readers:
        reader.wait(5 * (len(busy) + len(names)), "messages")
        turn(reader.channel, 0.5)
        assert not any(method.redelivered for method, _, _ in reader.got)
        for queue in names:
            got = [(p.headers["x-stream-offset"], int(body)) for m, p, body in reader.got if m.routing_key == queue]
            assert [number for _, number in got] == list(range(0 if queue in busy else 5, 10)), queue
            assert got == sorted(got)
    # From the disk of another leader, to one that comes later.
    late = open_channel(nodes[1])
    late.basic_qos(prefetch_count=2)
    late = Collector(late, names, {"x-stream-offset": "first"}, settles=True)
    late.wait(5 * (len(busy) + len(names)), "messages")
    assert sorted(late.bodies()) == sorted(readers[0].bodies())


def test_only_what_somebody_had_is_marked_by_a_failover(nodes, open_channel, name):
    balance_leaders(nodes)
    names = [f"{name}-{at}" for at in range(MANY)]
    channel = open_channel(nodes[0])
    channel.confirm_delivery()
    declare(channel, names)
    for queue in names:
        for body in b"123":
            channel.basic_publish("", queue, bytes([body]), PERSISTENT)
    had = open_channel(nodes[1])
    led = some_of(nodes, names, 8)[:4]
    for queue in led[2:]:
        assert not had.basic_get(queue)[0].redelivered
    kill_a_leader(nodes, led)
    had.connection.close()
    for queue in led:
        first = until(lambda queue=queue: (got := channel.basic_get(queue, True))[0] and got, "the first message")
        assert (first[2], first[0].redelivered) == (b"1", queue in led[2:])
        if queue in led[:2]:
            assert [channel.basic_get(queue, True)[0].redelivered for _ in range(2)] == [False, False]


def test_what_clients_of_a_killed_node_held_comes_to_others_marked(nodes, open_channel, name):
    """Whoever led the queue: the node that was killed, or another one."""
    balance_leaders(nodes)
    names = [f"{name}-{at}" for at in range(MANY)]
    publisher = open_channel(nodes[0])
    publisher.confirm_delivery()
    declare(publisher, names)
    for queue in names:
        publisher.basic_publish("", queue, queue.encode(), PERSISTENT)
    held = Collector(open_channel(nodes[2]), names)
    held.wait(MANY, "deliveries")
    assert not any(method.redelivered for method, _, _ in held.got)
    kill_a_leader(nodes, names)
    others = Collector(open_channel(nodes[1]), names)
    others.wait(MANY, "messages that the node's clients held")
    assert sorted(others.bodies()) == sorted(queue.encode() for queue in names)
    assert all(method.redelivered for method, _, _ in others.got)


def test_a_node_that_stands_still_for_a_moment_takes_no_queue_along(nodes, open_channel, name):
    """What its clients hold is given to others meanwhile; but they are there, and so are their queues."""
    mine, publisher = open_channel(nodes[2]), open_channel(nodes[0])
    publisher.confirm_delivery()
    single = f"{name}-single"
    declare(publisher, [single], arguments={**MIRRORED, "x-single-active-consumer": True})
    first, second = Collector(mine, [single]), Collector(open_channel(nodes[1]), [single])
    publisher.basic_publish("", single, b"held", PERSISTENT)
    first.wait(1, "message")
    names = {kind: [f"{name}-{kind}-{at}" for at in range(8)] for kind in ("durable", "transient", "exclusive", "expiring")}
    declare(publisher, names["durable"], auto_delete=True)
    declare(mine, names["transient"], auto_delete=True, durable=False)
    declare(mine, names["exclusive"], auto_delete=True, durable=False, exclusive=True)
    declare(mine, names["expiring"])
    names = sum(names.values(), [])
    consumer = Collector(mine, names)
    ctl(nodes[0], "set_policy", "--apply-to", "queues", name, f"^{name}-expiring", '{"expires": 50}')
    nodes[2].signal(signal.SIGSTOP)
    stopped = time.monotonic()
    try:
        second.wait(1, "message that was held")
        # Longer than a node without a majority keeps its clients: it had one all the time that it ran. What expires does so by now.
        until(lambda: turn(second.channel) or time.monotonic() > stopped + 3, "time")
    finally:
        nodes[2].signal(signal.SIGCONT)
    try:
        for queue in names:
            # One that is gone would send it back, which raises.
            publisher.basic_publish("", queue, queue.encode(), mandatory=True)
    finally:
        turn(mine)
    consumer.wait(len(names), "deliveries")
    assert set(consumer.bodies()) == {queue.encode() for queue in names}
    assert not consumer.cancelled and not first.cancelled
    # It has another single active consumer now, which stays it.
    publisher.basic_publish("", single, b"next", PERSISTENT)
    second.wait(2, "messages")


def test_what_consumers_hold_is_their_own_after_their_node_stood_still(nodes, open_channel, name):
    """Their node was silent for long enough that it all went back; nobody else had it, so it does not come to them again."""
    mine, publisher = open_channel(nodes[2]), open_channel(nodes[0])
    names = [f"{name}-{at}" for at in range(16)]
    declare(publisher, names)
    for body in (b"held", b"next"):
        for queue in names:
            publisher.basic_publish("", queue, body, PERSISTENT)
    mine.basic_qos(prefetch_count=1)
    consumer = Collector(mine, names)
    consumer.wait(len(names), "messages")
    nodes[2].signal(signal.SIGSTOP)
    try:
        until(lambda: all(count(publisher, queue) == 2 for queue in names), "what is held goes back")
    finally:
        nodes[2].signal(signal.SIGCONT)
    until(lambda: turn(mine) or all(count(publisher, queue) == 1 for queue in names), "it is theirs again")
    for method, _, _ in list(consumer.got):
        mine.basic_ack(method.delivery_tag)
    consumer.wait(2 * len(names), "messages")
    assert consumer.bodies() == [b"held"] * len(names) + [b"next"] * len(names)


@pytest.fixture
def break_links(trio):
    """Resets every connection between the nodes, as a firewall that forgets them does."""

    def reset(port):
        subprocess.run(["ss", "--kill", "--tcp", "state", "established", f"dport = {port}"], capture_output=True, check=False)

    if shutil.which("ss") is None:
        missing_tool("ss is not there (Debian: iproute2)")
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as client:
            reset(port)
            client.setblocking(False)
            try:
                client.recv(1)
            except BlockingIOError:
                pytest.skip("ss cannot end connections here: it needs root, and a kernel with INET_DIAG_DESTROY")
            except OSError:
                pass
    return lambda: [reset(port) for port in trio.ports]


def test_broken_connections_between_nodes_are_nothing_to_clients(nodes, open_channel, name, break_links):
    """Queues stay that go with their last consumer, and the single active consumer stays it."""
    channels = [open_channel(node) for node in nodes]
    short = [f"{name}-short-{at}" for at in range(24)]
    single = [f"{name}-single-{at}" for at in range(24)]
    declare(channels[0], short, auto_delete=True)
    declare(channels[2], single[:12], arguments={**MIRRORED, "x-single-active-consumer": True})
    declare(channels[2], single[12:])
    consumer = Collector(channels[2], short + single, auto_ack=True)
    ctl(nodes[0], "set_policy", name, f"^{name}-single", '{"single-active-consumer": true}')
    # Before the policy, a change of leader would put the consumers in the order in which they reattach.
    follows = Collector(channels[1], single, auto_ack=True)
    stop = threading.Event()

    def load():
        # What is on its way belongs to a claim, and is awaited before it counts.
        busy = open_channel(nodes[2])
        while not stop.is_set():
            for queue in short:
                busy.basic_publish("", queue, b"x" * 20_000, PERSISTENT)
            turn(busy, 0.03)

    thread = threading.Thread(target=load)
    thread.start()
    try:
        consumer.wait(100, "deliveries")
        channels[0].confirm_delivery()
        for number in range(3):
            break_links()
            until(lambda: len(status(nodes[0])["running_nodes"]) == 3, "the nodes hear each other")
            for queue in short + single:
                channels[0].basic_publish("", queue, b"%d" % number, PERSISTENT, mandatory=True)
                turn(channels[2], 0)
    finally:
        stop.set()
        thread.join()

    def arrived():
        turn(channels[2])
        turn(follows.channel, 0)
        assert (follows.got, consumer.cancelled, follows.cancelled) == ([], [], [])
        own = [(method.routing_key, body) for method, _, body in consumer.got if len(body) == 1]
        return len(set(own)) == 3 * len(short + single)

    until(arrived, "what was published after the breaks")
    turn(follows.channel)
    assert (follows.got, consumer.cancelled, follows.cancelled) == ([], [], [])


def test_exclusive_queues_go_with_the_node_of_their_owner(nodes, open_channel, name):
    names = [f"{name}-{at}" for at in range(4)]
    for queue in names:
        open_channel(nodes[2]).queue_declare(queue, exclusive=True)
    other = open_channel(nodes[0])
    other.basic_publish("", names[0], b"x")
    nodes[2].kill()
    until(lambda: gone(nodes[0], names), "the queues are still there")
    declare(other, names)


@pytest.mark.parametrize("hangs", [False, True], ids=["killed", "hangs"])
def test_who_lost_its_node_declares_its_exclusive_queues_anew(nodes, open_channel, name, hangs):
    """Those of its old connection are there until the node counts as down: that is waited for. Who hangs up meanwhile is in nobody's way."""
    names = [f"{name}-{at}" for at in range(4)]
    old, new = open_channel(nodes[2]), open_channel(nodes[0])
    declare(old, names, durable=False, exclusive=True)
    impatient = Wire.opened(Broker.parse(nodes[0].url())).channel()
    impatient.declare(f"{name}-own", exclusive=True)
    if hangs:
        nodes[2].signal(signal.SIGSTOP)
    else:
        nodes[2].kill()
    try:
        impatient.send("queue.declare", queue=names[0], exclusive=True)
        impatient.wire.sock.close()
        # Until this connection is open its node has noticed that.
        declare(open_channel(nodes[0]), [f"{name}-own"], durable=False, exclusive=True)
        declare(new, names, durable=False, exclusive=True)
    finally:
        if hangs:
            nodes[2].signal(signal.SIGCONT)
    if hangs:
        until(lambda: len(status(nodes[0])["running_nodes"]) == 3, "the node is back")


def test_queues_of_who_is_still_there_outlive_their_leader(nodes, open_channel, name):
    owner, other = open_channel(nodes[0]), open_channel(nodes[1])
    exclusive = [f"{name}-exclusive-{at}" for at in range(MANY)]
    consumed = [f"{name}-consumed-{at}" for at in range(MANY)]
    declare(owner, exclusive, durable=False, exclusive=True)
    declare(owner, consumed, durable=False, auto_delete=True)
    consumer = Collector(owner, exclusive + consumed, auto_ack=True)
    led_elsewhere(nodes, exclusive + consumed, (0, 1))
    other.confirm_delivery()
    for queue in exclusive + consumed:
        # One that is gone would send it back, which raises.
        other.basic_publish("", queue, queue.encode(), mandatory=True)
    consumer.wait(2 * MANY, "deliveries")
    assert set(consumer.bodies()) == {queue.encode() for queue in exclusive + consumed}


def test_consumers_are_told_that_another_node_deleted_their_queue(nodes, open_channel, name):
    names = [f"{name}-{at}" for at in range(6)]
    channels = [open_channel(node) for node in nodes]
    declare(channels[0], names)
    collectors = [Collector(channel, names) for channel in channels]
    for queue in names:
        channels[0].queue_delete(queue)
    for collector in collectors:
        until(lambda: turn(collector.channel) or len(collector.cancelled) == 6, "basic.cancel")
        assert sorted(collector.cancelled) == sorted(collector.tags)


def test_a_consumer_that_asked_for_it_is_cancelled_by_a_failover(nodes, open_channel, name):
    names = [f"{name}-{at}" for at in range(MANY)]
    asking, staying = open_channel(nodes[0]), open_channel(nodes[0])
    publisher = open_channel(nodes[1])
    publisher.confirm_delivery()
    declare(publisher, names)
    stays = Collector(staying, names)
    for queue in names:
        publisher.basic_publish("", queue, b"held", PERSISTENT)
    stays.wait(MANY, "deliveries")
    asks = Collector(asking, names, {"x-cancel-on-ha-failover": True})
    moved = led_elsewhere(nodes, names, (0, 1))
    tags = dict(zip(names, asks.tags, strict=True))
    wanted = {tags[queue] for queue in moved}
    until(lambda: turn(asking) or wanted <= set(asks.cancelled), "basic.cancel")
    # The others stay, and keep what they hold.
    for method, _, _ in list(stays.got):
        staying.basic_ack(method.delivery_tag)
    for _ in range(2):
        for queue in moved:
            publisher.basic_publish("", queue, b"next", PERSISTENT)
    stays.wait(MANY + 2 * len(moved), "deliveries")
    assert not stays.cancelled and not any(method.redelivered for method, _, _ in stays.got)


def test_no_dead_letter_is_lost_or_comes_twice_unmarked_when_leaders_die(nodes, open_channel, name):
    sources = [f"{name}-s{at}" for at in range(MANY)]
    targets = [f"{name}-t{at}" for at in range(MANY)]
    channel = open_channel(nodes[0])
    declare(channel, targets)
    for source, target in zip(sources, targets, strict=True):
        arguments = {**MIRRORED, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": target}
        declare(channel, [source], arguments=arguments)
    # The node that dies sends dead letters, and takes some.
    chosen = {*some_of(nodes, sources, 4), *some_of(nodes, targets, 4)}
    pairs = [pair for pair in zip(sources, targets, strict=True) if chosen & set(pair)]
    sources, targets = map(list, zip(*pairs, strict=True))
    channel.confirm_delivery()
    sent = [b"%d" % number for number in range(40)]
    for body in sent:
        for source in sources:
            channel.basic_publish("", source, body, PERSISTENT)
    rejecter = Collector(open_channel(nodes[1]), sources)
    rejected, killed = 0, False

    def reject():
        nonlocal rejected, killed
        turn(rejecter.channel)
        for method, _, _ in rejecter.got[rejected:]:
            rejecter.channel.basic_reject(method.delivery_tag, requeue=False)
            rejected += 1
            if rejected >= 60 and not killed:
                killed = True
                kill_a_leader(nodes, sources)
        return all(count(channel, target) >= len(sent) for target in targets)

    until(reject, "all dead letters")
    # One that a leader had sent when it died may come again, and says so.
    for target in targets:
        letters, unmarked = set(), []
        for _ in range(count(channel, target)):
            method, _, body = channel.basic_get(target, True)
            if body in letters and not method.redelivered:
                unmarked.append(body)
            letters.add(body)
        assert (letters, unmarked) == (set(sent), [])


def test_dead_letters_that_have_to_arrive_outlive_their_leader(nodes, open_channel, name):
    """There is no target at first: nobody gets them again from their queue, and they arrive once there is one."""
    sources, target = [f"{name}-s{at}" for at in range(MANY)], f"{name}-t"
    arguments = {
        **MIRRORED,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": target,
        "x-overflow": "reject-publish",
    }
    ctl(nodes[0], "set_policy", name, f"^{name}-s", '{"dead-letter-strategy": "at-least-once"}')
    channel = open_channel(nodes[0])
    channel.confirm_delivery()
    declare(channel, sources, arguments=arguments)
    for source in sources:
        channel.basic_publish("", source, source.encode(), PERSISTENT)
        method, _, _ = channel.basic_get(source)
        channel.basic_nack(method.delivery_tag, requeue=False)
        # That the letter was refused is committed before the second of them.
        channel.basic_publish("", source, b"alive", PERSISTENT)
        channel.basic_publish("", source, b"alive", PERSISTENT)
    led_elsewhere(nodes, sources, (0, 1))
    for source in sources:
        assert [channel.basic_get(source, True)[2] for _ in range(3)] == [b"alive", b"alive", None]
    declare(channel, [target])
    until(lambda: count(channel, target) >= len(sources), "all dead letters")
    got = {channel.basic_get(target, True)[2].decode() for _ in range(count(channel, target))}
    assert got == set(sources)


def test_a_backlog_over_a_new_limit_arrives_once_and_in_order(nodes, open_channel, name):
    """More than may be under way at a time."""
    source, target = f"{name}-s", f"{name}-t"
    channel = open_channel(nodes[0])
    arguments = {**MIRRORED, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": target}
    declare(channel, [source], arguments=arguments)
    declare(channel, [target])
    # Before the first message: a leader marks what was there when it began.
    before = leaders(nodes[0], [source, target])
    bodies = 400
    for number in range(bodies):
        channel.basic_publish("", source, b"%d " % number + bytes(100_000), PERSISTENT)
    until(lambda: count(channel, source) == bodies, "the backlog")
    ctl(nodes[0], "set_policy", name, f"^{source}$", '{"max-length": 1}')
    marks = {}
    for method, _, body in channel.consume(target, auto_ack=True, inactivity_timeout=DEADLINE_S):
        number = int(body.split()[0])
        # Should the leader change meanwhile, the next one sends some again, and says so.
        assert method.redelivered or number not in marks
        marks.setdefault(number, method.redelivered)
        if number == bodies - 2:
            break
    channel.cancel()
    assert list(marks) == list(range(bodies - 1))
    assert not any(marks.values()) or leaders(nodes[0], [source, target]) != before
    until(lambda: count(channel, source) == 1, "the one that may stay")


def test_a_new_ttl_is_not_for_what_waits_over_a_failover(nodes, open_channel, name):
    """A message keeps the one that its queue had when it came, as in RabbitMQ."""
    names = [f"{name}-{at}" for at in range(MANY)]
    channel = open_channel(nodes[0])
    channel.confirm_delivery()
    declare(channel, names)
    for queue in names:
        channel.basic_publish("", queue, b"old", PERSISTENT)
    published = time.monotonic()
    ctl(nodes[0], "set_policy", name, f"^{name}-", '{"message-ttl": 100}')
    for queue in names:
        channel.basic_publish("", queue, b"new", PERSISTENT)
    until(lambda: time.monotonic() > published + 0.2, "the old ones are older than that")
    led_elsewhere(nodes, names, (0, 1))
    for queue in names:
        assert channel.basic_get(queue, True)[2] == b"old"
    until(lambda: not any(count(channel, queue) for queue in names), "the new ones expire")


def test_priorities_and_a_length_limit_outlive_their_leader(nodes, open_channel, name):
    names = [f"{name}-{at}" for at in range(MANY)]
    channel = open_channel(nodes[0])
    channel.confirm_delivery()
    declare(channel, names, arguments={**MIRRORED, "x-max-priority": 2, "x-max-length": 3, "x-overflow": "reject-publish"})
    for queue in names:
        for priority in (0, 2, 1):
            channel.basic_publish("", queue, b"%d" % priority, pika.BasicProperties(delivery_mode=2, priority=priority))
    for queue in led_elsewhere(nodes, names, (0, 1)):
        with pytest.raises(pika.exceptions.NackError):
            channel.basic_publish("", queue, b"too many", PERSISTENT)
        assert [channel.basic_get(queue, True)[2] for _ in range(4)] == [b"2", b"1", b"0", None]
        channel.basic_publish("", queue, b"there is room", PERSISTENT)


def test_a_fanout_to_many_queues_of_a_group_has_its_body_once_in_a_journal(nodes, open_channel, name):
    names = [f"{name}-{at}" for at in range(40)]
    channel = open_channel(nodes[0])
    declare(channel, names)
    channel.exchange_declare(name, "fanout", durable=True)
    for queue in names:
        channel.queue_bind(queue, name)
    channel.confirm_delivery()
    mark = name.encode() + b"-the-body-of-the-fanout"
    channel.basic_publish(name, "", mark + b"." * 50_000, PERSISTENT)
    assert all(count(channel, queue) == 1 for queue in names)

    def copies(node):
        found = 0
        for path in (node.data_dir / "journal").glob("*.journal"):
            # The node may delete a segment of an earlier test at any time.
            with contextlib.suppress(FileNotFoundError):
                found += path.read_bytes().count(mark)
        return found

    # Eight groups have durable queues. The confirm waits for two journals, the third has it a little later.
    for node in nodes:
        until(lambda node=node: copies(node) >= 2, "the message in the journal")
        assert copies(node) <= 8


def test_any_node_lists_what_all_have(nodes, open_channel, name):
    names = [f"{name}-{at}" for at in range(6)]
    channels = [open_channel(node) for node in nodes]
    declare(channels[0], names)
    channels[0].confirm_delivery()
    for at, queue in enumerate(names):
        for _ in range(at):
            channels[0].basic_publish("", queue, b"x", PERSISTENT)
    for at, channel in enumerate(channels):
        channel.basic_qos(prefetch_count=7)
        channel.basic_consume(names[0], lambda *_: None, consumer_tag=f"{name}-{at}")
    queues = {}

    def all_have_leaders(node):
        # A queue's cells are empty while its leadership moves, as it does after an earlier test restarted a node.
        queues.update({row["name"]: row for row in rows(node, "list_queues", "name", "messages", "consumers", "leader")})
        return all(queues[queue]["messages"] != "" and queues[queue]["leader"] for queue in names)

    for node in nodes:
        until(lambda node=node: all_have_leaders(node), "a listing in which every queue has a leader")
        assert [queues[queue]["messages"] for queue in names] == list(range(6))
        assert queues[names[0]]["consumers"] == 3
        assert {queues[queue]["leader"] for queue in names} <= {f"node{at}@127.0.0.1" for at in (1, 2, 3)}
        connections = rows(node, "list_connections", "port", "connected_at")
        assert {row["port"] for row in connections} >= {node.port for node in nodes}
        assert all(abs(time.time() - row["connected_at"] / 1000) < 3600 for row in connections)
        pids = [row["pid"] for row in rows(node, "list_channels", "pid")]
        assert {pid.partition("@")[0] for pid in pids} >= {"<node1", "<node2", "<node3"}
        consumers = {row["consumer_tag"]: row for row in rows(node, "list_consumers")}
        assert {consumers[f"{name}-{at}"]["prefetch_count"] for at in range(3)} == {7}
    ctl(nodes[0], "purge_queue", names[5])
    ctl(nodes[1], "delete_queue", names[4])
    assert count(channels[2], names[5]) == 0 and not exists(nodes[2], names[4])
    # A connection of another node is closed by its pid.
    [pid] = [row["pid"] for row in rows(nodes[0], "list_connections", "pid", "port") if row["port"] == nodes[2].port]
    ctl(nodes[0], "close_connection", pid, "enough")
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker) as closed:
        until(lambda: turn(channels[2]), "connection.close")
    assert closed.value.reply_code == 320


def test_a_window_that_shrinks_and_a_consumer_that_comes_later(nodes, open_channel, name):
    """What is on its way to a consumer when basic.qos is answered counts for the window."""
    channel, publisher = open_channel(nodes[0]), open_channel(nodes[1])
    declare(publisher, [name])
    publisher.confirm_delivery()
    consumer = Collector(channel, [name])
    for number in range(3):
        publisher.basic_publish("", name, b"%d" % number)
    consumer.wait(3, "deliveries")
    channel.basic_qos(prefetch_count=4, global_qos=True)
    # The next is seen by the leader after the window: it comes on the same way.
    channel.basic_publish("", name, b"3")
    consumer.wait(4, "deliveries")
    for number in range(4, 8):
        publisher.basic_publish("", name, b"%d" % number)
    turn(channel, 0.1)
    assert len(consumer.got) == 4
    channel.basic_ack(consumer.got[3][0].delivery_tag, multiple=True)
    consumer.wait(8, "deliveries")
    assert consumer.bodies() == [b"%d" % number for number in range(8)]


def test_a_publisher_sees_its_own_messages_at_once(nodes, open_channel, name):
    """A basic.get, a purge and a passive declare see what their channel has published before, confirmed or not."""
    names = [f"{name}-{at}" for at in range(6)]
    channel = open_channel(nodes[0])
    declare(channel, names)
    stop = threading.Event()

    def load():
        other = open_channel(nodes[1])
        while not stop.is_set():
            other.basic_publish("", names[0], b"load", PERSISTENT)
            turn(other, 0)

    thread = threading.Thread(target=load)
    thread.start()
    try:
        for queue in names[1:]:
            for number in range(10):
                channel.basic_publish("", queue, b"%d" % number, PERSISTENT)
                assert channel.basic_get(queue, True)[2] == b"%d" % number
            channel.basic_publish("", queue, b"x", PERSISTENT)
            assert count(channel, queue) == 1
            channel.basic_publish("", queue, b"y", PERSISTENT)
            assert channel.queue_purge(queue).method.message_count == 2
    finally:
        stop.set()
        thread.join()


def test_what_expires_while_there_is_no_majority_is_not_delivered_later(nodes, open_channel, name):
    """Leaders hear of it when they go on: its age counts from when its client's node took it."""
    expires_s = 3
    names = [f"{name}-{at}" for at in range(8)]
    channel = open_channel(nodes[0])
    declare(channel, names)
    until(lambda: {1, 2} & set(leaders(nodes[0], names).values()), "the others lead some")
    for node in nodes[1:]:
        node.signal(signal.SIGSTOP)
    try:
        for queue in names:
            channel.basic_publish("", queue, b"old", pika.BasicProperties(delivery_mode=2, expiration=str(expires_s * 1000)))
        published = time.monotonic()
        with pytest.raises(pika.exceptions.ConnectionClosedByBroker):
            until(lambda: turn(channel), "the client is sent away")
        until(lambda: time.monotonic() > published + expires_s + 0.1, "they expire")
    finally:
        for node in nodes[1:]:
            node.signal(signal.SIGCONT)

    def opened():
        try:
            return open_channel(nodes[0])
        except pika.exceptions.AMQPError:
            return None

    channel = until(opened, "the node serves again")
    for queue in names:
        # It goes behind the old one.
        channel.basic_publish("", queue, b"new", PERSISTENT)
        assert channel.basic_get(queue, True)[2] == b"new"


def test_a_node_that_hangs_holds_declares_up_for_a_moment(nodes, open_channel, name):
    """Until it is known to be silent, through either of the others."""
    channels = [open_channel(node) for node in nodes[:2]]
    for turn in range(3):
        nodes[2].signal(signal.SIGSTOP)
        try:
            for at, channel in enumerate(channels):
                began = time.monotonic()
                channel.queue_declare(f"{name}-{turn}-{at}", durable=True)
                report_figure("declare", time.monotonic() - began, 6)
        finally:
            nodes[2].signal(signal.SIGCONT)
        until(lambda: len(status(nodes[0])["running_nodes"]) == 3, "the node is not back")


def test_who_was_silent_while_nothing_changed_holds_up_no_redeclare(nodes, name):
    """It has nothing new to say of how far it is, and is waited for again."""
    channels = [Wire.opened(Broker.parse(node.url())).channel() for node in nodes[:2]]
    for channel in channels:
        channel.declare(name)
    nodes[2].signal(signal.SIGSTOP)
    try:
        until(lambda: len(status(nodes[0])["running_nodes"]) == 2, "the node is silent")
    finally:
        nodes[2].signal(signal.SIGCONT)
    until(lambda: len(status(nodes[0])["running_nodes"]) == 3, "the node is back")
    for channel in channels:
        began = time.monotonic()
        channel.declare(name)
        report_figure("redeclare", time.monotonic() - began, 3)


def test_a_node_that_stood_still_routes_by_what_was_declared_meanwhile(nodes, open_channel, name):
    """What is published after a bind-ok is routed by it, also through a node that could not hear of it: its clients wait a moment."""
    exchange = f"{name}-fanout"
    channel = open_channel(nodes[0])
    channel.exchange_declare(exchange, "fanout")

    def publish_after_the_bind(queue):
        late = open_channel(nodes[1])
        late.basic_publish(exchange, "", b"to nobody")
        # It has been read when this is answered.
        late.exchange_declare(exchange, passive=True)
        nodes[1].signal(signal.SIGSTOP)
        try:
            declare(channel, [queue])
            channel.queue_bind(queue, exchange)
            late.basic_publish(exchange, "", b"x", PERSISTENT)
        finally:
            nodes[1].signal(signal.SIGCONT)
        try:
            return count(late, queue)
        except pika.exceptions.ConnectionClosedByBroker as closed:
            # It stood still for so long that it sends its clients away.
            assert closed.reply_code == 320
            until(lambda: exists(nodes[1], queue), "the node serves again")
            return None

    assert {publish_after_the_bind(f"{name}-{at}") for at in range(3)} <= {1, None}


def test_exclusive_queues_of_connections_that_break_during_the_declare(nodes, name):
    """Such a queue comes to be after its owner is gone, and goes at once."""
    for number in range(60):
        wire = Wire.opened(Broker.parse(nodes[0].url()))
        wire.channel().send("queue.declare", queue=f"{name}-{number}", exclusive=True)
        time.sleep(number % 12 / 2000)
        wire.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        wire.sock.close()
    # What was on its way is there by then, and then gone.
    time.sleep(0.5)
    until(lambda: not [row for row in rows(nodes[1], "list_queues", "name") if row["name"].startswith(name)], "they go")


def test_an_alarm_of_a_node_that_was_silent_for_a_while_still_blocks(nodes, open_channel, name):
    ctl(nodes[2], "set_vm_memory_high_watermark", "0")
    try:
        nodes[2].signal(signal.SIGSTOP)
        # The others do not block for a node that they do not hear.
        time.sleep(1.8)
        nodes[2].signal(signal.SIGCONT)
        channel, blocked = open_channel(nodes[0]), []
        channel.connection.add_on_connection_blocked_callback(lambda *told: blocked.append(told))

        def publish():
            channel.basic_publish("", name, b"x")
            turn(channel)
            return blocked

        until(publish, "nobody is blocked", 10)
    finally:
        ctl(nodes[2], "set_vm_memory_high_watermark", "0.4")


def test_consumers_of_connections_that_break_as_they_are_attached(nodes, name):
    """Nobody is left who would hold messages for a client that is gone."""
    broker = Broker.parse(nodes[0].url())
    keeper = Wire.opened(broker)
    channel = keeper.channel()
    channel.declare(name)
    began = time.monotonic()
    channel.call("basic.consume", queue=name, consumer_tag="first")
    took = time.monotonic() - began
    channel.call("basic.cancel", consumer_tag="first")
    for number in range(300):
        wire = Wire.opened(broker)
        wire.channel().send("basic.consume", queue=name)
        until_then = time.monotonic() + took * (number % 20) / 10
        while time.monotonic() < until_then:
            pass
        wire.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
        wire.sock.close()
    until(lambda: [row["consumers"] for row in rows(nodes[1], "list_queues", "name", "consumers") if row["name"] == name] == [0], "they go", 20)
    keeper.close()


def test_a_queue_that_others_delete_and_declare_anew_is_in_nobodys_exclusive_use(nodes, name):
    """The answer about the one that went is not the new one's."""
    until_then = time.monotonic() + 3
    seen = []

    def consume(node):
        wire = Wire.opened(Broker.parse(node.url()))
        while time.monotonic() < until_then:
            channel = wire.channel()
            channel.send("basic.consume", queue=name)
            try:
                seen.append(channel.next().name)
                channel.send("channel.close", reply_code=200)
                while channel.next().name != "channel.close-ok":
                    pass
            except Refused as refusal:
                seen.append(refusal.code)
        wire.close()

    consumers = [threading.Thread(target=consume, args=[node]) for node in nodes]
    for consumer in consumers:
        consumer.start()
    channel = Wire.opened(Broker.parse(nodes[0].url())).channel()
    while time.monotonic() < until_then:
        channel.send("queue.delete", queue=name, nowait=True)
        channel.declare(name)
    for consumer in consumers:
        consumer.join()
    assert set(seen) <= {"basic.consume-ok", 404} and "basic.consume-ok" in seen


def test_no_message_is_confirmed_that_goes_with_an_empty_queue(nodes, name):
    """The leader of the metadata hangs, so that a delete takes its time: what is published meanwhile is refused."""
    names = [f"{name}-{at}" for at in range(MANY)]
    channel = Wire.opened(Broker.parse(nodes[0].url())).channel()
    for queue in names:
        channel.declare(queue, durable=True)
    [first] = [group["leader"] for group in status(nodes[0])["groups"] if group["kind"] == "metadata"]
    victim = int(first[4]) - 1
    led = until(lambda: [q for q, leader in leaders(nodes[0], names).items() if leader != victim], "others lead something")
    others = [node for at, node in enumerate(nodes) if at != victim]
    deletes, publishes = (Wire.opened(Broker.parse(node.url())).channel() for node in others)
    publishes.confirm()
    nodes[victim].signal(signal.SIGSTOP)
    try:
        deletes.send("queue.delete", queue=led[0], if_empty=True)
        # It has been counted by then; and nobody else leads the metadata before the lease is over, of which 0.6 s are left at least.
        time.sleep(0.45)
        publishes.publish("", led[0], b"x", delivery_mode=2)
        publishes.expect("basic.nack")
        assert deletes.expect("queue.delete-ok").message_count == 0
    finally:
        nodes[victim].signal(signal.SIGCONT)
    assert gone(others[0], led[:1])


@pytest.fixture
def login(nodes, name):
    """Opens connections of a user to a virtual host; both have the test's name, and go with it."""
    ctl(nodes[0], "await_startup")
    ctl(nodes[0], "add_vhost", name)
    ctl(nodes[0], "add_user", name, "secret")
    ctl(nodes[0], "set_permissions", "-p", name, name, ".*", ".*", ".*")

    def login(node):
        return Wire.opened(Broker.parse(node.url())._replace(user=name, password="secret", vhost=name))

    yield login
    ctl(nodes[0], "delete_vhost", name)
    ctl(nodes[0], "delete_user", name)


@pytest.mark.parametrize("limit", ["set_vhost_limits -p", "set_user_limits"])
def test_a_limit_of_connections_counts_those_of_all_nodes(nodes, login, name, limit):
    ctl(nodes[0], *limit.split(), name, '{"max-connections": 2}')
    there = [login(node) for node in nodes[1:]]

    def full(node):
        with pytest.raises(Refused, match=r"connection limit \(2\) is reached") as refused:
            login(node)
        assert (refused.value.code, refused.value.scope) == (530, "connection")

    for node in nodes:
        full(node)
    there[0].close()
    there.append(login(nodes[0]))
    full(nodes[1])
    nodes[2].kill()

    def once_more():
        try:
            return login(nodes[1])
        except Refused:
            return None

    there.append(until(once_more, "the connection of the node that was killed still counts"))
    full(nodes[0])


def test_a_limit_of_channels_counts_those_of_all_nodes(nodes, login, name):
    ctl(nodes[0], "set_user_limits", name, '{"max-channels": 3}')
    there = [login(node) for node in nodes]
    channels = [wire.channel() for wire in there]
    channels[0].close()
    there[1].channel()
    with pytest.raises(Refused, match=r"maximum allowed user limit of \(3\)"):
        there[2].channel()
    # The connection went, and with it its other channel.
    there[0].channel()


def test_a_node_that_hangs_holds_up_no_login_for_long(nodes, login, name):
    ctl(nodes[0], "set_user_limits", name, '{"max-connections": 2}')
    there = [login(node) for node in nodes[1:]]
    nodes[2].signal(signal.SIGSTOP)
    try:
        began = time.monotonic()
        there.append(login(nodes[0]))
        report_figure("login", time.monotonic() - began, 6)
    finally:
        nodes[2].signal(signal.SIGCONT)
    until(lambda: len(status(nodes[0])["running_nodes"]) == 3, "the node is not back")
