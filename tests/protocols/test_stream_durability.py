"""Streams of a standalone node beside a stalled disk, and through a restore."""

import gzip
import os
import subprocess
from contextlib import contextmanager

import pytest
from harness.cluster import ctl
from harness.federation import until
from harness.management import DEADLINE_S
from harness.protocols import start_with_protocols
from harness.slow_disk import slow_syncs
from harness.stream_brokers import stream_client
from harness.stream_wire import Key, batch, sized, string

pytestmark = pytest.mark.leveret_only


@contextmanager
def stalling_node(launch, folder, settings=None):
    """Yields a node, and a function after which none of its fsyncs ends."""
    delays = []

    def prepared(name, **given):
        delays.append(slow_syncs([server := launch(name, **given)], folder))
        return server

    node = start_with_protocols(prepared, settings)
    try:
        yield node, lambda: delays[0](node.server, 600_000)
    finally:
        node.server.kill()


def test_message_is_confirmed_and_delivered_only_after_its_fsync(launch, tmp_path):
    with stalling_node(launch, tmp_path) as (node, stall), stream_client(node.server) as writer, stream_client(node.server) as reader:
        writer.create("orders")
        writer.declare_publisher("orders")
        reader.subscribe("orders")
        writer.publish(b"synced")
        assert reader.receive(1) == [(0, b"synced")]
        stall()
        writer.send_entries([sized(b"not synced")])
        node.api.eventually("/queues/%2F/orders", lambda stream: stream["messages"] == 2)
        reader.subscribe("orders", subscription=1)
        assert reader.receive(1) == [(0, b"synced")]
        for client in reader, writer:
            client.metadata("orders")
            assert not client.kept


def test_frame_keeps_its_reservation_until_its_last_batch(launch, tmp_path):
    """The first frame uses up the reservations. The second is admitted beyond their limit, so an alarm stops it."""
    with (stalling_node(launch, tmp_path, {"leveret.memory_budget": 16 << 20}) as (node, stall),
          stream_client(node.server) as first, stream_client(node.server) as second):
        first.create("orders")
        for client in first, second:
            client.declare_publisher("orders")
        stall()
        first.send_entries([batch([os.urandom(200_000).ljust(1 << 20)], 1, gzip.compress)] * 100)
        node.api.eventually("/connections", lambda listed: "flow" in [row["state"] for row in listed])
        frame = sized(bytes([0, Key.PUBLISH, 0, 1, 0, 0, 0, 0, 1]) + bytes(8) + sized(bytes(400_000)))
        second.socket.sendall(frame[:-1])

        def state():
            row = next(row for row in node.api.get("/connections").json if row["peer_port"] == second.socket.getsockname()[1])
            return row.get("recv_oct", 0) >= len(frame) and row["state"]

        until(state, "the broker has read most of the frame")
        ctl(node.server, "set_vm_memory_high_watermark", "0")
        until(lambda: state() in ("blocking", "blocked"), "the connection knows of the alarm")
        second.socket.sendall(frame[-1:])
        until(lambda: state() == "blocked", "the frame waits")


def test_lag_counts_the_messages_around_a_gap(launch):
    """After a crash, the offsets jump far ahead."""
    with (node := start_with_protocols(launch)).server:
        with stream_client(node.server) as client:
            client.create("orders")
            client.declare_publisher("orders")
            client.publish(*[b"before"] * 5)
        node.server.kill()
        node.server.start()
        with stream_client(node.server) as client:
            client.declare_publisher("orders")
            client.publish(b"after", b"after")
            client.subscribe("orders", 4, credit=0)
            last = client.stats("orders")["last_chunk_id"]
            stored = {"early": 2, "within the gap": 100, "late": last + 10}
            for reference, offset in stored.items():
                client.store_offset("orders", reference, offset)
            assert last > 100 and client.stored_offset("orders", "early") == 2
            tracking = node.api.eventually("/stream/%2F/orders/tracking?lags=true", bool)
            assert tracking["lags"] == {"early": 4, "within the gap": 2, "late": 0}
            assert [row["offset_lag"] for row in node.api.get("/stream/consumers").json] == [3]
            assert b"\nrabbitmq_stream_consumer_max_offset_lag 3\n" in node.metrics.send("GET", "/metrics").body


def test_restore_into_an_existing_stream_adds_the_positions_that_cost_no_message(launch, tmp_path):
    def run(*words):
        command = [node.server.binary, *words, "--data-dir", node.server.data_dir, tmp_path / "backup"]
        return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=DEADLINE_S, check=True).stdout

    with (node := start_with_protocols(launch)).server, stream_client(node.server) as client:
        with stream_client(node.server) as before:
            before.create("orders")
            for number, (publisher, consumer) in enumerate([("shop", "billing"), ("till", "audit")]):
                before.declare_publisher("orders", publisher, number)
                before.store_offset("orders", consumer, 1)
                before.publish(b"a", b"b", ids=[8, 9], publisher=number)
            run("backup")
            before.call(Key.DELETE, string("orders"))

        client.create("orders")
        client.declare_publisher("orders", "till")
        assert 'Publisher "till" does not get' in run("restore", "--queue", "orders")
        assert node.api.get("/stream/%2F/orders/tracking").json == {"offsets": {"billing": 1, "audit": 1}, "writers": {"shop": 9}}
        client.publish(b"new", ids=[1])
        client.subscribe("orders", 2)
        *restored, (_, new) = client.receive(3)
        assert (restored, new) == ([(2, b"a"), (3, b"b")], b"new")

        client.create("used")
        client.declare_publisher("used", "till", 1)
        client.store_offset("used", "audit", 0)
        client.publish(b"own", ids=[1], publisher=1)
        said = run("restore", "--queue", "orders", "--as", "used", "--append")
        assert 'Consumer "audit" keeps' in said and 'Consumer "billing" does not get' in said
        assert node.api.get("/stream/%2F/used/tracking").json == {"offsets": {"audit": 0}, "writers": {"shop": 9, "till": 1}}
