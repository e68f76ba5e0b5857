"""Movers with a missing route, a silent destination, or a stream that is restored or replaced."""

import subprocess
from contextlib import closing

import pika
import pytest
from harness.federation import Cable, channel_to, take, until
from harness.management import DEADLINE_S, start

pytestmark = pytest.mark.leveret_only

STREAM = {"x-queue-type": "stream"}
FIRST = {"x-stream-offset": "first"}


@pytest.fixture
def channel(managed, vhost):
    channel = channel_to(managed.server.url(vhost))
    with channel.connection:
        for queue in ("from", "to"):
            channel.queue_declare(queue, durable=True)
        yield channel


def shovel(api, vhost, **value):
    value = {"src_uri": f"amqp:///{vhost}", "dest_uri": f"amqp:///{vhost}", "src_queue": "from", "reconnect_delay": 0.1, **value}
    assert api.put(f"/parameters/shovel/{vhost}/s", {"value": {key.replace("_", "-"): it for key, it in value.items()}}).status in (201, 204)


def status(api, vhost, state):
    return api.eventually(f"/shovels/{vhost}", lambda rows: [row["state"] for row in rows] == [state])[0]


def test_cc_neither_copies_nor_hides_a_missing_queue(api, vhost, channel):
    channel.queue_declare("other")
    shovel(api, vhost, dest_queue="to")
    status(api, vhost, "running")
    channel.queue_delete("to")
    channel.basic_publish("", "from", b"", pika.BasicProperties(headers={"CC": ["other"]}))
    until(lambda: api.get(f"/queues/{vhost}/to").status == 200, "the queue is declared again")
    assert take(channel, "to")[1].headers == {"x-original-cc": ["other"]}
    assert channel.queue_declare("other").method.message_count == 1


def test_default_exchange_is_no_filter(api, vhost, channel):
    channel.queue_bind("from", "amq.fanout")
    for key in ("late", "to", "late"):
        channel.basic_publish("amq.fanout", key, b"")
    shovel(api, vhost, dest_exchange="")
    take(channel, "to")
    assert 'no queue "late"' in status(api, vhost, "blocked")["reason"]
    channel.queue_declare("late")
    assert status(api, vhost, "running")["messages_moved"] == 3
    assert [channel.queue_declare(name, passive=True).method.message_count for name in ("late", "to")] == [2, 0]


def test_exchange_without_bindings_is_no_filter(api, vhost, channel):
    shovel(api, vhost, dest_exchange="amq.direct")
    for n in range(50):
        channel.basic_publish("", "from", b"%d" % n)
    assert "no bindings" in status(api, vhost, "blocked")["reason"]
    channel.queue_bind("to", "amq.direct", "from")
    assert sorted(int(take(channel, "to")[2]) for _ in range(50)) == list(range(50))
    assert status(api, vhost, "running")["messages_dropped"] == 0


def test_migrated_route_needs_the_topic_permission(api, vhost, channel, managed):
    api.put(f"/topic-permissions/{vhost}/guest", {"exchange": "amq.topic", "write": "^mine$", "read": ".*"})
    parameters = pika.URLParameters(managed.server.url(vhost))
    parameters.client_properties = {"connection_name": "leveret migrate"}
    mine, other = (pika.BasicProperties(headers={"x-leveret-origin": ["amq.topic", key]}) for key in ("mine", "other"))
    with pika.BlockingConnection(parameters) as connection:
        mover = connection.channel()
        mover.confirm_delivery()
        mover.basic_publish("", "to", b"", mine)
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="403"):
            mover.basic_publish("", "to", b"", other)
    assert take(channel, "to")[0].routing_key == "mine"


def test_destination_that_never_confirms_is_reported(api, vhost, channel, managed):
    with closing(Cable(managed.server.port)) as cable:
        shovel(api, vhost, dest_queue="to", dest_uri=f"amqp://guest:guest@127.0.0.1:{cable.port}/{vhost}?heartbeat=60")
        channel.basic_publish("", "from", b"first")
        take(channel, "to")
        cable.muted = True
        channel.basic_publish("", "from", b"second")
        assert "does not answer" in status(api, vhost, "blocked")["reason"]
        cable.cut()
        take(channel, "to")
        status(api, vhost, "running")


def move_from_stream(api, vhost, channel, **value):
    """Moves three messages, and makes the shovel fail on the fourth until the queue `to` is declared."""
    value = {"src_queue": "log", "dest_queue": "to", "src_consumer_args": FIRST, "src_prefetch_count": 1, **value}
    value |= {"dest_predeclared": True, "src_predeclared": True}
    channel.queue_declare("log", durable=True, arguments=STREAM)
    shovel(api, vhost, **value)
    for n in range(3):
        channel.basic_publish("", "log", b"%d" % n)
        take(channel, "to")
    api.eventually(f"/shovels/{vhost}", lambda rows: rows[0]["messages_moved"] == 3)
    channel.queue_delete("to")
    channel.basic_publish("", "log", b"3")
    status(api, vhost, "terminated")


@pytest.mark.parametrize("replaced", [False, True])
def test_remote_stream_resumes_unless_it_is_replaced(api, vhost, channel, managed, replaced):
    move_from_stream(api, vhost, channel, src_uri=managed.server.url(vhost))
    if replaced:
        channel.queue_delete("log")
        channel.queue_declare("log", durable=True, arguments=STREAM)
        for n in range(5):
            channel.basic_publish("", "log", b"new %d" % n)
    channel.queue_declare("to")
    assert take(channel, "to")[2] == (b"new 0" if replaced else b"3")
    assert "internal_shovel" not in str(api.get("/global-parameters").json)


def test_restored_shovel_resumes_its_stream(api, name, vhost, channel, managed, launch, tmp_path):
    move_from_stream(api, vhost, channel)
    with closing(start(launch, "restored").server) as restored:
        for server, words in ((managed.server, ["backup"]), (restored, ["restore", "--yes"])):
            subprocess.run([server.binary, *words, tmp_path / "file", "--vhost", name, "--data-dir", server.data_dir], check=True, timeout=DEADLINE_S)
        there = channel_to(restored.url(vhost))
        with there.connection:
            there.queue_declare("to")
            assert take(there, "to")[2] == b"3"


@pytest.mark.parametrize("arguments", [{}, {"x-queue-type": "quorum", "x-single-active-consumer": True}], ids=["plain", "single"])
def test_messages_that_are_set_aside_do_not_fill_the_prefetch_window(api, vhost, channel, managed, arguments):
    api.put("/users/mover", {"password": "secret", "tags": ""})
    api.put(f"/permissions/{vhost}/mover", {"configure": ".*", "write": ".*", "read": ".*"})
    channel.queue_declare("mixed", durable=True, arguments=arguments)
    for n in range(5):
        channel.basic_publish("", "mixed", b"foreign", pika.BasicProperties(user_id="guest"))
        channel.basic_publish("", "mixed", b"%d" % n)
    shovel(api, vhost, src_queue="mixed", src_prefetch_count=1, dest_queue="to", dest_uri=managed.server.url(vhost, "mover:secret"))
    assert [int(take(channel, "to")[2]) for _ in range(5)] == list(range(5))
    api.eventually(f"/queues/{vhost}/mixed", lambda queue: (queue["messages"], queue["consumers"]) == (5, 1))


@pytest.mark.parametrize("ack_mode", ["on-publish", "no-ack"])
def test_shovel_without_confirms_notices_a_deleted_destination(api, vhost, channel, ack_mode):
    def consumers():
        return {it["channel_details"]["name"] for it in api.get(f"/consumers/{vhost}").json}

    shovel(api, vhost, dest_queue="to", ack_mode=ack_mode)
    first = until(consumers, "the shovel consumes")
    channel.queue_delete("to")
    channel.basic_publish("", "from", b"unconfirmed")
    until(lambda: api.get(f"/queues/{vhost}/to").status == 200, "the shovel has declared its destination")
    # With `no-ack`, a delivery to the failed connection would be lost.
    until(lambda: consumers() - first and channel.queue_declare("from", passive=True).method.consumer_count == 1, "only the new connection consumes")
    channel.basic_publish("", "from", b"moved")
    body = take(channel, "to")[2]
    if ack_mode == "on-publish" and body == b"unconfirmed":
        # The return came before the shovel had acknowledged the message, so the source delivered it again.
        body = take(channel, "to")[2]
    assert body == b"moved"


def test_shovel_delivers_after_its_source_is_declared_again(api, vhost, channel):
    shovel(api, vhost, dest_queue="to")
    status(api, vhost, "running")
    channel.queue_delete("from")
    channel.queue_declare("from", durable=True)
    channel.basic_publish("", "from", b"moved")
    assert take(channel, "to")[2] == b"moved"
