"""Routes of RabbitMQ's plugins: traces to files, and streams, federation and Erlang's processes, of which there are none."""

import base64
import json

import pika
import pytest
from harness.management import q, start
from harness.options import kind
from harness.servers import free_port

PLUGINS = (
    "rabbitmq_management",
    "rabbitmq_tracing",
    "rabbitmq_top",
    "rabbitmq_stream_management",
    "rabbitmq_federation_management",
)
MISSING = (404, "Object Not Found", "Not Found")


@pytest.fixture(scope="module")
def managed(launch, pytestconfig):
    # RabbitMQ would listen for streams on one port of the machine.
    settings = {"stream.listeners.tcp.1": free_port()} if kind(pytestconfig) == "rabbitmq" else {}
    managed = start(launch, "plugins", plugins=PLUGINS, **settings)
    yield managed
    managed.server.close()


@pytest.fixture
def trace(api, vhost, name):
    """`trace(**fields)`: the answer to a trace that is to begin; all that began and their files go in the end."""
    paths = f"/traces/{vhost}/{q(name)}", f"/trace-files/{q(name)}.log"
    yield lambda **fields: api.put(paths[0], fields)
    for path in paths:
        api.delete(path)


def publish(api, vhost, queue, payload):
    body = {"routing_key": queue, "properties": {"message_id": "7"}, "payload": payload, "payload_encoding": "string"}
    assert api.post(f"/exchanges/{vhost}/amq.default/publish", body).json == {"routed": True}


def written(api, name, count):
    """The file of a trace, once it has so many lines: RabbitMQ writes them a moment later."""
    path = f"/trace-files/{q(name)}.log"
    api.eventually("/trace-files", lambda _: api.get(path).body.count(b"\n") >= count)
    answer = api.get(path)
    assert answer.headers["content-type"].startswith("text/plain")
    return answer.body.decode()


def test_a_trace_writes_what_is_published_and_delivered(api, trace, vhost, name):
    assert api.put(f"/queues/{vhost}/q").status == 201
    assert api.get(f"/vhosts/{vhost}").json["tracing"] is False
    assert trace(format="json", pattern="#", max_payload_bytes=3).status == 201
    assert api.get(f"/vhosts/{vhost}").json["tracing"] is True
    publish(api, vhost, "q", "hello")
    get = {"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"}
    assert len(api.post(f"/queues/{vhost}/q/get", get).json) == 1
    published, received = map(json.loads, written(api, name, 2).splitlines())
    assert (published["type"], published["routed_queues"], published["queue"]) == ("published", ["q"], "none")
    assert (received["type"], received["routed_queues"], received["queue"]) == ("received", "none", "q")
    for record in published, received:
        assert (record["exchange"], record["routing_keys"], record["vhost"], record["user"]) == ("", ["q"], name, "guest")
        assert record["properties"]["message_id"] == "7"
        assert base64.b64decode(record["payload"]) == b"hel"
    shown = api.get(f"/traces/{vhost}/{q(name)}").json
    assert (shown["format"], shown["pattern"], shown["max_payload_bytes"]) == ("json", "#", 3)
    assert "tracer_connection_password" not in shown
    assert name in [trace["name"] for trace in api.get("/traces").json]
    assert f"{name}.log" in [file["name"] for file in api.get("/trace-files").json]
    assert api.delete(f"/traces/{vhost}/{q(name)}").status == 204
    assert api.get(f"/traces/{vhost}/{q(name)}").refusal == MISSING
    assert api.get(f"/vhosts/{vhost}").json["tracing"] is False
    # The file stays.
    assert api.delete(f"/trace-files/{q(name)}.log").status == 204
    assert api.get(f"/trace-files/{q(name)}.log").refusal == MISSING


def test_a_trace_for_people(api, trace, vhost, name):
    assert api.put(f"/queues/{vhost}/q").status == 201
    assert trace(format="text", pattern="publish.#").status == 201
    publish(api, vhost, "q", "hello")
    text = written(api, name, 14)
    for part in ("Message published", "Exchange:", "Routed queues:", "Payload: \nhello\n"):
        assert part in text, text


@pytest.fixture
def stranger(api, name):
    """An administrator who has no permissions in any virtual host."""
    assert api.put(f"/users/{q(name)}", {"password": "secret", "tags": "administrator"}).status == 201
    yield api.user(name)
    api.delete(f"/users/{q(name)}")


def test_who_may_trace_needs_no_permissions(api, trace, vhost, name, stranger):
    assert api.put(f"/queues/{vhost}/q").status == 201
    assert stranger.put(f"/traces/{vhost}/{q(name)}", {"format": "json", "pattern": "#"}).status == 201
    publish(api, vhost, "q", "hello")
    assert json.loads(written(api, name, 1).splitlines()[0])["type"] == "published"


@pytest.mark.leveret_only
def test_a_user_who_is_named_to_trace_needs_permissions(trace, name, stranger):
    """RabbitMQ says that it traces, and does not."""
    login = {"tracer_connection_username": name, "tracer_connection_password": "secret"}
    assert trace(format="json", pattern="#", **login).status == 400
    login = {"tracer_connection_username": "rmq-internal", "tracer_connection_password": ""}
    assert trace(format="json", pattern="#", **login).status == 400


def test_traces_that_cannot_begin(api, trace, vhost, name):
    def refusal(**fields):
        return trace(**fields).refusal[1:]

    assert refusal() == ("bad_request", "[{key_missing,format},{key_missing,pattern}]")
    assert refusal(format="xml", pattern="#") == ("bad_request", "format not json or text")
    assert refusal(format="text", pattern="#", max_payload_bytes="1") == ("bad_request", "max_payload_bytes not integer")
    assert trace(format="text", pattern="#").status == 201
    assert trace(format="text", pattern="#").status == 400
    assert api.delete(f"/traces/{vhost}/none").refusal == MISSING
    assert api.get("/traces/node/nobody").status == 400


@pytest.mark.leveret_only
def test_traces_write_nowhere_else(api, vhost):
    """RabbitMQ writes to the folder above, and answers 500 to who reads there."""
    wanted = {"format": "text", "pattern": "#"}
    for name in ("../x", ".hidden", "a/b", "line\nbreak", "x" * 300):
        assert api.put(f"/traces/{vhost}/{q(name)}", wanted).status == 400, name
        assert api.get(f"/trace-files/{q(name)}").refusal == MISSING, name
    assert api.get("/traces").json == []
    assert api.get("/trace-files/..%2Fjournal").refusal == MISSING
    assert api.put("/traces/nobody/x", wanted).refusal == MISSING


@pytest.mark.leveret_only
def test_the_firehose_stays_on_while_somebody_else_listens(api, trace, vhost, connection, managed, name):
    assert api.put(f"/queues/{vhost}/mine").status == 201
    assert api.post(f"/bindings/{vhost}/e/amq.rabbitmq.trace/q/mine", {"routing_key": "#"}).status == 201
    assert trace(format="json", pattern="#").status == 201
    assert api.delete(f"/traces/{vhost}/{q(name)}").status == 204
    assert api.get(f"/vhosts/{vhost}").json["tracing"] is True


def test_there_are_no_streams_and_links(api, vhost):
    assert api.put(f"/queues/{vhost}/q").status == 201
    for kind in ("stream/connections", "stream/consumers", "stream/publishers", "federation-links"):
        assert api.get(f"/{kind}").json == [], kind
        assert api.get(f"/{kind}/{vhost}").json == [], kind
        assert api.get(f"/{kind}/nobody").refusal == MISSING, kind
    assert api.get(f"/stream/publishers/{vhost}/q").json == []
    assert api.get(f"/stream/publishers/{vhost}/none").refusal == MISSING
    assert api.get("/federation-links/state/down").json == []
    assert api.get(f"/federation-links/{vhost}/state/down").json == []
    for path in (f"/stream/connections/{vhost}/none", f"/federation-links/vhost/{vhost}/id/node/restart"):
        assert api.get(path).refusal == MISSING, path
        assert api.delete(path).refusal == MISSING, path


@pytest.mark.leveret_only
def test_malformed_request_makes_no_super_stream(api, vhost):
    path = f"/stream/super-streams/{vhost}/s"
    assert api.put(path, b"{").status == 400
    assert api.put("/stream/super-streams/nobody/s", {"partitions": 3}).refusal == MISSING
    assert api.get(f"/queues/{vhost}").json == []


def test_what_erlang_would_have(api):
    node = q(api.get("/overview").json["node"])
    top = api.get(f"/top/{node}?row_count=3").json
    assert (q(top["node"]), top["row_count"], isinstance(top["processes"], list)) == (node, 3, True)
    assert isinstance(api.get(f"/top/ets/{node}").json["ets_tables"], list)
    assert api.get("/process/none").refusal == MISSING
    assert api.get(f"/nodes/{node}/memory/ets/nothing").json == {"ets_tables_memory": "no_tables"}
    assert api.get(f"/nodes/{node}/memory/ets/nothing/relative").json == {"ets_tables_memory": "no_tables"}
    assert api.get("/nodes/nobody/memory/ets").refusal == MISSING


@pytest.mark.leveret_only
def test_stopped_trace_has_what_was_confirmed(managed, api, trace, vhost, name):
    assert trace(format="json", pattern="publish.#").status == 201
    with pika.BlockingConnection(pika.URLParameters(managed.server.url(vhost))) as connection:
        channel = connection.channel()
        for _ in range(100):
            channel.basic_publish("amq.fanout", "", b"x" * 1000)
        channel.confirm_delivery()
        channel.basic_publish("amq.fanout", "", b"last")
        assert api.delete(f"/traces/{vhost}/{q(name)}").status == 204
    assert api.get(f"/trace-files/{q(name)}.log").body.count(b"\n") == 101
