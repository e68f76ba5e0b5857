"""Shovels and federation links lose no message by default."""

import pika
import pytest
from harness.federation import bound, channel_to, federate, running, take, until
from test_shovel_outcomes import FIRST, STREAM, channel, shovel, status  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.leveret_only


def counts(channel, queue):
    method = channel.queue_declare(queue, passive=True).method
    return method.message_count, method.consumer_count


def holds(channel, queue, count):
    until(lambda: counts(channel, queue)[0] == count, f"{queue} has {count} messages")


def numbers(channel, queue, count):
    return [int(take(channel, queue)[2][:8]) for _ in range(count)]


def fill(channel, source, keys, padding=0):
    """Puts one message for each routing key into the queue `source`. The header `key` repeats it."""
    channel.queue_bind(source, "amq.fanout")
    for number, key in enumerate(keys):
        channel.basic_publish("amq.fanout", key, b"%8d" % number + bytes(padding), pika.BasicProperties(headers={"key": key}))


@pytest.mark.parametrize("case", ["local", "remote", "headers", "stream", "exchange", "amqp10"])
def test_unroutable_messages_wait_and_hold_up_no_other(api, vhost, channel, managed, case):
    exchange, source = "amq.headers" if case in ("headers", "amqp10") else "amq.direct", "from"
    value = {"dest_exchange": exchange, "src_prefetch_count": 4}
    if case == "remote":
        value |= {"src_uri": managed.server.url(vhost), "dest_uri": managed.server.url(vhost)}
    elif case == "headers":
        value["dest_exchange_key"] = "same"
    elif case == "stream":
        channel.queue_declare(source := "log", durable=True, arguments=STREAM)
        value |= {"src_queue": source, "src_consumer_args": FIRST}
    elif case == "amqp10":
        del value["dest_exchange"]
        value |= {"dest_protocol": "amqp10", "dest_uri": managed.server.url(vhost), "dest_address": f"/exchanges/{exchange}/same"}
    queues = {key: channel.queue_declare(key).method.queue for key in ("never", "late", "good")}

    def bind(key):
        channel.queue_bind(queues[key], exchange, key, {"key": key})

    bind("good")
    if case == "exchange":
        uri = f"amqp:///{vhost}"
        value = {"src-uri": uri, "src-exchange": "amq.fanout", "dest-uri": uri, "dest-exchange": exchange, "src-prefetch-count": 4}
        api.put(f"/parameters/shovel/{vhost}/s", {"value": value})
    else:
        shovel(api, vhost, **value)
    status(api, vhost, "running")
    fill(channel, source, ["never"] + ["late", "late", "good"] * 20)
    assert numbers(channel, "good", 20) == list(range(3, 61, 3))
    assert "no binding" in status(api, vhost, "blocked")["reason"]
    bind("late")
    holds(channel, "late", 40)
    assert sorted(numbers(channel, "late", 40)) == [number for number in range(61) if number % 3]
    bind("never")
    assert numbers(channel, "never", 1) == [0]
    assert status(api, vhost, "running")["messages_dropped"] == 0
    assert [counts(channel, key)[0] for key in queues] == [0, 0, 0]


def test_retries_publish_one_of_many_unroutable_messages(api, vhost, channel):
    channel.queue_bind("to", "amq.direct", "good")
    fill(channel, "from", ["late"] * 200)
    shovel(api, vhost, dest_exchange="amq.direct")
    api.eventually(f"/shovels/{vhost}", lambda rows: rows and rows[0].get("pending") == 200)

    def published():
        return api.get(f"/exchanges/{vhost}/amq.direct").json["message_stats"]["publish_in"]

    before = published()
    assert until(lambda: published() - before, "the shovel retries") < 200
    channel.queue_bind("to", "amq.direct", "late")
    assert numbers(channel, "to", 200) == list(range(200))


def test_unroutable_messages_beyond_the_memory_of_a_shovel_wait_too(api, vhost, channel):
    channel.queue_bind("to", "amq.direct", "good")
    fill(channel, "from", ["late"] * 9 + ["good"], padding=8 << 20)
    shovel(api, vhost, dest_exchange="amq.direct")
    assert numbers(channel, "to", 1) == [9]
    channel.queue_bind("to", "amq.direct", "late")
    assert numbers(channel, "to", 9) == list(range(9))


def test_restarted_shovel_repeats_no_message_that_passed_an_unroutable_one_of_a_stream(api, vhost, channel):
    channel.queue_declare("log", durable=True, arguments=STREAM)
    channel.queue_bind("to", "amq.direct", "good")
    fill(channel, "log", ["late", "good", "good", "late", "good"])
    value = {"src_queue": "log", "src_consumer_args": FIRST, "dest_exchange": "amq.direct"}
    shovel(api, vhost, **value)
    assert numbers(channel, "to", 3) == [1, 2, 4]
    api.eventually(f"/shovels/{vhost}", lambda rows: rows[0].get("pending") == 2)
    # The figures are updated once a second, just before the position is stored.
    channel.basic_publish("amq.fanout", "late", b"5")
    api.eventually(f"/shovels/{vhost}", lambda rows: rows[0].get("pending") == 3)
    shovel(api, vhost, **value, reconnect_delay=1)
    api.eventually(f"/shovels/{vhost}", lambda rows: (rows[0].get("pending"), rows[0]["messages_moved"]) == (3, 0))
    channel.queue_bind("to", "amq.direct", "late")
    assert numbers(channel, "to", 3) == [0, 3, 5]


def test_retry_of_a_stream_repeats_none_of_many_passed_messages(api, vhost, channel):
    channel.queue_declare("log", durable=True, arguments=STREAM)
    channel.queue_bind("to", "amq.direct", "good")
    # The unroutable messages exceed the shovel's memory, so it reads the stream again for them.
    fill(channel, "log", ["late", "good"] * 700, padding=64 << 10)
    shovel(api, vhost, src_queue="log", src_consumer_args=FIRST, dest_exchange="amq.direct")
    holds(channel, "to", 700)
    channel.queue_bind(channel.queue_declare("late").method.queue, "amq.direct", "late")
    holds(channel, "late", 700)
    assert counts(channel, "to")[0] == 700


@pytest.mark.parametrize("is_remote", [False, True], ids=["local", "remote"])
def test_restarted_shovel_repeats_nothing_of_a_filtered_stream(api, vhost, channel, managed, is_remote):
    """The first message waits, and the moved ones form more ranges than the plain list of a position has."""
    channel.queue_declare("log", durable=True, arguments=STREAM)
    channel.queue_bind("to", "amq.direct", "good")
    fill(channel.connection.channel(), "log", ["late", "good"] * 700)
    value = {"src_queue": "log", "src_consumer_args": FIRST, "dest_exchange": "amq.direct"}
    value |= {"src_uri": managed.server.url(vhost)} if is_remote else {}
    shovel(api, vhost, **value)
    holds(channel, "to", 700)
    # The figures are updated once a second, just before the position is stored.
    for pending in (701, 702):
        channel.basic_publish("amq.fanout", "late", b"")
        api.eventually(f"/shovels/{vhost}", lambda rows, pending=pending: rows[0].get("pending") == pending)
    shovel(api, vhost, **value, reconnect_delay=1)
    api.eventually(f"/shovels/{vhost}", lambda rows: (rows[0].get("pending"), rows[0]["messages_moved"]) == (702, 0))
    channel.queue_bind(channel.queue_declare("late").method.queue, "amq.direct", "late")
    holds(channel, "late", 702)
    assert counts(channel, "to")[0] == 700


def test_unbound_exchange_gets_more_than_a_window_in_order(api, vhost, channel):
    fill(channel, "from", ["late"] * 30)
    shovel(api, vhost, dest_exchange="amq.direct", src_prefetch_count=20)
    status(api, vhost, "blocked")
    channel.queue_bind("to", "amq.direct", "late")
    assert numbers(channel, "to", 30) == list(range(30))


@pytest.mark.parametrize("has_client", [False, True])
def test_shovel_does_not_end_an_auto_delete_source(api, vhost, channel, has_client):
    channel.queue_declare("brief", durable=True, auto_delete=True)
    tag = has_client and channel.basic_consume("brief", print)
    shovel(api, vhost, src_queue="brief", dest_exchange="amq.direct")
    until(lambda: counts(channel, "brief")[1] == 1 + has_client, "the shovel consumes")
    if has_client:
        channel.basic_cancel(tag)
    channel.basic_publish("", "brief", b"kept")
    status(api, vhost, "blocked")
    api.delete(f"/parameters/shovel/{vhost}/s")
    until(lambda: counts(channel, "brief") == (1, 0), "the message is back")
    channel.basic_cancel(channel.basic_consume("brief", lambda *_: None))
    until(lambda: api.get(f"/queues/{vhost}/brief").status == 404, "a client's consumer ends the queue")


@pytest.fixture
def upstream(api, vhost, managed):
    api.put(f"/vhosts/{vhost}-up")
    opened = channel_to(managed.server.url(f"{vhost}-up"))
    with opened.connection:
        yield opened
    api.delete(f"/vhosts/{vhost}-up")


def test_paused_link_does_not_end_an_auto_delete_upstream_queue(api, vhost, channel, upstream, managed):
    upstream.queue_declare("fed", auto_delete=True)
    channel.queue_declare("fed")
    federate(api, vhost, managed.server.url(f"{vhost}-up"))
    tag = channel.basic_consume("fed", print)
    until(lambda: counts(upstream, "fed")[1] == 1, "the link consumes")
    channel.basic_cancel(tag)
    until(lambda: counts(upstream, "fed")[1] == 0, "the link pauses")
    upstream.basic_publish("", "fed", b"kept", mandatory=True)
    assert next(channel.consume("fed"))[2] == b"kept"


def test_exchange_link_keeps_the_keys_of_bcc(api, vhost, channel, upstream, managed):
    channel.exchange_declare("fed", "direct")
    channel.queue_bind("to", "fed", "hidden")
    federate(api, vhost, managed.server.url(f"{vhost}-up"))
    running(api, vhost)
    bound(api, f"{vhost}-up", "fed", ["hidden"])
    upstream.basic_publish("fed", "open", b"", pika.BasicProperties(headers={"BCC": ["hidden"]}))
    assert "hidden" not in str(take(channel, "to")[1].headers)


@pytest.mark.parametrize("user", [None, "guest:guest", "plain:secret"])
def test_shovel_keeps_the_keys_of_bcc_if_its_user_may_see_them(api, vhost, channel, managed, user):
    api.put("/users/plain", {"password": "secret", "tags": ""})
    api.put(f"/permissions/{vhost}/plain", dict.fromkeys(("configure", "write", "read"), ".*"))
    channel.queue_declare("open")
    for queue, key in ("open", "open"), ("to", "hidden"):
        channel.queue_bind(queue, "amq.topic", key)
    channel.queue_bind("from", "amq.direct", "open")
    channel.basic_publish("amq.direct", "open", b"", pika.BasicProperties(headers={"BCC": ["hidden"]}))
    shovel(api, vhost, dest_exchange="amq.topic", **({"src_uri": managed.server.url(vhost, user)} if user else {}))
    api.eventually(f"/shovels/{vhost}", lambda rows: rows and rows[0]["messages_moved"] == 1)
    assert not take(channel, "open")[1].headers
    assert counts(channel, "to")[0] == (user != "plain:secret")
    api.delete("/users/plain")


@pytest.mark.parametrize(("ack_mode", "state"), [("on-confirm", "terminated"), ("on-publish", "running")])
def test_shovel_reads_through_an_exclusive_queue_only_if_it_may_lose_messages(api, vhost, channel, managed, ack_mode, state):
    api.put("/users/narrow", {"password": "secret", "tags": ""})
    api.put(f"/permissions/{vhost}/narrow", {"configure": "^amq", "write": ".*", "read": ".*"})
    value = {"src-uri": managed.server.url(vhost, "narrow:secret"), "src-exchange": "amq.fanout", "dest-uri": f"amqp:///{vhost}", "dest-queue": "to"}
    api.put(f"/parameters/shovel/{vhost}/s", {"value": {**value, "ack-mode": ack_mode}})
    (row,) = api.eventually(f"/shovels/{vhost}", lambda rows: rows and rows[0]["state"] != "starting")
    assert row["state"] == state
    api.delete("/users/narrow")


def test_export_names_omitted_passwords_and_its_import_keeps_a_link(api, vhost, channel, managed):
    assert "omitted_passwords" not in api.get(f"/definitions/{vhost}").json
    first, second = (f"{managed.server.url(vhost)}?heartbeat={seconds}" for seconds in (20, 30))
    shovel(api, vhost, dest_queue="to", src_uri=first)
    exported = api.get(f"/definitions/{vhost}").json
    assert "export_definitions" in exported["omitted_passwords"]
    for present, kept in ([second, first], first), (second, second):
        shovel(api, vhost, dest_queue="to", src_uri=present)
        assert api.post(f"/definitions/{vhost}", exported).status == 204
        assert api.get(f"/parameters/shovel/{vhost}/s").json["value"]["src-uri"] == kept


def test_definitions_of_a_cluster_enter_one_virtual_host_only_by_force(api, vhost):
    policy = {"vhost": "other", "name": "short", "pattern": "", "definition": {"max-length": 1}}
    file = {"vhosts": [{"name": "other"}], "policies": [policy]}
    assert "force=true" in api.post(f"/definitions/{vhost}", file).json["reason"]
    assert api.get(f"/policies/{vhost}").json == []
    assert api.post(f"/definitions/{vhost}?force=true", file).status == 204
    assert len(api.get(f"/policies/{vhost}").json) == 1
