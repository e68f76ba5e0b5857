"""A blocked worker finishes its jobs: the publishes before an ack are admitted with it, within bounds. So are those of a client that has hung up."""

import re
import socket
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from types import SimpleNamespace
from urllib.parse import quote

import pytest
from harness import amqp10
from harness.cluster import ctl
from harness.federation import until
from harness.management import Three
from harness.mqtt_wire import PUBACK, MqttWire
from harness.protocols import start_with_protocols
from harness.stomp_wire import StompWire
from wire import Broker, Wire

pytestmark = pytest.mark.leveret_only
# Larger than the input of any waiting connection, and than the allowances of AMQP 1.0 and `max-bytes`.
RESULT = b"r" * 600_000
ALARMS = {
    "memory": ("mem_alarm", "set_vm_memory_high_watermark", "0", "0.6"),
    "disk": ("disk_free_alarm", "set_disk_free_limit", "1000000GB", "50MB"),
}


@pytest.fixture(scope="module")
def node(launch):
    with (node := start_with_protocols(launch)).server:
        yield node


@contextmanager
def alarm(node, kind="memory"):
    field, command, raised, usual = ALARMS[kind]
    ctl(node.server, command, raised)
    try:
        node.api.eventually("/nodes", lambda nodes: any(row.get(field) for row in nodes))
        node.api.eventually("/connections", lambda rows: all(row["state"] != "running" for row in rows))
        yield
    finally:
        ctl(node.server, command, usual)


@contextmanager
def channel_of(node, vhost="/"):
    wire = Wire.opened(Broker.parse(node.server.url())._replace(vhost=vhost))
    with wire.sock:
        yield wire.channel()


def prepare(node, channel, name, jobs, vhost="%2F"):
    """Declares the queues `jobs` and `results`, which are also their routing keys, and adds the jobs."""
    queues = SimpleNamespace(jobs=f"{name}-jobs", results=f"{name}-results")
    for queue in queues.jobs, queues.results:
        channel.declare(queue, durable=True)
        channel.bind(queue, "amq.topic", queue)
    channel.confirm()
    if jobs:
        channel.put(queues.jobs, *[b"job"] * jobs, delivery_mode=2)

    def reach(jobs_left, results):
        """Waits for the numbers of messages, ready or not."""
        for queue, count in (queues.jobs, jobs_left), (queues.results, results):
            node.api.eventually(f"/queues/{vhost}/{queue}", lambda row, count=count: row.get("messages") == count)

    queues.reach = reach
    return queues


def await_blocked(node, count=1):
    return node.api.eventually("/connections", lambda rows: sum(row["state"] == "blocked" for row in rows) == count)


@pytest.mark.parametrize("kind", ALARMS)
def test_worker_finishes_its_jobs_and_stays_blocked_for_other_publishes(node, name, kind):
    with channel_of(node) as other, channel_of(node) as worker:
        queues = prepare(node, other, name, 3)
        worker.consume(queues.jobs)
        worker.deliveries(3)
        sender = worker.wire.channel()
        with alarm(node, kind):
            sender.publish("", queues.results, b"first")
            worker.wire.expect(0, "connection.blocked")
            queues.reach(3, 0)
            worker.ack(1)
            queues.reach(2, 1)
            worker.publish("", queues.results, RESULT)
            worker.reject(2, requeue=False)
            worker.publish("", queues.results, b"without an ack")
            queues.reach(1, 2)
            await_blocked(node)
            assert other.bodies(queues.results) == [b"first", RESULT]
        worker.wire.expect(0, "connection.unblocked")
        queues.reach(1, 1)


def test_commit_behind_a_publish_settles_an_earlier_ack(node, name):
    with channel_of(node) as other, channel_of(node) as worker:
        queues = prepare(node, other, name, 1)
        worker.call("tx.select")
        worker.get(queues.jobs, no_ack=False)
        with alarm(node):
            worker.ack(1)
            worker.publish("", queues.results, RESULT)
            worker.call("tx.commit")
            queues.reach(0, 1)
            # Without a job, a transaction waits.
            worker.publish("", queues.results, b"no job")
            worker.send("tx.commit")
            await_blocked(node)
        worker.expect("tx.commit-ok")


@pytest.mark.parametrize("body", [RESULT, b"\0ACK\n\n\0" * 50_000], ids=["plain", "with-length"])
def test_stomp_worker_finishes_its_jobs(node, name, body):
    with channel_of(node) as other, StompWire(node.server.ports["stomp"]) as worker:
        queues = prepare(node, other, name, 2)
        worker.connect(login="guest", passcode="guest")
        worker.call("SUBSCRIBE", id="s", destination=f"/amq/queue/{queues.jobs}", ack="client-individual")
        first, _ = worker.receive(), worker.receive()
        with alarm(node):
            for _ in range(2):
                worker.send("SEND", body, destination=f"/topic/{queues.results}")
            worker.call("ACK", id=first.headers["ack"])
            worker.send("SEND", body, destination=f"/topic/{queues.results}")
            await_blocked(node)
            queues.reach(1, 2)
        queues.reach(1, 3)


def test_mqtt_worker_finishes_its_job(node, name):
    with channel_of(node) as other, (worker := MqttWire(node.server, name)).socket:
        queues = prepare(node, other, name, 0)
        worker.subscribe(queues.jobs)
        worker.publish(queues.jobs, b"job")
        job = worker.receive(ack=False)
        with alarm(node):
            worker.start(queues.results, RESULT)
            await_blocked(node)
            worker.ack(PUBACK, job.id)
            worker.expect(PUBACK)
            node.api.eventually(f"/queues/%2F/mqtt-subscription-{name}qos1", lambda row: row.get("messages") == 0)
            assert other.bodies(queues.results) == [RESULT]


def test_amqp10_worker_finishes_its_job_behind_transfers_in_flight(node, name):
    with channel_of(node) as other, amqp10.Raw(node.server) as worker:
        queues = prepare(node, other, name, 1)
        worker.send(amqp10.attach(0, f"/queues/{queues.jobs}", True), amqp10.attach(1, f"/queues/{queues.results}", False))
        worker.send(amqp10.frame(amqp10.FLOW, 0, 100_000, 0, 100_000, 0, 0, 1))
        worker.next(amqp10.TRANSFER)
        with alarm(node):
            message = amqp10.encode(amqp10.DATA, RESULT[:100_000])
            worker.send(*[amqp10.frame(amqp10.TRANSFER, 1, number, b"tag", 0, True, payload=message) for number in range(6)])
            worker.send(amqp10.frame(amqp10.DISPOSITION, True, 0, None, True, amqp10.described(amqp10.ACCEPTED, [])))
            queues.reach(0, 6)


def test_worker_of_a_full_virtual_host_finishes_a_job_with_large_results(node, name):
    vhost = name[-8:]
    node.api.put(f"/vhosts/{vhost}")
    with channel_of(node, vhost) as other, channel_of(node, vhost) as worker:
        queues = prepare(node, other, name, 1, vhost)
        worker.get(queues.jobs, no_ack=False)
        node.api.put(f"/vhost-limits/{vhost}/max-bytes", {"value": 1})
        node.api.eventually(f"/vhost-limits/{vhost}", lambda rows: rows[0].get("publishers_blocked"))
        # After the first second of a block, one result ends the allowances.
        time.sleep(1.5)
        for _ in range(4):
            worker.publish("", queues.results, RESULT[:300_000])
        worker.ack(1)
        queues.reach(0, 4)
    node.api.delete(f"/vhosts/{vhost}")


@contextmanager
def sending(channel, send):
    """Sends in a thread, because the broker stops reading. The end of the block ends the socket."""

    def run():
        with suppress(OSError):
            send()

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        channel.wire.sock.shutdown(socket.SHUT_RDWR)
        thread.join()


def test_workers_together_get_16_mib_in_each_alarm(node, name):
    def work(worker):
        for tag in range(1, 9):
            worker.publish("", queues.results, bytes(1_000_000))
            worker.ack(tag)

    for number in range(2):
        with channel_of(node) as other, ExitStack() as stack:
            queues = prepare(node, other, f"{name}{number}", 24)
            *workers, last = [stack.enter_context(channel_of(node)) for _ in range(3)]
            for worker in *workers, last:
                for _ in range(8):
                    worker.get(queues.jobs, no_ack=False)
            with alarm(node):
                for worker in workers:
                    work(worker)
                queues.reach(8, 16)
                with sending(last, lambda last=last: work(last)):
                    await_blocked(node)
                # The blocked worker has gone, and has lost no job.
                until(lambda queue=queues.jobs: other.declare(queue, passive=True).message_count == 8, "the jobs are requeued")
                queues.reach(8, 16)
            other.delete(queues.results)


def test_workers_that_send_together_do_not_starve_each_other(node, name):
    """Half of all results is more than the node reads ahead."""
    with channel_of(node) as other, ExitStack() as stack:
        queues = prepare(node, other, name, 24)
        workers = [stack.enter_context(channel_of(node)) for _ in range(24)]
        for worker in workers:
            worker.get(queues.jobs, no_ack=False)
        second_half = threading.Event()

        def work(worker):
            worker.publish("", queues.results, bytes(950_000))
            second_half.wait()
            worker.publish("", queues.results, bytes(950_000))
            worker.ack(1)

        with alarm(node), ExitStack() as senders:
            for worker in workers:
                senders.enter_context(sending(worker, lambda worker=worker: work(worker)))
            senders.callback(second_half.set)
            await_blocked(node, 24)
            second_half.set()
            queues.reach(16, 16)
        other.delete(queues.results)


def start_publishing(node, protocol, key, bodies):
    """Publishes without waiting for an answer, and returns the socket."""
    if protocol == "amqp091":
        channel = Wire.opened(Broker.parse(node.server.url())).channel()
        for body in bodies:
            channel.publish("amq.topic", key, body)
        return channel.wire.sock
    if protocol == "mqtt":
        wire = MqttWire(node.server, key)
        for body in bodies:
            wire.start(key, body, qos=0)
    elif protocol == "stomp":
        wire = StompWire(node.server.ports["stomp"])
        wire.connect(login="guest", passcode="guest")
        for body in bodies:
            wire.send("SEND", body, destination=f"/topic/{key}")
    return wire.socket


def dropped(node, since):
    """The publishes that the log reports as dropped after its first `since` bytes."""
    lines = node.server.log_path.read_bytes()[since:].decode().splitlines()
    return sum(int(re.search(r"publishes=(\d+)", line)[1]) for line in lines if "dropped the unread publishes" in line)


@pytest.mark.parametrize("kind", ALARMS)
def test_publishes_of_clients_that_hang_up_arrive(node, name, kind):
    with channel_of(node) as other, amqp10.Raw(node.server) as sender:
        queues = prepare(node, other, name, 0)
        sender.send(amqp10.attach(0, f"/queues/{queues.results}", False))
        sender.next(amqp10.FLOW)
        with alarm(node, kind):
            sockets = [start_publishing(node, protocol, queues.results, [b"x"] * 3) for protocol in ("amqp091", "mqtt", "stomp")]
            # AMQP 1.0 accepts the first three as transfers in flight.
            message = amqp10.encode(amqp10.DATA, RESULT[:100_000])
            sender.send(*[amqp10.frame(amqp10.TRANSFER, 0, number, b"tag", 0, True, payload=message) for number in range(4)])
            await_blocked(node, 4)
            for end in *sockets, sender.input, sender.socket:
                end.close()
            queues.reach(0, 13)


@pytest.mark.parametrize("protocol", ["amqp091", "mqtt", "stomp"])
def test_publishes_beyond_8_mib_or_of_a_closed_connection_are_counted(node, name, protocol):
    since = node.server.log_path.stat().st_size
    with channel_of(node) as other:
        queues = prepare(node, other, name, 0)
        with alarm(node):
            for _ in range(85):
                with start_publishing(node, protocol, queues.results, [bytes(33_500)] * 3) as sock:
                    sock.shutdown(socket.SHUT_WR)
                    while sock.recv(4096):
                        pass
            arrived = other.declare(queues.results, passive=True).message_count
            assert 248 <= arrived <= 250
            until(lambda: dropped(node, since) == 255 - arrived, "the rest is counted")
            with start_publishing(node, protocol, queues.results, [b"x"] * 3):
                (blocked,) = [row for row in await_blocked(node) if row["state"] == "blocked"]
                node.api.delete(f"/connections/{quote(blocked['name'])}")
                until(lambda: dropped(node, since) == 258 - arrived, "those of the closed connection are counted")
        other.delete(queues.results)


def test_ack_more_than_4_mib_behind_a_publish_waits(node, name):
    def work():
        worker.publish("", queues.results, bytes(5 << 20))
        worker.ack(1)

    with channel_of(node) as other, channel_of(node) as worker, ExitStack() as stack:
        queues = prepare(node, other, name, 1)
        worker.get(queues.jobs, no_ack=False)
        with alarm(node):
            stack.enter_context(sending(worker, work))
            rows = node.api.eventually("/connections", lambda rows: any(row.get("recv_oct", 0) > 4_000_000 for row in rows))
            queues.reach(1, 0)
            assert max(row.get("recv_oct", 0) for row in rows) < (4 << 20) + (256 << 10)
        queues.reach(0, 1)


def test_worker_finishes_its_jobs_during_the_alarm_of_a_cluster(pytestconfig, tmp_path, name):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as cluster:
        cluster.start()
        nodes = [cluster.managed(at) for at in range(3)]
        with channel_of(nodes[0]) as other, channel_of(nodes[1]) as worker:
            queues = prepare(nodes[0], other, name, 3)
            worker.consume(queues.jobs)
            worker.deliveries(3)
            for member in nodes[0], nodes[2]:
                ctl(member.server, "set_vm_memory_high_watermark", "0")
            with alarm(nodes[1]):
                for tag in 1, 2, 3:
                    worker.publish("", queues.results, RESULT, delivery_mode=2)
                    worker.ack(tag)
                worker.wire.expect(0, "connection.blocked")
                queues.reach(0, 3)
