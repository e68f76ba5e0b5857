"""Each tool that reads or carries messages, with messages of each protocol: plain, compressed and large."""

import base64
import gzip
import json
import subprocess
from typing import NamedTuple

import pika
import proton
import pytest
from harness.any_client import Amqp10, Amqp091, Stomp
from harness.federation import federate
from harness.management import DEADLINE_S
from harness.mqtt_wire import MqttWire, text
from harness.protocols import start_with_protocols
from harness.stream_brokers import stream_client
from harness.stream_wire import Code, batch, data_section, sized

pytestmark = pytest.mark.leveret_only
GZIP = 1
STREAM = {"x-queue-type": "stream"}
CONTENT_TYPE = "application/test"
# A large body exceeds a frame of AMQP 0-9-1, and a stream's chunk.
REPEATS = {"plain": 1, "large": 10_000}


class Seen(NamedTuple):
    """A message as a tool reports it, or as a consumer gets it behind the tool. `row` is a header."""

    body: bytes
    size: int
    content_type: str | None
    correlation_id: str | None
    row: str | None


def sample(protocol, form, size):
    row = f"{protocol}-{form}-{size}"
    # One body is text that JSON and terminals have to escape, and the other is binary.
    body = (row.encode() + ('"é\n\x9b'.encode() if size == "plain" else b"\0\xff")) * REPEATS[size]
    return Seen(body, len(body), CONTENT_TYPE, f"id-{row}", row)


def amqp10_message(sent, **fields):
    return proton.Message(sent.body, inferred=True, content_type=sent.content_type, correlation_id=sent.correlation_id, properties={"row": sent.row}, **fields)


def send_amqp091(node, vhost, messages):
    with Amqp091(node, vhost=vhost) as client:
        for sent in messages:
            properties = pika.BasicProperties(content_type=sent.content_type, correlation_id=sent.correlation_id, headers={"row": sent.row})
            client.channel.basic_publish("amq.topic", "all", sent.body, properties)


def send_amqp10(node, vhost, messages):
    with Amqp10(node, vhost=vhost) as client:
        for sent in messages:
            client.sender.send(amqp10_message(sent, address="/exchanges/amq.topic/all"))


def send_mqtt(node, vhost, messages):
    client = MqttWire(node.server, "publisher", login=(f"{vhost}:guest", "guest"))
    for sent in messages:
        properties = b"\x03" + text(sent.content_type) + b"\x09" + text(sent.correlation_id) + b"\x26" + text("row") + text(sent.row)
        assert client.publish("all", sent.body, properties=properties) == 0
    client.leave()


def send_stomp(node, vhost, messages):
    with Stomp(node, vhost=vhost) as client:
        for sent in messages:
            client.wire.call("SEND", sent.body, destination="/topic/all", row=sent.row, **{"content-type": sent.content_type, "correlation-id": sent.correlation_id})


def send_entries(node, vhost, entries):
    with stream_client(node.server, vhost) as client:
        client.declare_publisher("stream")
        client.send_entries(entries)
        assert {code for _, code in client.outcomes(len(entries))} == {Code.OK}


def send_stream(node, vhost, messages):
    send_entries(node, vhost, [sized(amqp10_message(sent).encode()) for sent in messages])


def send_batch(node, vhost, messages):
    send_entries(node, vhost, [batch([amqp10_message(sent).encode() for sent in messages], GZIP, gzip.compress)])


PUBLISHERS = {
    ("amqp091", "single"): send_amqp091,
    ("amqp10", "single"): send_amqp10,
    ("mqtt", "single"): send_mqtt,
    ("stomp", "single"): send_stomp,
    ("stream", "single"): send_stream,
    ("stream", "compressed"): send_batch,
}
# The last message has nothing but a body.
SENT = [*(sample(*publisher, size) for publisher in PUBLISHERS for size in REPEATS), Seen(b"bare", 4, None, None, None)]


def seen(body, size, properties):
    return Seen(body, size, properties.get("content_type"), properties.get("correlation_id"), (properties.get("headers") or {}).get("row"))


def payload(message):
    return base64.b64decode(message["payload"]) if message["payload_encoding"] == "base64" else message["payload"].encode()


class Host:
    """A virtual host of a node."""

    def __init__(self, node, name):
        self.node, self.name = node, name

    def run(self, *words, given=None):
        command = [self.node.server.binary, *map(str, words), "-p", self.name, "--data-dir", self.node.server.data_dir]
        return subprocess.run(command, input=given, stdout=subprocess.PIPE, timeout=DEADLINE_S, check=True).stdout

    def lines(self, *words):
        return [json.loads(line) for line in self.run(*words).splitlines()]

    def declare(self, queue, arguments=None, exchange=None, key="#"):
        assert self.node.api.put(f"/queues/{self.name}/{queue}", {"durable": True, "arguments": arguments or {}}).status == 201
        if exchange:
            assert self.node.api.post(f"/bindings/{self.name}/e/{exchange}/q/{queue}", {"routing_key": key}).status == 201
        return queue

    def publish(self):
        """Fills `stream` and `queue`. A stream client cannot publish to a queue, so that gets copies."""
        self.declare("stream", STREAM, "amq.topic")
        self.declare("queue", None, "amq.topic")
        for publisher, send in PUBLISHERS.items():
            send(self.node, self.name, [sample(*publisher, size) for size in REPEATS])
        send_entries(self.node, self.name, [sized(data_section(b"bare"))])
        self.run("messages", "copy", "stream", "--exchange", "", "--to", "queue")
        return self

    def deliveries(self, queue, is_stream=False):
        with Amqp091(self.node, vhost=self.name) as client:
            client.channel.basic_qos(prefetch_count=len(SENT))
            all_of_them = client.channel.consume(queue, arguments={"x-stream-offset": "first"} if is_stream else None, inactivity_timeout=DEADLINE_S)
            return [next(all_of_them)[1:] for _ in SENT]

    def consume(self, queue, is_stream=False):
        return [seen(body, len(body), vars(properties)) for properties, body in self.deliveries(queue, is_stream)]


def search(host, source, **_):
    (group,) = host.lines("messages", "summary", source, "--json")
    assert (group["messages"], group["bytes"]) == (len(SENT), sum(sent.size for sent in SENT))
    found = host.lines("messages", "search", source, "--json", "--truncate", 10**6)
    assert not any(message["truncated"] for message in found)
    return [seen(payload(message), message["payload_bytes"], message["properties"]) for message in found]


def export(host, source, **_):
    found = host.lines("messages", "export", source)
    headers = [{name: value for name, _, value in message["properties"].get("headers", [])} for message in found]
    return [seen(body := payload(message), len(body), message["properties"] | {"headers": table}) for message, table in zip(found, headers, strict=True)]


def export_and_import(host, source, **_):
    host.run("messages", "import", host.declare("target"), "-", given=host.run("messages", "export", source))
    return host.consume("target")


def copy(host, source, **_):
    host.run("messages", "copy", source, "--to", host.declare("target", STREAM))
    return host.consume("target", is_stream=True)


def move(host, source, **_):
    host.run("messages", "move", source, "--to", host.declare("target"))
    return host.consume("target")


def backup(host, source, folder, **_):
    host.run("backup", folder / "backup", "--full-speed")
    assert host.node.api.delete(f"/vhosts/{host.name}").status == 204
    host.run("restore", folder / "backup")
    return host.consume(source, source == "stream")


def shovel(host, source, **_):
    uri = host.node.server.url(host.name)
    value = {"src-uri": uri, "src-queue": source, "dest-uri": uri, "dest-queue": host.declare("target")}
    if source == "stream":
        value["src-consumer-args"] = {"x-stream-offset": "first"}
    assert host.node.api.put(f"/parameters/shovel/{host.name}/all", {"value": value}).status == 201
    return host.consume("target")


def federation(host, source, other, **_):
    assert other.node.api.put(f"/vhosts/{other.name}").status == 201
    federate(other.node.api, other.name, host.node.server.url(host.name), queue=source)
    return other.consume(other.declare("fed"))


def migration(host, source, other, folder):
    sides = [f"--{side}=amqp+http://guest:guest@127.0.0.1:{each.node.api.port}" for side, each in (("from", host), ("to", other))]
    subprocess.run([host.node.server.binary, "migrate", *sides, "--vhost", host.name, "--state", folder / "state"], timeout=DEADLINE_S, check=True)
    return other.consume(source, source == "stream")


# A stream keeps its messages, and is not federated.
CELLS = [(tool, source) for tool in (search, export, export_and_import, copy, move, backup, shovel, federation, migration)
         for source in ("queue", "stream") if (tool, source) not in ((move, "stream"), (federation, "stream"))]


@pytest.fixture(scope="module")
def nodes(launch):
    with (first := start_with_protocols(launch)).server, (second := start_with_protocols(launch)).server:
        yield first, second


@pytest.fixture
def host(nodes, name):
    assert nodes[0].api.put(f"/vhosts/{name}").status == 201
    yield Host(nodes[0], name)
    for node in nodes:
        node.api.delete(f"/vhosts/{name}")


def assert_all_are_right(found):
    assert [message[1:] for message in found] == [sent[1:] for sent in SENT]
    assert [sent.row for sent, message in zip(SENT, found, strict=True) if message.body != sent.body] == []


@pytest.mark.parametrize("tool, source", CELLS)
def test_tool_keeps_bodies_sizes_and_properties(nodes, host, tool, source, tmp_path):
    assert_all_are_right(tool(host.publish(), source, other=Host(nodes[1], host.name), folder=tmp_path))


def test_traces_show_bodies_sizes_and_properties(host):
    host.run("ctl", "trace_on")
    host.run("trace", "--queue", "stream", "--record", "--for", "10m")
    host.declare("published", None, "amq.rabbitmq.trace", "publish.#")
    host.declare("delivered", None, "amq.rabbitmq.trace", "deliver.stream")
    with stream_client(host.publish().node.server, host.name) as client:
        client.subscribe("stream")
        client.receive(len(SENT))
    for queue in ("published", "delivered"):
        assert_all_are_right([seen(body, len(body), properties.headers["properties"]) for properties, body in host.deliveries(queue)])
    events = [event for event in host.lines("trace", "--queue", "stream", "--formatter", "json") if event["event"] == "published"]
    assert [(event["bytes"], event.get("correlation_id")) for event in events] == [(sent.size, sent.correlation_id) for sent in SENT]


def test_compressed_body_is_read_in_several_parts(host):
    """The body is longer than the 8 MiB of one step of a search, and its stored size is not."""
    body = bytes(range(251)) * 34_000
    host.declare("stream", STREAM)
    send_entries(host.node, host.name, [batch([data_section(body), data_section(b"next")], GZIP, gzip.compress)])
    host.run("messages", "copy", "stream", "--to", host.declare("target"))
    with Amqp091(host.node, vhost=host.name) as client:
        assert [client.channel.basic_get("target")[2] == expected for expected in (body, b"next")] == [True, True]
