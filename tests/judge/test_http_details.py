"""Details of the HTTP API, of shovels and of the metrics that RabbitMQ's own test suites rely on."""

import gzip

import pika
from harness.federation import until
from harness.management import q
from proton import Described, symbol, ulong
from proton.reactor import Filter
from proton.utils import BlockingConnection


def test_flag_administrator_stands_for_the_tag(both):
    def put(side, flag):
        path = f"/users/{side.vhost}"
        try:
            return side.api.put(path, {"password": "secret", "administrator": flag}).status, side.api.get(path).json.get("tags")
        finally:
            side.api.delete(path)

    assert both.same("PUT", lambda side: [put(side, flag) for flag in ("true", False)]) == [(201, ["administrator"]), (201, [])]


def test_export_names_its_format_and_cluster(both):
    def head(side):
        export, name = side.api.get("/definitions").json, side.api.get("/cluster-name").json["name"]
        return [export.get(key, "").replace(name, "NAME") for key in ("rabbitmq_definition_format", "original_cluster_name", "explanation")]

    assert both.same("GET", head)[:2] == ["cluster", "NAME"]


def test_missing_protocol_is_a_list(both):
    assert both.same("GET", lambda side: side.api.get("/health/checks/protocol-listener/other").json["missing"]) == ["other"]


def test_metrics_are_compressed_on_request(both):
    def scrape(side, coding):
        answer = side.node().metrics.send("GET", "/metrics/per-object", **{"Accept-Encoding": coding})
        text = gzip.decompress(answer.body) if "content-encoding" in answer.headers else answer.body
        return answer.headers.get("content-encoding"), b"\nrabbitmq_build_info" in text

    assert both.same("GET", lambda side: [scrape(side, coding) for coding in ("br, gzip", "identity")]) == [("gzip", True), (None, True)]


def test_link_shows_its_filters(both):
    filters = {
        symbol("start"): Described(symbol("rabbitmq:stream-offset-spec"), "first"),
        symbol("values"): Described(symbol("rabbitmq:stream-filter"), ["a", "b"]),
        symbol("fields"): Described(ulong(0x174), {"size": 4}),
    }

    def listed(side):
        side.api.put(f"/queues/{side.vhost}/log", {"durable": True, "arguments": {"x-queue-type": "stream"}})
        url = f"amqp://guest:guest@127.0.0.1:{side.node().amqp_port}"
        client = BlockingConnection(url, timeout=60, virtual_host=f"vhost:{side.vhost}", allowed_mechs="PLAIN", allow_insecure_mechs=True)
        try:
            client.create_receiver("/queues/log", options=Filter(filters))
            (connection,) = side.api.eventually(f"/vhosts/{side.vhost}/connections", bool)
            (session,) = side.api.eventually(f"/connections/{q(connection['name'])}/sessions", lambda found: found and found[0]["outgoing_links"])
            return sorted(session["outgoing_links"][0]["filter"], key=lambda one: one["name"]), session["remote_outgoing_window"]
        finally:
            client.close()

    assert [one["value"] for one in both.same("GET", listed)[0]] == [[{"key": "size", "value": 4}], "first", ["a", "b"]]


def put_shovel(side, **fields):
    uri = f"amqp:///{side.vhost}"
    value = {"src-uri": uri, "dest-uri": uri, "src-queue": "from", "dest-queue": "to"} | {key.replace("_", "-"): it for key, it in fields.items()}
    return side.api.put(f"/parameters/shovel/{side.vhost}/s", {"value": value}).status


def running_shovel(side):
    return side.api.eventually(f"/shovels/{side.vhost}", lambda found: found and found[0]["state"] == "running")[0]


def test_shovel_with_a_long_name_is_refused_and_a_missing_one_is_deleted(both):
    answers = both.same("requests", lambda side: (put_shovel(side, dest_queue="q" * 256), side.api.delete(f"/shovels/vhost/{side.vhost}/s").status))
    assert answers == (400, 204)


def test_connections_of_a_shovel_without_a_host_are_direct(both):
    def types(side):
        assert put_shovel(side) == 201
        return [one["type"] for one in side.api.eventually(f"/vhosts/{side.vhost}/connections", lambda found: len(found) == 2)]

    assert both.same("GET", types) == ["direct"] * 2


def test_local_shovel_reads_a_stream_without_acks_and_annotates(both):
    def move(side):
        with pika.BlockingConnection(pika.URLParameters(side.url())) as connection:
            channel = connection.channel()
            channel.queue_declare("from", durable=True, arguments={"x-queue-type": "stream"})
            channel.queue_declare("to", durable=True)
            channel.confirm_delivery()
            channel.basic_publish("", "from", b"job")
            options = {"ack_mode": "no-ack", "src_consumer_args": {"x-stream-offset": "first"}, "dest_add_forward_headers": True}
            assert put_shovel(side, src_protocol="local", dest_protocol="local", src_predeclared=True, **options) == 201
            until(lambda: channel.queue_declare("to", passive=True).method.message_count, "the message is moved")
            headers, status = channel.basic_get("to", auto_ack=True)[1].headers, running_shovel(side)
        return headers.get("x-opt-shovel-name"), headers.get("x-opt-shovel-type"), status["src_protocol"], status["dest_protocol"]

    assert both.same("a message", move) == ("s", "dynamic", "local", "local")
