"""A client with Nagle's algorithm does not wait for TCP's delayed acknowledgement."""

import socket
import sys
from contextlib import closing

import pika
import pytest
from harness.servers import Leveret

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="TCP_QUICKACK and strace")


def test_ack_without_a_reply_is_acknowledged_promptly_after_a_stall(pytestconfig, tmp_path):
    calls = tmp_path / "calls"
    with closing(Leveret(pytestconfig.getoption("--binary"), tmp_path / "node")) as node:
        node.start(prefix=["strace", "--follow-forks", "--seccomp-bpf", "--trace=setsockopt", f"--output={calls}"])
        with pika.BlockingConnection(pika.URLParameters(node.url())) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("jobs", durable=True)
            connection._impl._transport._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 0)
            for _ in range(200):
                channel.basic_publish("", "jobs", b"job")
                channel.basic_ack(channel.basic_get("jobs")[0].delivery_tag)
                if calls.read_text().count("TCP_QUICKACK") >= 10:
                    return
    pytest.fail("the node left the acknowledgements to the kernel's timer")
