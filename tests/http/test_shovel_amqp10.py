"""Shovels with AMQP 1.0 ends, between two queues of one node. The judge compares their conversions with RabbitMQ's."""

import socket

import pytest
from harness import amqp10 as a
from harness.amqp10 import Client
from harness.federation import Cable, until
from harness.management import start
from proton import Message, symbol, ubyte, ushort

pytestmark = pytest.mark.leveret_only


@pytest.fixture
def client(managed):
    with Client(managed.server) as opened:
        yield opened


@pytest.fixture
def shovel(managed, name):
    """Sets the test's shovel, and returns a function that waits for a state of it."""
    path, uri = f"/parameters/shovel/%2F/{name}", f"amqp://guest:guest@127.0.0.1:{managed.server.port}"

    def status(state):
        listed = managed.api.eventually("/shovels/%2F", lambda rows: any((row["name"], row["state"]) == (name, state) for row in rows))
        return next(row for row in listed if row["name"] == name)

    def put(source, target, **value):
        ends = {"src_protocol": "amqp10", "src_uri": uri, "src_address": source, "dest_protocol": "amqp10", "dest_uri": uri, "dest_address": target}
        value = {key.replace("_", "-"): it for key, it in {**ends, "reconnect_delay": 0.1, **value}.items()}
        assert managed.api.put(path, {"value": value}).status in (201, 204)
        return status

    yield put
    managed.api.delete(path)


def take(client, queue, count):
    receiver = client.receiver(queue)
    taken = []
    for _ in range(count):
        taken.append(receiver.receive())
        receiver.accept()
    receiver.close()
    return taken


def test_message_keeps_its_sections(client, shovel):
    source, target = client.queue(), client.queue()
    sent = Message({"lines": [1, 2], "pad": "p" * 300_000}, durable=True, subject="order", group_sequence=3, properties={"n": 1}, annotations={symbol("x-a"): [1]})
    client.fill(source, sent)
    status = shovel(source, target)
    (got,) = take(client, target, 1)
    assert (got.body, got.durable, got.subject, got.group_sequence, got.properties) == (sent.body, True, "order", 3, {"n": 1})
    assert got.annotations["x-a"] == [1]
    row = status("running")
    assert (row["src_protocol"], row["src_address"], row["dest_protocol"], row["dest_address"]) == ("amqp10", source, "amqp10", target)


def test_messages_that_a_full_queue_rejects_stay_at_the_source(client, shovel):
    source, target = client.queue(), client.queue(max_length=3, overflow="reject-publish")
    client.fill(source, *range(6))
    shovel(source, target)("blocked")
    assert sorted(it.body for it in take(client, target, 6)) == list(range(6))


def test_figures_count_the_held_and_the_remaining_messages(managed, client, shovel, name):
    source, target = client.queue(), client.queue(max_length=3, overflow="reject-publish")
    client.fill(source, *range(5))
    shovel(source, target, src_delete_after=9)
    expected = {"name": name, "pending": 2, "remaining": 6, "remaining_unacked": 4}
    managed.api.eventually("/shovels/%2F", lambda rows: any(expected.items() <= row.items() for row in rows))


def test_later_messages_pass_one_that_cannot_be_converted(managed, client, shovel):
    def transfer(number, message_format):
        return a.frame(a.TRANSFER, 0, number, b"%d" % number, message_format, payload=a.encode(a.VALUE, number))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(a.DEADLINE_S)
        shovel("source", target := client.queue(), src_uri=f"amqp://guest:guest@127.0.0.1:{listener.getsockname()[1]}")
        with a.Raw.over(listener.accept()[0]) as peer:
            peer.send(a.SASL_HEADER, a.frame(a.SASL_MECHANISMS, symbol("PLAIN")))
            peer.next(a.SASL_INIT)
            peer.send(a.frame(a.SASL_OUTCOME, ubyte(0)), a.AMQP_HEADER, a.frame(a.OPEN, "peer"))
            peer.next(a.BEGIN)
            peer.send(a.frame(a.BEGIN, ushort(0), 0, 100, 100))
            peer.next(a.ATTACH)
            peer.send(a.attach(0, "source", False))
            peer.next(a.FLOW)
            peer.send(transfer(0, message_format=7), transfer(1, message_format=0))
            _, (_, first, last, *_), _ = peer.next(a.DISPOSITION)
            assert (first, last or first) == (1, 1)
    assert [it.body for it in take(client, target, 1)] == [1]
    parts = ("a shovel cannot convert an AMQP 1.0 message", " vhost=", " name=")
    until(lambda: any(all(part in line for part in parts) for line in managed.server.log().splitlines()), "the warning names the shovel")


def test_missing_destination_loses_nothing(client, shovel, name):
    client.fill(source := client.queue(), *range(3))
    assert "no queue" in shovel(source, f"/queues/{name}")("terminated")["reason"]
    client.request("PUT", f"/queues/{name}", {"durable": True})
    assert [it.body for it in take(client, f"/queues/{name}", 3)] == [0, 1, 2]


def test_unconfirmed_messages_are_moved_after_a_reconnect(managed, client, shovel):
    source, target, cable = client.queue(), client.queue(), Cable(managed.server.port)
    shovel(source, target, dest_uri=f"amqp://guest:guest@127.0.0.1:{cable.port}")("running")
    cable.muted = True
    client.fill(source, *range(20))
    until(lambda: cable.discarded_bytes, "the shovel has sent a message")
    cable.cut()
    assert sorted(it.body for it in take(client, target, 20)) == list(range(20))
    cable.close()


def test_stream_that_was_idle_before_a_reconnect_is_not_skipped(managed, client, shovel):
    source, target, cable = client.queue(queue_type="stream"), client.queue(), Cable(managed.server.port)
    shovel(source, target, src_uri=f"amqp://guest:guest@127.0.0.1:{cable.port}")("running")
    cable.muted = True
    client.fill(source, *range(3))
    cable.cut()
    assert [it.body for it in take(client, target, 3)] == [0, 1, 2]
    cable.close()


def test_delete_after_leaves_the_other_messages(managed, client, shovel, name):
    source, target = client.queue(), client.queue()
    client.fill(source, *range(9))
    shovel(source, target, src_delete_after=4)
    until(lambda: managed.api.get(f"/parameters/shovel/%2F/{name}").status == 404, "the shovel has deleted itself")
    until(lambda: (client.ready(source), client.ready(target)) == (5, 4), "four messages are moved")


def test_message_that_is_too_large_for_the_destination_lets_the_others_pass(launch, client, shovel):
    with start(launch, "small", max_message_size=1000).server as small, Client(small) as far:
        source, target = client.queue(), far.queue()
        client.fill(source, "first", "x" * 2000, "last")
        status = shovel(source, target, dest_uri=f"amqp://guest:guest@127.0.0.1:{small.port}")
        assert [it.body for it in take(far, target, 2)] == ["first", "last"]
        status("blocked")


def test_static_shovel(launch):
    node = launch("static")
    end = f'{{protocol, amqp10}}, {{uris, ["amqp://guest:guest@127.0.0.1:{node.port}"]}}'
    term = f'[{{source, [{end}, {{source_address, <<"from">>}}]}}, {{destination, [{end}, {{target_address, <<"to">>}}]}}, {{reconnect_delay, 0.1}}]'
    node.settings["leveret.static_shovels.s"] = term
    with node.start(), Client(node) as client:
        for queue in "from", "to":
            client.request("PUT", f"/queues/{queue}", {"durable": True})
        client.fill("from", "job")
        assert take(client, "to", 1)[0].body == "job"


def test_static_shovel_to_a_local_destination(launch):
    """The `queue` beside the source belongs to the older form, and has no effect in this one."""
    node = launch("static")
    source = f'{{protocol, amqp10}}, {{uris, ["amqp://guest:guest@127.0.0.1:{node.port}"]}}, {{source_address, <<"from">>}}'
    declare = """{declarations, [{'queue.declare', [{queue, <<"to">>}, durable]}]}"""
    destination = f'{{protocol, local}}, {{uris, ["amqp://"]}}, {declare}, {{dest_exchange, <<>>}}, {{dest_routing_key, <<"to">>}}'
    node.settings["leveret.static_shovels.s"] = f"[{{source, [{source}]}}, {{destination, [{destination}]}}, {{queue, <<>>}}, {{reconnect_delay, 0.1}}]"
    with node.start(), Client(node) as client:
        for queue in "from", "to":
            client.request("PUT", f"/queues/{queue}", {"durable": True})
        client.fill("from", "job")
        assert take(client, "to", 1)[0].body == "job"
