"""Consumers that reattach to their leader over a congested connection."""

import contextlib
import select
import socket
import socketserver
import threading

import pytest
from harness.cluster import Cluster, balance_leaders, name_of, rows
from harness.logins import running
from harness.servers import free_port
from support import count
from wire import Broker, Wire

pytestmark = pytest.mark.leveret_only

DEADLINE_S = 60
MIB = 1 << 20
# Both exceed the buffers of a connection.
BACKLOG_MIB, PUBLISH_MIB = 24, 24


class Proxy(socketserver.ThreadingTCPServer):
    """Forwards connections to a port. While `is_open` is clear, it breaks a large publish, and stalls its last resend."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = 64

    def __init__(self, port, target):
        super().__init__(("127.0.0.1", port), None)
        self.target, self.is_broken = target, False
        self.is_open, self.is_stalled = threading.Event(), threading.Event()
        self.is_open.set()

    def finish_request(self, request, _):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as target:
            other = {request: target, target: request}
            # The first reattach only starts a new era, so the publish is resent twice.
            budget = (PUBLISH_MIB + 1) * MIB if self.is_broken else MIB
            while data := (source := select.select(list(other), [], [])[0][0]).recv(65536):
                other[source].sendall(data)
                if not self.is_open.is_set() and (budget := budget - len(data)) < 0:
                    if not self.is_broken:
                        self.is_broken = True
                        return
                    self.is_stalled.set()
                    self.is_open.wait(DEADLINE_S)


@pytest.fixture
def proxied(pytestconfig, tmp_path):
    """Three nodes, and the proxy through which the others reach the first."""
    settings = {"cluster.queue_groups": 3, "cluster.silence_ms": 5000}
    cluster, port = Cluster(pytestconfig.getoption("--binary"), tmp_path, **settings), free_port()
    cluster.nodes[0].settings["cluster.listen"] = f"127.0.0.1:{port}"
    with running(Proxy(cluster.ports[0], port)) as proxy, contextlib.closing(cluster):
        yield cluster.start().nodes, proxy


def test_slow_consumer_resumes_if_its_credit_overtakes_a_resent_publish(proxied):
    nodes, proxy = proxied
    balance_leaders(nodes)
    local, consumer, publisher = (Wire.opened(Broker.parse(nodes[at].url())).channel() for at in (0, 1, 1))
    for number in range(16):
        local.declare(f"queue-{number}", durable=True)
    queue = next(
        row["name"] for row in rows(nodes[0], "list_queues", "name", "leader") if row["leader"] == name_of(nodes[0])
    )
    # The consumer reads nothing yet, so its node withholds the credit.
    consumer.consume(queue, no_ack=True)
    local.confirm()
    for _ in range(BACKLOG_MIB):
        local.publish("", queue, bytes(MIB))
        local.expect("basic.ack", timeout=DEADLINE_S)
    # This reply follows the deliveries to the same node.
    ready = count(publisher, queue)
    assert ready > 0

    proxy.is_open.clear()
    publisher.publish("", queue, bytes(PUBLISH_MIB * MIB))
    assert proxy.is_stalled.wait(DEADLINE_S)
    for _ in range(BACKLOG_MIB - ready):
        consumer.next(DEADLINE_S)
    proxy.is_open.set()
    sizes = [len(consumer.next(DEADLINE_S).body) // MIB for _ in range(ready + 1)]
    assert sizes == [1] * ready + [PUBLISH_MIB]
