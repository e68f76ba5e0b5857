"""`leveret migrate` copies streams with their offsets, from Leveret and from RabbitMQ 4.2."""

import base64
import gzip
import struct
import subprocess
import time
from contextlib import closing

import pika
import pytest
from harness.bridge import Bridge
from harness.management import DEADLINE_S, Three
from harness.protocols import enable, start_with_protocols
from harness.stream_brokers import rabbitmq_with_streams, stream_client
from harness.stream_wire import batch, data_section, sized

pytestmark = pytest.mark.leveret_only


@pytest.fixture(scope="module")
def old(launch):
    managed = start_with_protocols(launch)
    with managed.server:
        yield managed


@pytest.fixture(scope="module")
def new(launch):
    managed = start_with_protocols(launch)
    with managed.server:
        yield managed


@pytest.fixture
def migrate(pytestconfig, tmp_path, name):
    def migrate(source, destination, *words, code=0, kill_when=None):
        addresses = [f"--{side}=amqp+http://guest:guest@127.0.0.1:{broker.api.port}" for side, broker in (("from", source), ("to", destination))]
        command = [pytestconfig.getoption("--binary"), "migrate", *addresses, "--vhost", name, "--state", tmp_path / "state", *words]
        if kill_when:
            with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
                destination.api.eventually(f"/stream/{name}/orders/tracking", kill_when)
                return process.kill()
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=DEADLINE_S)
        assert done.returncode == code, done.stdout
        return done.stdout

    return migrate


def open_orders(broker, vhost):
    broker.api.put(f"/vhosts/{vhost}")
    client = stream_client(broker.server, vhost)
    client.create("orders")
    client.declare_publisher("orders", "shop")
    return client


def read(broker, vhost, count, start="first", properties=None):
    with stream_client(broker.server, vhost) as client:
        client.subscribe("orders", start, properties)
        return client.receive(count)


def amqp_channel(broker, vhost):
    channel = pika.BlockingConnection(pika.URLParameters(broker.server.url(vhost) + "?heartbeat=0")).channel()
    channel.confirm_delivery()
    channel.basic_qos(prefetch_count=10)
    return channel


def check_copy(old, new, name, migrate):
    """Returns the offsets of the messages that the first run has copied."""
    tracking = f"/stream/{name}/orders/tracking"
    with open_orders(old, name) as client:

        def store(reference, offset):
            client.store_offset("orders", reference, offset)
            old.api.eventually(tracking, lambda found: dict(found["offsets"]).get(reference) == offset)

        client.create_super_stream("empty", ["empty-0"], ["0"])
        client.publish(b"raw \xff bytes", data_section(b"one"))
        store("early", 0)
        client.publish(data_section(b"filtered"), filter_value="emea")
        store("early", 1)
        channel = amqp_channel(old, name)
        channel.queue_bind("orders", "amq.topic", "#")
        channel.basic_publish("amq.topic", "order.new", b"routed", pika.BasicProperties(message_id="m", headers={"n": 1}))
        channel.connection.close()
        time.sleep(0.3)
        between = time.time()
        time.sleep(0.3)
        for letter in b"abcd":
            client.publish(data_section(bytes([letter]) * 700_000))
        messages = read(old, name, 8)
        store("billing", messages[2][0])

        assert "Streams: 2" in migrate(old, new, "--dry-run")
        assert "no stored offsets" in migrate(old, new, "--live", "--dry-run")
        assert new.api.get(f"/vhosts/{name}").status == 404
        assert f"{name}/orders: 8 messages copied" in migrate(old, new)
        assert read(new, name, 8) == messages
        assert read(new, name, 1, between)[0] == messages[4]
        assert messages[2] in read(new, name, 3, properties={"filter.0": "emea", "match-unfiltered": "true"})
        assert messages[2] in read(new, name, 1, messages[2][0], {"filter.0": "emea"})
        expected = old.api.get(tracking).json
        expected["offsets"]["leveret-migrate"] = messages[-1][0]
        assert new.api.get(tracking).json == expected and expected["writers"]["shop"] == 7
        assert [binding["destination"] for binding in new.api.get(f"/exchanges/{name}/empty/bindings/source").json] == ["empty-0"]
        channel = amqp_channel(new, name)
        method, properties, body = next(channel.consume("orders", arguments={"x-stream-offset": messages[2][0] + 1}))
        assert (method.exchange, method.routing_key, properties.message_id, properties.headers["n"], body) == ("amq.topic", "order.new", "m", 1, b"routed")
        channel.connection.close()

        packed = [data_section(b"packed %d" % number) for number in range(3)]
        client.send_entries([batch(packed, 1, gzip.compress)])
        client.outcomes(1)
    with stream_client(new.server, name) as client:
        client.store_offset("orders", "billing", messages[4][0])
        assert client.stored_offset("orders", "billing") == messages[4][0]
        said = migrate(old, new)
        assert "orders: 3 messages copied" in said and f"keeps the higher offset {messages[4][0]}" in said
        client.declare_publisher("orders", "shop")
        client.publish(b"resent", b"fresh", ids=[8, 9])
        assert [content for _, content in read(new, name, 4, messages[-1][0] + 1)] == [*packed, b"fresh"]
    assert "messages copied" not in migrate(old, new)
    return [offset for offset, _ in messages]


def test_consumers_and_publishers_continue_where_they_were(old, new, name, migrate):
    check_copy(old, new, name, migrate)


@pytest.mark.timeout(900)
def test_the_same_from_rabbitmq_to_a_cluster(pytestconfig, tmp_path, name, migrate):
    cluster = Three(pytestconfig.getoption("--binary"), tmp_path)
    try:
        with rabbitmq_with_streams(tmp_path / "rabbitmq") as rabbitmq:
            for node in cluster.nodes:
                enable(node)
            cluster.start()
            cluster.whole()
            assert check_copy(rabbitmq, cluster.managed(0), name, migrate)[:4] == [0, 1, 3, 5]
        for at in range(3):
            check_gaps(cluster.managed(at), f"gaps-{at}")
    finally:
        cluster.close()


@pytest.mark.timeout(900)
def test_killed_copy_of_a_truncated_stream_resumes(launch, tmp_path, name, migrate):
    """RabbitMQ has removed the first segments and has restarted. The destination crashes after the copy."""
    new, count = start_with_protocols(launch), 50_000
    with new.server, rabbitmq_with_streams(tmp_path / "rabbitmq") as old:
        old.api.put(f"/vhosts/{name}")
        with stream_client(old.server, name) as client:
            client.create("orders", {"max-length-bytes": "40000000", "stream-max-segment-size-bytes": "1000000"})
            client.declare_publisher("orders", "shop")
            for first in range(0, count, 100):
                client.send_entries([sized(b"%1000d" % number) for number in range(first, first + 100)])
                client.outcomes(100)
                client.store_offset("orders", "billing", first)
            tracking = f"/stream/{name}/orders/tracking"
            old.api.eventually(tracking, lambda found: found["offsets"] == {"billing": count - 100})
        old.server.stop()
        old.server.start()
        old.api.eventually("/health/checks/protocol-listener/stream", lambda _: True)
        for path in (tracking, "/overview", f"/queues/{name}"):
            old.api.eventually(path, lambda _: True)
        for offset in (15_000, 25_000):
            migrate(old, new, kill_when=lambda found, offset=offset: found["offsets"].get("leveret-migrate", 0) > offset)
        assert "messages copied" in migrate(old, new)
        new.server.kill()
        new.server.start()
        assert new.api.eventually(tracking, lambda _: True)["writers"] == {"shop": count}
        migrate(old, new)
        start, first_body = read(new, name, 1)[0]
        assert 0 < int(first_body) < 15_000
        copied = read(new, name, count - int(first_body))
        assert [int(body) for _, body in copied] == list(range(int(first_body), count))
        kept = count - int(read(old, name, 1)[0][1])
        assert copied == [message for message in read(old, name, kept) if message[0] >= start]


def check_bridge(old, new, name, folder):
    with closing(Bridge(new.server.binary, old, new, folder)) as bridge:
        with open_orders(old, name) as client:
            client.create_super_stream("invoices", ["invoices-0"], ["0"])
            client.declare_publisher("invoices-0", publisher=1)
            client.publish(b"history", ids=[1])
            bridge.start("--vhost", name)
            client.publish(b"meanwhile", ids=[2])
            client.store_offset("orders", "billing", 1)
            new.api.eventually(f"/stream/{name}/orders/tracking", lambda found: found["offsets"].get("billing") == 1)
            bridge.expect(f"{name}/orders is up to date")
            with stream_client(new.server, name) as moved:
                moved.declare_publisher("orders", "shop")
                moved.publish(b"meanwhile", b"moved", ids=[2, 3])
            bridge.close()
            client.publish(b"last", publisher=1)
            client.store_offset("invoices-0", "billing", 0)
            old.api.eventually(f"/stream/{name}/invoices-0/tracking", lambda found: found["offsets"])
        bridge.start("--vhost", name, "--finish", awaited="invoices-0: the stream is here")
        assert bridge.wait() == 0
    assert read(new, name, 3) == list(enumerate([b"history", b"meanwhile", b"moved"]))
    with stream_client(new.server, name) as client:
        client.subscribe("invoices-0")
        assert (client.receive(1), client.stored_offset("invoices-0", "billing")) == ([(0, b"last")], 0)


def test_bridge_copies_streams_with_their_offsets(old, new, name, tmp_path):
    check_bridge(old, new, name, tmp_path)


def end_copy_by_binding(bridge, old, new, name):
    """Leaves the message `uncopied` and a stored offset at the source."""
    with open_orders(old, name) as client:
        client.publish(b"copied", ids=[1])
        bridge.start("--vhost", name)
        bridge.expect(f"{name}/orders is up to date")
        new.api.post(f"/bindings/{name}/e/amq.direct/q/orders", {})
        bridge.expect(f"the copy of stream {name}/orders has ended")
        bridge.stop()
        client.publish(b"uncopied", ids=[2])
        client.store_offset("orders", "billing", 1)
        old.api.eventually(f"/stream/{name}/orders/tracking", lambda found: found["offsets"])


def test_finish_fails_while_a_binding_has_left_a_copy_incomplete(old, new, name, tmp_path, migrate):
    with closing(Bridge(new.server.binary, old, new, tmp_path)) as bridge:
        end_copy_by_binding(bridge, old, new, name)
    with amqp_channel(new, name).connection as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("amq.direct", "", b"routed")
    output = migrate(old, new, "--live", "--finish", code=1)
    assert f"{name}/orders: a binding has ended its copy" in output
    assert old.api.get(f"/queues/{name}/leveret-migrate.tap.orders").status == 200


@pytest.mark.parametrize("deleted_at", [None, "destination", "source"])
def test_finish_completes_a_copy_that_a_binding_has_ended(old, new, name, tmp_path, migrate, deleted_at):
    with closing(Bridge(new.server.binary, old, new, tmp_path)) as bridge:
        end_copy_by_binding(bridge, old, new, name)
    if deleted_at:
        with stream_client(new.server, name) as client:
            client.declare_publisher("orders")
            client.publish(b"too early")
        (old if deleted_at == "source" else new).api.delete(f"/queues/{name}/orders")
    migrate(old, new, "--live", "--finish")
    if deleted_at == "source":
        assert read(new, name, 2) == [(0, b"copied"), (1, b"too early")]
    else:
        assert read(new, name, 2) == [(0, b"copied"), (1, b"uncopied")]
        assert new.api.get(f"/stream/{name}/orders/tracking").json["offsets"]["billing"] == 1


@pytest.mark.timeout(900)
def test_bridge_follows_the_streams_of_rabbitmq(new, name, tmp_path):
    with rabbitmq_with_streams(tmp_path / "rabbitmq") as rabbitmq:
        check_bridge(rabbitmq, new, name, tmp_path)


def test_stream_with_own_messages_is_refused_until_it_is_deleted(old, new, name, migrate):
    with open_orders(old, name) as there, open_orders(new, name) as here:
        there.publish(b"a", b"b")
        here.publish(b"too early")
    for words in (["--dry-run"], []):
        assert "delete the stream at the destination" in migrate(old, new, *words, code=1)
    assert new.api.get(f"/stream/{name}/orders/tracking").json == {"offsets": {}, "writers": {"shop": 1}}
    new.api.delete(f"/queues/{name}/orders")
    migrate(old, new)
    assert read(new, name, 2) == [(0, b"a"), (1, b"b")]


def request(broker, vhost, verb, data):
    return broker.api.post("/ctl", {"v": 1, "verb": verb, "args": ["orders"], "options": {"vhost": vhost, "data": data}}).json


def write(broker, vhost, offsets, time_s):
    piece = b"".join(struct.pack(">QQBIQ", offset, int(time_s * 1000), 0, 8, offset) for offset in offsets)
    return request(broker, vhost, "import_stream_write", base64.b64encode(piece).decode())


def check_gaps(broker, vhost):
    offsets, yesterday = range(1000, 3200, 2), time.time() - 86400
    with open_orders(broker, vhost) as client:
        assert "ok" in write(broker, vhost, offsets, yesterday)
        for wrong in ([offsets[-1]], [5001, 5000], [2**64 - 1]):
            assert "do not continue" in write(broker, vhost, wrong, yesterday)["error"]["text"]
        assert "error" in request(broker, vhost, "import_stream_write", "AAAA")
        assert "ok" in write(broker, vhost, [4000], yesterday + 7200)
        remarks = request(broker, vhost, "import_stream", '{"offsets": {"ahead": 9000, "behind": 5, "fine": 999}}')["ok"]["report"]["value"]
        assert len(remarks) == 2 and "past the end" in remarks[0] and "before offset 1000" in remarks[1]
        client.publish(struct.pack(">Q", 4001))
    assert read(broker, vhost, len(offsets) + 2) == [(offset, struct.pack(">Q", offset)) for offset in [*offsets, 4000, 4001]]
    assert read(broker, vhost, 1, yesterday + 3600)[0][0] == 4000


def test_copy_keeps_gaps_and_times(new, name):
    check_gaps(new, name)
