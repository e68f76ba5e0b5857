"""Connections that stall their handshakes on the inter-node port keep nobody out."""

import os
import socket
import subprocess
import threading
from contextlib import ExitStack, contextmanager, suppress

import pytest
from harness.cluster import ctl, name_of

pytestmark = pytest.mark.leveret_only


@contextmanager
def stalling(ports, sources):
    """Keeps an unfinished TLS handshake open from each source to each port, and renews those that a node closes."""

    def dial(port, source):
        held = socket.create_connection(("127.0.0.1", port), 30, (source, 0))
        with suppress(ConnectionError):
            held.sendall(b"\x16\x03\x01")
        held.setblocking(False)
        return held

    def renew():
        while not is_done.wait(0.05):
            for at, route in enumerate(routes):
                with suppress(BlockingIOError):
                    with suppress(ConnectionError):
                        sockets[at].recv(1)
                    sockets[at].close()
                    sockets[at] = dial(*route)

    routes, is_done = [(port, source) for port in ports for source in sources], threading.Event()
    sockets = [dial(*route) for route in routes]
    with ExitStack() as stack:
        stack.callback(lambda: [held.close() for held in sockets])
        (thread := threading.Thread(target=renew)).start()
        stack.callback(thread.join)
        stack.callback(is_done.set)
        yield


def test_member_and_tool_connect_while_strangers_stall(cluster_of):
    cluster = cluster_of({"cluster.queue_groups": 1})
    first, _, restarted = cluster.nodes
    assert restarted.stop() == 0
    with stalling(cluster.ports[:2], [f"127.0.1.{number}" for number in range(1, 201)]):
        remote = [first.binary, "ctl", "--node", f"{name_of(first)}:{cluster.ports[0]}", "--erlang-cookie", cluster.cookie.read_text()]
        subprocess.run([*remote, "list_users"], env=os.environ | {"SYS_PREFIX": str(cluster.base)}, check=True, timeout=60)
        restarted.start()
        ctl(restarted, "await_online_nodes", "3")
