"""AMQP 1.0 through Qpid Proton, on one node and on three."""

import uuid

import pika
import pytest
from harness.amqp10 import Client
from harness.cluster import Cluster, balance_leaders, ctl, name_of
from harness.federation import until
from proton import UNDESCRIBED, Array, Data, Delivery, Described, Link, Message, int32, symbol, ulong
from proton.reactor import AtMostOnce, DurableSubscription, Filter, LinkOption, Selector
from proton.utils import LinkDetached


@pytest.fixture(scope="module")
def three(shared, tmp_path_factory):
    cluster = Cluster(shared.binary, tmp_path_factory.mktemp("three"), **{"leveret.worker_threads": 8})
    try:
        balance_leaders(cluster.start().nodes)
        yield cluster
    finally:
        cluster.close()


@pytest.fixture(params=["one", "three"])
def nodes(request, shared):
    return [shared] if request.param == "one" else request.getfixturevalue("three").start().nodes


@pytest.fixture
def client(nodes):
    with Client(nodes[0]) as opened:
        yield opened


@pytest.fixture
def channel(nodes):
    """An AMQP 0-9-1 channel on the last node."""
    with pika.BlockingConnection(pika.ConnectionParameters(nodes[-1].host, nodes[-1].port)) as connection:
        opened = connection.channel()
        opened.confirm_delivery()
        yield opened


class Dynamic(LinkOption):
    def __init__(self, capability):
        self.capability = capability

    def apply(self, link):
        link.snd_settle_mode, link.source.expiry_policy = Link.SND_SETTLED, link.source.EXPIRE_WITH_LINK
        link.source.capabilities.put_object(Array(UNDESCRIBED, Data.SYMBOL, symbol(self.capability)))


def bodies(messages):
    return [message.body for message in messages]


def queue_of(address):
    return address.removeprefix("/queues/")


def refusal(action):
    with pytest.raises(LinkDetached) as detached:
        action()
    return detached.value.condition


def filters(given):
    return Filter({symbol(name.removeprefix("amqp:")): Described(symbol(name), value) for name, value in given.items()})


def test_addresses_and_outcomes_of_publishes(client, channel, name):
    queue, full = client.queue(), client.queue(max_length=1, overflow="reject-publish")
    channel.queue_bind(queue_of(queue), "amq.topic", f"{name}.#")
    client.fill(f"/exchanges/amq.topic/{name}.a%2Fb", 1)
    client.fill(f"/topic/{name}.old", 2)
    client.fill("/exchange/amq.topic", Message(3, subject=f"{name}.subject"))
    relayed = [Message(4, address=to) for to in ("/exchanges/missing", "/exchanges/amq.direct/unbound", "bad", queue)]
    assert client.publish(None, *relayed) == [Delivery.REJECTED, Delivery.RELEASED, Delivery.REJECTED, Delivery.ACCEPTED]
    keys = [message.annotations["x-routing-key"] for message in client.drain(client.receiver(queue))]
    assert keys == [f"{name}.a/b", f"{name}.old", f"{name}.subject", queue_of(queue)]
    assert client.publish(full, 1, 2) == [Delivery.ACCEPTED, Delivery.REJECTED]
    assert refusal(lambda: client.publish("/queues/missing", 1)) == "amqp:not-found"
    assert refusal(lambda: client.receiver("/queues/missing")) == "amqp:not-found"
    assert refusal(lambda: client.publish(queue, Message(1, user_id=b"another"))) == "amqp:unauthorized-access"
    assert client.ready(queue) == 0


def test_old_addresses_declare_their_queues(client, name):
    subscription = client.receiver(f"/topic/{name}.*")
    client.fill(name, "direct")
    client.fill(f"/topic/{name}.a", "topic")
    assert bodies(client.drain(client.receiver(f"/queue/{name}")) + client.drain(subscription)) == ["direct", "topic"]


@pytest.mark.parametrize("nodes", ["one"], indirect=True)
def test_queue_of_an_address_is_durable_or_a_durable_terminus_is_refused(client, name):
    client.fill(f"/queue/{name}-target", "durable")
    client.receiver(f"{name}-source")
    assert [client.request("GET", f"/queues/{name}-{end}")[1]["durable"] for end in ("target", "source")] == [True, True]
    assert refusal(lambda: client.receiver(f"/topic/{name}", options=DurableSubscription())) == "amqp:not-implemented"
    assert refusal(lambda: client.receiver(None, dynamic=True, options=DurableSubscription())) == "amqp:not-implemented"


@pytest.mark.parametrize("nodes", ["one"], indirect=True)
def test_filter_that_is_not_applied_is_refused(client):
    queue, stream = client.queue(), client.queue(queue_type="stream")
    client.fill(queue, "blue")
    for address in queue, stream:
        for option in Selector("colour = 'red'"), filters({"apache.org:no-local-filter:list": []}):
            assert refusal(lambda address=address, option=option: client.receiver(address, options=option)) == "amqp:not-implemented"
    for address, value in (queue, "red"), (stream, 5):
        option = filters({"rabbitmq:stream-filter": value})
        assert refusal(lambda address=address, option=option: client.receiver(address, options=option)) == "amqp:precondition-failed"
    assert bodies(client.drain(client.receiver(queue, options=Selector("")))) == ["blue"]


def test_conversion_to_and_from_0_9_1(client, channel):
    queue, key, body = client.queue(), uuid.uuid4(), bytes(range(256)) * 2000
    fields = {"id": key, "correlation_id": ulong(9), "reply_to": "/queues/a%20b", "group_id": "g", "creation_time": 1_700_000_000,
              "durable": True, "priority": 3, "ttl": 3600, "content_type": "a/b", "properties": {"n": int32(7)}}
    annotations = {symbol("x-list"): [1, "a"], symbol("x-basic-type"): "t"}
    client.fill(queue, Message(body, inferred=True, subject="dropped", annotations=annotations, **fields), {"a": 1})
    (_, got, content), (_, other, encoded) = (channel.basic_get(queue_of(queue), auto_ack=True) for _ in range(2))
    assert {key: value for key, value in vars(got).items() if value is not None} == {
        "message_id": key.urn, "correlation_id": "9", "reply_to": "a b", "app_id": "g", "timestamp": 1_700_000_000, "type": "t",
        "delivery_mode": 2, "priority": 3, "expiration": "3600000", "content_type": "a/b", "headers": {"n": 7, "x-list": [1, "a"]}}
    assert (content == body, other.type) == (True, "amqp-1.0")
    channel.basic_publish("", queue_of(queue), content, got)
    channel.basic_publish("", queue_of(queue), encoded, other)
    first, second = client.drain(client.receiver(queue))
    assert {name: getattr(first, name) for name in fields} == {**fields, "correlation_id": "9"}
    assert first.annotations == {**annotations, "x-exchange": "", "x-routing-key": queue_of(queue)}
    assert second.body == {"a": 1}


def test_outcomes_of_deliveries(client):
    dead = client.queue()
    queue = client.queue(queue_type="quorum", dead_letter_exchange="", dead_letter_routing_key=queue_of(dead))
    client.fill(queue, "accepted", "rejected", "undeliverable", "released", "failed")
    receiver = client.receiver(queue)
    assert len(client.drain(receiver)) == 5
    receiver.fetcher.unsettled[2].local.undeliverable = receiver.fetcher.unsettled[4].local.failed = True
    for outcome in Delivery.ACCEPTED, Delivery.REJECTED, Delivery.MODIFIED, Delivery.RELEASED, Delivery.MODIFIED:
        receiver.settle(outcome)
    again = {it.body: it for it in (receiver.receive(), receiver.receive())}
    assert (again["released"].first_acquirer, again["failed"].delivery_count) == (False, 1)
    receiver.close()
    until(lambda: (client.ready(queue), client.ready(dead)) == (2, 2), "the detach has requeued its deliveries")
    letters = client.drain(client.receiver(dead))
    assert sorted(bodies(letters)) == ["rejected", "undeliverable"]
    (death,) = letters[0].annotations["x-opt-deaths"].elements
    assert (death["queue"], death["reason"], death["count"]) == (queue_of(queue), "rejected", 1)


@pytest.mark.parametrize("options", [None, AtMostOnce()], ids=["unsettled", "presettled"])
def test_only_a_flow_gives_credit_and_a_drain_takes_all_that_is_ready(nodes, client, options):
    queue = client.queue()
    client.fill(queue, *range(300))
    for at, node in enumerate(nodes):
        with Client(node) as consumer:
            receiver = consumer.receiver(queue, options=options)
            assert receiver.receive().body == 3 * at
            assert bodies(consumer.drain(receiver, 2)) == [3 * at + 1, 3 * at + 2]
            while receiver.fetcher.unsettled:
                receiver.accept()
            assert [consumer.ready(queue) for _ in range(3)] == [297 - 3 * at] * 3
    receiver = client.receiver(queue, options=options)
    assert bodies(client.drain(receiver)) == list(range(3 * len(nodes), 300))
    client.fill(queue, "after the drain")
    assert client.ready(queue) == 1


def test_drain_ends_for_an_inactive_consumer(client):
    queue = client.queue(single_active_consumer=True)
    active, waiting = client.receiver(queue), client.receiver(queue)
    client.fill(queue, 1)
    assert client.drain(waiting) == []
    active.close()
    assert waiting.receive().body == 1


def test_deleted_queue_detaches_its_links(client, channel):
    consumed, published = client.queue(), client.queue()
    receiver, sender = client.receiver(consumed), client.create_sender(published)
    channel.queue_delete(queue_of(consumed))
    assert refusal(receiver.receive) == "amqp:resource-deleted"
    channel.queue_delete(queue_of(published))
    assert sender.send(Message(1), error_states=[]).remote_state == Delivery.RELEASED
    sender.link.send(Message(2))
    assert refusal(lambda: client.wait(lambda: False)) == "amqp:resource-deleted"


@pytest.mark.parametrize("capability", ["temporary-queue", "rabbitmq:volatile-queue"])
def test_reply_addresses_end_with_their_links(nodes, client, capability):
    receivers = [client.receiver(None, dynamic=True, options=Dynamic(capability)) for _ in range(2)]
    with Client(nodes[-1]) as server:
        for receiver in receivers:
            address = receiver.link.remote_source.address
            receiver.link.flow(1)
            assert client.request("GET", address)[0] == 200
            server.fill(address, Message("answer", subject=address))
            assert receiver.receive().subject == address
            receiver.close()
            assert server.request("GET", address)[0] == 404


def test_stream_offsets_and_filters(client, channel):
    stream, offset = client.queue(queue_type="stream"), "rabbitmq:stream-offset-spec"
    for n in range(6):
        value = {symbol("x-stream-filter-value"): f"v{n % 2}"} if n else None
        client.fill(stream, Message(n, subject=f"s{n % 3}.x", properties={"n": n}, annotations=value))
    channel.basic_publish("", queue_of(stream), b"", pika.BasicProperties(app_id="old", headers={"n": 6}))

    def read(given, credit=100):
        receiver = client.receiver(stream, options=filters({offset: "first", **given}))
        return [message.annotations["x-stream-offset"] for message in client.drain(receiver, credit)]

    assert [read({offset: start}) for start in ("1h", ulong(5), "last", "next")] == [list(range(7)), [5, 6], [6], []]
    assert read({"rabbitmq:stream-filter": ["v1"]}) == [1, 3, 5]
    assert read({"rabbitmq:stream-filter": "v0", "rabbitmq:stream-match-unfiltered": True}) == [0, 2, 4, 6]
    assert read({"amqp:properties-filter": {symbol("subject"): "&p:s1"}}) == [1, 4]
    assert read({"amqp:properties-filter": {symbol("subject"): "&s:.x"}, "amqp:application-properties-filter": {"n": 2}}) == [2]
    assert read({"amqp:sql-filter": "n % 2 = 1 AND p.subject NOT LIKE 's0%' OR p.group_id = 'old'"}) == [1, 5, 6]
    assert read({"amqp:sql-filter": "n > 3"}, credit=1) == [4]
    assert refusal(lambda: read({"amqp:sql-filter": "n >"})) == "amqp:invalid-field"
    assert refusal(lambda: client.receiver(client.queue(), options=filters({"amqp:sql-filter": "n > 3"}))) == "amqp:not-implemented"


def test_management_node(nodes, client, name):
    queue, exchange = f"/queues/{name}%2F%C3%A9", f"/exchanges/{name}"
    assert [client.request("PUT", queue, {"arguments": {"x-max-length": n}})[0] for n in (5, 5, 6)] == [201, 200, 409]
    assert [client.request("PUT", exchange, {"type": kind})[0] for kind in ("none", "headers", "topic")] == [400, 204, 409]
    binding = {"source": name, "destination_queue": f"{name}/é", "binding_key": "a;b"}
    assert [client.request("POST", "/bindings", {**binding, "arguments": {"n": n}})[0] for n in (1, 2)] == [204, 204]
    _, listed = client.request("GET", f"/bindings?src={name}&dstq={name}%2F%C3%A9&key=a%3Bb")
    assert client.request("DELETE", next(it["location"] for it in listed if it["arguments"] == {"n": 1}))[0] == 204
    assert client.publish(exchange, *(Message(n, properties={"n": n}) for n in (1, 2))) == [Delivery.RELEASED, Delivery.ACCEPTED]
    _, found = client.request("GET", queue)
    assert (found["name"], found["message_count"], len(found["replicas"].elements)) == (f"{name}/é", 1, len(nodes))
    assert client.request("DELETE", f"{queue}/messages") == (200, {"message_count": 1})
    assert [client.request(*it)[0] for it in (("DELETE", exchange), ("DELETE", queue), ("GET", queue))] == [204, 200, 404]
    assert client.request("PUT", "/queues/amq.reserved", {})[0] == 403
    assert [client.request("PUT", *it)[0] for it in ((queue, {"durable": 1}), ("/queues/" + "q" * 256, {}), ("/other",))] == [400] * 3


def test_alarm_withdraws_credit_and_lets_the_connection_consume(node):
    with Client(node) as client:
        queue = client.queue()
        sender = client.create_sender(queue)
        sender.send(Message("before"))
        ctl(node, "set_vm_memory_high_watermark", "0")
        client.wait(lambda: sender.link.credit == 0)
        held = sender.link.send(Message("during"))
        assert (bodies(client.drain(client.receiver(queue))), client.ready(queue), held.settled) == (["before"], 0, False)
        ctl(node, "set_vm_memory_high_watermark", "0.6")
        client.wait(lambda: held.remote_state == Delivery.ACCEPTED)


@pytest.mark.parametrize("kind", ["quorum", "stream"])
def test_links_keep_their_credit_and_deliveries_when_the_leader_is_killed(three, kind):
    with Client(three.start().nodes[0]) as first:
        queue = first.queue(queue_type=kind)
        leader = until(lambda: first.request("GET", queue)[1].get("leader"), "the queue has a leader")
    survivor, _, victim = sorted(three.nodes, key=lambda node: name_of(node) == leader)
    with Client(survivor) as client:
        receiver, sender = client.receiver(queue), client.create_sender(queue)
        receiver.link.flow(150)
        client.fill(queue, *range(100))
        sent = [sender.link.send(Message(n, durable=True)) for n in range(100, 300)]
        client.wait(lambda: sender.link.queued == 0)
        victim.kill()
        client.wait(lambda: sent[-1].settled and receiver.fetcher.has_message >= 150)
        assert (client.ready(queue), receiver.fetcher.has_message) == (300 if kind == "stream" else 150, 150)
        assert {delivery.remote_state for delivery in sent} == {Delivery.ACCEPTED}
        assert bodies(client.drain(receiver)) == list(range(300))


def test_default_mode_keeps_the_sender_of_a_deleted_queue_and_ignores_unknown_fields(shared):
    with Client(shared) as client:
        sender = client.create_sender(queue := client.queue())
        sender.send(Message("before"))
        client.request("DELETE", queue)
        assert client.request("PUT", queue, {"comment": "again"})[0] == 201
        sender.send(Message("after"))
        assert client.ready(queue) == 1
