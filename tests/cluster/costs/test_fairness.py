"""A busy client does not delay a quiet one. The tests count the work that a node does while a client waits."""

import contextlib
import itertools
import selectors
import socket
import ssl
import struct
import threading

import methods
import pytest
from harness.certificates import openssl
from harness.cluster import balance_leaders, name_of, rows
from harness.servers import free_port
from wire import BODY, HEADER, METHOD, Broker, Wire, frame

pytestmark = pytest.mark.leveret_only

ONE_WORKER = {"leveret.worker_threads": 1}
READ_BYTES = 128 * 1024
BODY_END = b"end#\xce"
MESSAGE = (
    frame(METHOD, 1, methods.encode("basic.publish", {"exchange": "", "routing_key": "bulk"}))
    + frame(HEADER, 1, struct.pack(">HHQH", 60, 0, 100, 0))
    + frame(BODY, 1, BODY_END[:-1].rjust(100))
)


def channel_of(node):
    return Wire.opened(Broker.parse(node.url())).channel()


@contextlib.contextmanager
def flood(node, publishers):
    """Publishes to the queue `bulk` at full speed."""

    def publish(sock):
        sock.settimeout(None)
        with contextlib.suppress(OSError):
            for batch in itertools.repeat(MESSAGE * 20_000):
                sock.sendall(batch)

    sockets = [channel_of(node).wire.sock for _ in range(publishers)]
    threads = [threading.Thread(target=publish, args=(sock,), daemon=True) for sock in sockets]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        for sock, thread in zip(sockets, threads, strict=True):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            sock.shutdown(socket.SHUT_RDWR)
            thread.join()
            sock.close()


def test_request_does_not_wait_for_every_bulk_publisher(launch):
    with contextlib.closing(launch("bulk", **ONE_WORKER)) as node:
        node.start()
        quiet, counts = channel_of(node), set()
        quiet.declare("bulk")
        with flood(node, 24):
            while len(counts) < 30:
                counts.add(quiet.declare("bulk", passive=True).message_count)
        reads = sorted((after - before) * len(MESSAGE) // READ_BYTES for before, after in itertools.pairwise(sorted(counts)))
        # The lower quartile, because the node also works while this process is not scheduled.
        assert reads[len(reads) // 4] < 20, reads


def test_acks_do_not_queue_behind_a_bulk_publisher(cluster):
    balance_leaders(cluster.nodes)
    channel_of(cluster.nodes[0]).declare("bulk")
    leader = rows(cluster.nodes[0], "list_queues", "leader")[0]["leader"]
    node = next(node for node in cluster.nodes if name_of(node) != leader)
    consumer, observer = channel_of(node), channel_of(node)
    consumer.qos(1000)
    consumer.consume("bulk")
    consumer.wire.sock.settimeout(60)
    consumed, tail = 0, b""
    with flood(node, 1):
        while consumed < 30_000:
            data = consumer.wire.sock.recv(1 << 20)
            assert data
            new, tail = (tail + data).count(BODY_END), (tail + data)[1 - len(BODY_END) :]
            consumed += new
            if new:
                consumer.ack(consumed, multiple=True)
        backlog = observer.declare("bulk", passive=True).message_count
    observer.delete("bulk")
    assert backlog < 2 * consumed


def test_bulk_publishers_queue_little_ahead_of_a_quiet_client_of_another_node(cluster):
    quiet, ahead = channel_of(cluster.nodes[1]), []
    quiet.declare("bulk")
    quiet.confirm()
    with flood(cluster.nodes[0], 32):
        for _ in range(100):
            quiet.call("queue.purge", queue="bulk")
            before = quiet.declare("bulk", passive=True).message_count
            quiet.publish("", "bulk", b"quiet")
            quiet.settled()
            ahead.append(quiet.declare("bulk", passive=True).message_count - before)
    quiet.delete("bulk")
    # Without the shared window, each publisher has at least two reads in flight.
    reads = sorted(count * len(MESSAGE) // READ_BYTES for count in ahead[50:])
    assert reads[len(reads) // 2] < 24, reads


def test_request_does_not_wait_for_tls_handshakes(launch, tmp_path):
    certificate, key, port = tmp_path / "certificate", tmp_path / "key", free_port()
    openssl("req", "-x509", "-newkey", "rsa:4096", "-nodes", "-keyout", key, "-out", certificate, "-subj", "/CN=localhost")
    outgoing = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    hello = outgoing.read()
    tls = {"listeners.ssl.1": f"127.0.0.1:{port}", "ssl_options.certfile": certificate, "ssl_options.keyfile": key}
    with contextlib.ExitStack() as stack:
        node = stack.enter_context(contextlib.closing(launch("tls", ssl_handshake_timeout=60_000, **tls, **ONE_WORKER)))
        node.start()
        quiet = channel_of(node)
        clients = [stack.enter_context(socket.create_connection(("127.0.0.1", port), 60)) for _ in range(200)]
        quiet.qos(1)
        unanswered = stack.enter_context(selectors.DefaultSelector())
        for client in clients:
            unanswered.register(client, selectors.EVENT_READ)
            client.sendall(hello)
        requests = 0
        while unanswered.get_map():
            quiet.qos(1)
            requests += 1
            for ready, _ in unanswered.select(0.001):
                assert ready.fileobj.recv(1) == hello[:1]
                unanswered.unregister(ready.fileobj)
        assert requests >= 15
