"""The exchange types `x-recent-history` and `x-jms-topic`."""

import itertools
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest
from harness.cluster import balance_leaders, name_of
from harness.federation import PERSISTENT, channel_to
from harness.management import start
from harness.options import address
from pika.exceptions import ChannelClosedByBroker, UnroutableError
from wire import Wire

pytestmark = pytest.mark.leveret_only

LENGTH, SELECTOR = "x-recent-history-length", "rjms_erlang_selector"


@pytest.fixture
def channel(managed, vhost):
    channel = channel_to(managed.server.url(vhost))
    yield channel
    channel.connection.close()


def bodies(channel, queue):
    return b"".join(iter(lambda: channel.basic_get(queue, auto_ack=True)[2], None))


def subscribe(channel, queue, exchange, key="", arguments=None):
    channel.queue_declare(queue, durable=True)
    channel.queue_bind(queue, exchange, key, arguments)
    return bodies(channel, queue)


def test_each_new_binding_gets_the_last_messages(channel, api, vhost):
    channel.exchange_declare("news", "x-recent-history")
    assert api.put(f"/policies/{vhost}/short", {"pattern": "history", "definition": {"max-length": 1}}).status == 201
    for number in range(25):
        channel.basic_publish("news", str(number % 2), bytes([number]))
    channel.basic_publish("news", "1", b"x", pika.BasicProperties(headers={"x-recent-history-no-store": True}))
    assert subscribe(channel, "a", "news") == bytes(range(5, 25))
    assert subscribe(channel, "a", "news") == b""
    subscribe(channel, "odd", "amq.direct", "1")
    channel.exchange_bind("news", "amq.direct", "1")
    channel.exchange_bind("amq.direct", "news")
    assert bodies(channel, "odd") == bytes(range(5, 25, 2))
    channel.basic_publish("news", "", bytes([25]))
    channel.queue_declare("b", durable=True)
    assert api.post(f"/bindings/{vhost}/e/news/q/b").status == 201
    assert bodies(channel, "b") == bytes(range(6, 26))
    channel.exchange_delete("news")
    channel.exchange_declare("news", "x-recent-history")
    assert subscribe(channel, "b", "news") == b""


def bind_under_load(servers, vhost, way="direct"):
    """Two clients bind while each server has a publisher. Each queue must get a publisher's numbers in order, once and without a gap."""
    stop = threading.Event()

    def connect(at):
        return Wire.opened(address(servers[at % len(servers)])._replace(vhost=vhost)).channel()

    def publish(at):
        publisher, numbers = connect(at), itertools.count()
        while not stop.is_set():
            for number in itertools.islice(numbers, 30):
                publisher.publish(exchange, str(at), b"%d" % number, **properties)
            while publisher.declare(waiting, passive=True).message_count > 100:
                pass
        publisher.wire.close()

    def bind(at):
        for _ in range(4):
            binder, got = connect(at), {str(key): [] for key in range(len(servers))}
            queue = binder.declare(exclusive=True).queue
            binder.bind(queue, "busy")
            binder.consume(queue, no_ack=True)
            while min(map(len, got.values())) < 100:
                (message,) = binder.deliveries(1)
                got[message.routing_key].append(int(message.body))
            binder.wire.close()
            for numbers in got.values():
                assert [pair for pair in itertools.pairwise(numbers) if pair[1] != pair[0] + 1] == []

    owner = connect(0)
    owner.exchange("busy", "x-recent-history")
    exchange, waiting, properties = "busy", "amq.history.busy", {}
    if way == "dead letters":
        exchange, waiting = "amq.fanout", "expiring"
        owner.declare(waiting, durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "busy"})
        owner.bind(waiting, exchange)
    elif way == "delayed":
        exchange, waiting, properties = "later", "amq.delayed.later", {"headers": {"x-delay": 1}}
        owner.exchange(exchange, "x-delayed-message", arguments={"x-delayed-type": "fanout"})
        owner.call("exchange.bind", source=exchange, destination="busy")
    owner.wire.close()
    with ThreadPoolExecutor(5) as pool:
        publishers = pool.map(publish, range(len(servers)))
        try:
            list(pool.map(bind, range(2)))
        finally:
            stop.set()
            list(publishers)


@pytest.mark.parametrize("way", ["direct", "dead letters", "delayed"])
def test_bind_under_load_keeps_the_order(managed, vhost, way):
    bind_under_load([managed.server] * 2, vhost, way)


@pytest.mark.parametrize("way", ["direct", "dead letters"])
def test_bind_under_load_keeps_the_order_in_a_cluster(three, way):
    balance_leaders(three.nodes)
    assert three.apis[0].put("/vhosts/load", {}).status == 201
    assert three.apis[0].put("/permissions/load/guest", dict.fromkeys(["configure", "write", "read"], ".*")).status in (201, 204)
    bind_under_load(three.nodes, "load", way)
    # A later test exports and backs up this cluster.
    assert three.apis[0].delete("/vhosts/load").status == 204


def fill_history(channel, count):
    """Declares the exchange `long` with `count` numbers in its history, and the unbound queue `reader`."""
    channel.exchange("long", "x-recent-history", durable=True, arguments={LENGTH: count})
    channel.declare("reader", durable=True)
    for number in range(count):
        channel.publish("long", "", b"%d" % number, delivery_mode=2)
    # On one node, the reply to a durable declare follows the fsync of the earlier publishes.
    channel.declare("synced", durable=True)
    assert channel.declare("amq.history.long", passive=True).message_count == count


def take_numbers(channel):
    count = channel.declare("reader", passive=True).message_count
    tag = channel.consume("reader", no_ack=True)
    numbers = [int(message.body) for message in channel.deliveries(count)]
    channel.call("basic.cancel", consumer_tag=tag)
    return numbers


def test_clients_that_make_one_binding_at_once_copy_the_history_once(managed, vhost):
    channels = [Wire.opened(address(managed.server)._replace(vhost=vhost)).channel() for _ in range(4)]
    fill_history(channels[0], 2000)
    for _ in range(2):
        for channel in channels:
            channel.send("queue.bind", queue="reader", exchange="long")
        for channel in channels:
            channel.expect("queue.bind-ok")
        assert take_numbers(channels[0]) == list(range(2000))
        channels[0].call("queue.unbind", queue="reader", exchange="long")
    for channel in channels:
        channel.wire.close()


def test_bind_that_is_repeated_after_a_kill_continues_the_copy(launch):
    with launch("history").start() as server:
        binder, watcher = (Wire.opened(address(server)).channel() for _ in range(2))
        fill_history(binder, 20_000)
        binder.send("queue.bind", queue="reader", exchange="long")
        while watcher.declare("reader", passive=True).message_count == 0:
            pass
        watcher.declare("synced again", durable=True)
        server.kill()
        server.start()
        binder = Wire.opened(address(server)).channel()
        binder.bind("reader", "long")
        assert take_numbers(binder) == list(range(20_000))
        binder.wire.close()


def test_unrouted_message_is_returned_and_kept(channel):
    channel.exchange_declare("news", "x-recent-history")
    for exchange in "news", "":
        with pytest.raises(UnroutableError):
            channel.basic_publish(exchange, "amq.history.news", b"a", mandatory=True)
    channel.basic_publish("news", "", b"expired", pika.BasicProperties(expiration="0"))
    assert subscribe(channel, "q", "news") == b"a"
    for method in "basic_get", "queue_delete":
        with pytest.raises(ChannelClosedByBroker, match="403.*recent-history"):
            getattr(channel.connection.channel(), method)("amq.history.news")


def test_bind_waits_while_the_vhost_is_above_max_bytes(channel, managed, api, vhost):
    channel.exchange_declare("news", "x-recent-history")
    channel.basic_publish("news", "", b"abc")
    assert api.put(f"/vhost-limits/{vhost}/max-bytes", {"value": 1}).status == 204
    api.eventually(f"/vhost-limits/{vhost}", lambda limits: limits[0].get("publishers_blocked"))
    binder = Wire.opened(address(managed.server)._replace(vhost=vhost)).channel()
    binder.declare("q")
    binder.send("queue.bind", queue="q", exchange="news")
    binder.nothing()
    assert api.delete(f"/vhost-limits/{vhost}/max-bytes").status == 204
    binder.expect("queue.bind-ok")
    assert bodies(channel, "q") == b"abc"
    binder.wire.close()


def test_invalid_lengths_and_selectors_are_refused(channel, api, vhost):
    for length in 0, "3", 100_001:
        with pytest.raises(ChannelClosedByBroker, match=f"406.*{LENGTH}"):
            channel.connection.channel().exchange_declare("news", "x-recent-history", arguments={LENGTH: length})
    channel.exchange_declare("jms", "x-jms-topic")
    whole = """{'like',{'ident',<<"é">>},<<"a!%">>,<<"!">>}."""
    cut = [whole[:end] + "." for end in range(len(whole) - 1)]
    for selector in None, 5, "true", "a = 1", "{foo,1,2}.", "{or,{or,true},true}.", "{or,{or,true,true,true},true}.", "{'not',1,2}.", whole.replace("!%", "!"), "{'not'," * 5000 + "true" + "}" * 5000 + ".", "{'or',{'and'," * 70 + "true" + ",true},true}" * 70 + ".", *cut:
        with pytest.raises(ChannelClosedByBroker, match="406.*cannot parse selector"):
            channel.connection.channel().exchange_bind("amq.fanout", "jms", "", {SELECTOR: selector})
    assert api.get(f"/exchanges/{vhost}/jms/bindings/source").json == []


# N, S and B stand for the headers. Each selector has the bodies that it selects.
MESSAGES = {b"a": {"N": 1, "S": "red", "B": True}, b"b": {"N": 2**40, "S": 'r%"é', "B": False}, b"c": {"N": -3}, b"d": None}
SELECTED = {
    "'true'": b"abcd", "B": b"a", "{'not',B}": b"b", "{'=',N,1.0}": b"a", "{'<>',N,1}": b"bc", "{'>',N,1.0E10}": b"b", "{'<=',N,{'-',3}}": b"c",
    "{'=',{'/',{'+',{'*',N,2},1},2},1.5}": b"a", "{'between',N,-3,1}": b"ac", "{'not_between',N,0,1}": b"bc", "{'is_null',S}": b"cd", "{'not_null',S}": b"ab",
    """{'in',S,[<<"x">>,<<"r%\\"é">>]}""": b"b", """{'not_in',S,[<<"red">>]}""": b"b", """{'like',S,<<"r_d%">>,'no_escape'}""": b"a",
    """{'not_like',S,<<"r!%%">>,<<"!">>}""": b"a", "{'or',B,{'<',N,0}}": b"ac", "{'not',{'and',B,{'>=',N,0}}}": b"bc", "{'=',S,1}": b"",
    "{'or'," * 2000 + "B" + "".join(f",{{'=',N,{n}}}}}" for n in range(-2002, -2)): b"ac",
    "".join(f"{{'and',{{'<>',N,{n}}}," for n in range(1, 2001)) + "{'and',{'and','true','true'},'true'}" + "}" * 2000: b"bc",
    "{'is_null',{'or',{'or','false',B},'false'}}": b"cd",
}


def test_selectors_choose_messages_by_their_headers(channel):
    channel.exchange_declare("jms", "x-jms-topic")
    idents = {ord(name): f"""{{'ident',<<"{name}">>}}""" for name in "NSB"}
    for number, selector in enumerate(SELECTED):
        subscribe(channel, f"q{number}", "jms", "key", {SELECTOR: selector.translate(idents) + "."})
    subscribe(channel, "unbound", "jms", "key", {SELECTOR: "'true'."})
    channel.queue_unbind("unbound", "jms", "key", {SELECTOR: "'true'."})
    for body, headers in MESSAGES.items():
        channel.basic_publish("jms", "other", body, pika.BasicProperties(headers=headers))
    assert {selector: bodies(channel, f"q{number}") for number, selector in enumerate(SELECTED)} == SELECTED
    assert bodies(channel, "unbound") == b""


def test_both_types_are_replicated_and_in_definitions_and_backups(three, launch, tmp_path):
    channel = three.managed(0).connect().channel()
    channel.exchange_declare("news", "x-recent-history", durable=True, arguments={LENGTH: 3})
    channel.exchange_declare("jms", "x-jms-topic", durable=True)
    channel.exchange_bind("news", "jms", "", {SELECTOR: '{is_null,{ident,<<"skip">>}}.'})
    channel.queue_declare("first", durable=True)
    for body in "abcde":
        channel.basic_publish("jms", "", body, PERSISTENT)
    channel.queue_bind("first", "news")
    assert bodies(channel, "first") == b"cde"
    definitions = three.apis[1].get("/definitions").json
    assert [queue["name"] for queue in definitions["queues"]] == ["first"]
    subprocess.run([three.nodes[1].binary, "backup", "--data-dir", three.nodes[1].data_dir, tmp_path / "backup"], check=True)
    queue = three.apis[0].eventually("/queues/%2F/amq.history.news", lambda queue: queue.get("leader"))
    (leader,) = (node for node in three.nodes if name_of(node) == queue["leader"])
    leader.kill()
    survivor = next(node for node in three.nodes if node is not leader)
    assert subscribe(channel_to(survivor.url()), "second", "news") == b"cde"

    for is_restored, history in (True, b"def"), (False, b"f"):
        server, api, _ = start(launch)
        with server:
            if is_restored:
                subprocess.run([server.binary, "restore", "--data-dir", server.data_dir, tmp_path / "backup"], check=True)
            else:
                assert api.post("/definitions", definitions).status == 204
            server.restart()
            channel = channel_to(server.url())
            channel.basic_publish("jms", "", "x", pika.BasicProperties(headers={"skip": 1}))
            channel.basic_publish("jms", "", "f")
            assert (bodies(channel, "first"), subscribe(channel, "third", "news")) == (b"f", history)
