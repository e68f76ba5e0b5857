"""Shovels: their parameter, what they do to messages, and that nothing is lost on the way. `--server rabbitmq` runs it against RabbitMQ's."""

import html
import json
import subprocess
import time
import urllib.parse

import pika
import pytest
from harness.authority import Authority
from harness.management import DEADLINE_S, q, start
from harness.options import kind
from harness.servers import free_port, have
from harness.switches import missing_tool


@pytest.fixture(scope="session")
def managed(launch, pytestconfig):
    if kind(pytestconfig) == "command":
        pytest.skip("nothing is known of the broker's HTTP")
    plugins = ("rabbitmq_management", "rabbitmq_shovel", "rabbitmq_shovel_management")
    managed = start(launch, "shovels", plugins=plugins)
    yield managed
    managed.server.close()


@pytest.fixture
def channel(managed, name, vhost):
    url = managed.server.url(vhost) + "?heartbeat=0"
    connection = pika.BlockingConnection(pika.URLParameters(url))
    yield connection.channel()
    if connection.is_open:
        connection.close()


def local(vhost):
    return f"amqp:///{vhost}"


def put(api, vhost, name="s", **value):
    value = {"src-uri": local(vhost), "dest-uri": local(vhost), **{k.replace("_", "-"): v for k, v in value.items()}}
    return api.put(f"/parameters/shovel/{vhost}/{q(name)}", {"value": value})


def shovel(api, vhost, **value):
    answer = put(api, vhost, **value)
    assert answer.status == 201, answer.body


def shovels(api, vhost):
    return api.get(f"/shovels/{vhost}").json


def until(holds, what=""):
    deadline = time.monotonic() + DEADLINE_S
    while not (seen := holds()):
        assert time.monotonic() < deadline, what
        time.sleep(0.05)
    return seen


def has_state(api, vhost, state):
    until(lambda: [s["state"] for s in shovels(api, vhost)] == [state], f"the shovel is not {state}")


def is_gone(api, vhost, name="s"):
    return until(lambda: api.get(f"/parameters/shovel/{vhost}/{name}").status == 404, "the shovel is not done")


def depth(channel, queue):
    return channel.queue_declare(queue, passive=True).method.message_count


def fill(channel, queue, count, **properties):
    channel.queue_declare(queue, durable=True)
    channel.confirm_delivery()
    for n in range(count):
        channel.basic_publish("", queue, b"%d" % n, pika.BasicProperties(delivery_mode=2, **properties))


def drain(channel, queue, count):
    """That many messages, and no more."""
    got = []
    until(lambda: depth(channel, queue) >= count, f"{queue} has not {count} messages")
    while (message := channel.basic_get(queue, auto_ack=True))[0] is not None:
        got.append(message)
    assert len(got) == count
    return got


def test_messages_of_a_queue_move_once_in_order_and_the_shovel_goes(api, vhost, channel):
    fill(channel, "from", 2500, message_id="id", headers={"h": [1, {"deep": True}]}, timestamp=7)
    shovel(api, vhost, src_queue="from", dest_queue="to", src_delete_after="queue-length")
    is_gone(api, vhost)
    got = drain(channel, "to", 2500)
    assert [body for _, _, body in got] == [b"%d" % n for n in range(2500)]
    properties = got[0][1]
    assert (properties.message_id, properties.timestamp, properties.delivery_mode) == ("id", 7, 2)
    assert properties.headers == {"h": [1, {"deep": True}]}
    assert depth(channel, "from") == 0
    assert shovels(api, vhost) == []


@pytest.mark.parametrize("ack_mode", ["on-confirm", "on-publish"])
def test_a_number_of_messages_moves_and_the_rest_stays(api, vhost, channel, ack_mode):
    fill(channel, "from", 50)
    shovel(api, vhost, src_queue="from", dest_queue="to", src_delete_after=20, ack_mode=ack_mode)
    is_gone(api, vhost)
    assert len(drain(channel, "to", 20)) == 20
    rest = drain(channel, "from", 30)
    assert rest[0][2] == b"20"


@pytest.mark.parametrize("ack_mode", ["on-confirm", "on-publish", "no-ack"])
def test_a_shovel_that_stays_moves_what_comes(api, vhost, channel, ack_mode):
    shovel(api, vhost, src_queue="from", dest_queue="to", ack_mode=ack_mode)
    until(lambda: [s["state"] for s in shovels(api, vhost)] == ["running"])
    # It has made the queues: durable ones.
    channel.queue_declare("from", durable=True)
    fill(channel, "from", 30)
    drain(channel, "to", 30)
    assert api.delete(f"/parameters/shovel/{vhost}/s").status == 204
    until(lambda: shovels(api, vhost) == [])
    fill(channel, "from", 1)
    assert depth(channel, "from") == 1


def test_from_an_exchange_to_an_exchange_with_headers(api, vhost, channel):
    channel.exchange_declare("x", "topic")
    channel.exchange_declare("y", "direct")
    channel.queue_declare("to")
    channel.queue_bind("to", "y", "new")
    shovel(
        api,
        vhost,
        src_exchange="x",
        src_exchange_key="a.#",
        dest_exchange="y",
        dest_exchange_key="new",
        add_forward_headers=True,
        add_timestamp_header=True,
        dest_publish_properties={"delivery_mode": 2, "app_id": "mover"},
    )
    until(lambda: [s["state"] for s in shovels(api, vhost)] == ["running"])
    channel.basic_publish("x", "a.b", b"hello", pika.BasicProperties(headers={"mine": 1}))
    channel.basic_publish("x", "b.b", b"not this")
    ((method, properties, body),) = drain(channel, "to", 1)
    assert (method.exchange, method.routing_key, body) == ("y", "new", b"hello")
    assert (properties.delivery_mode, properties.app_id, properties.headers["mine"]) == (2, "mover", 1)
    (way,) = properties.headers["x-shovelled"]
    wanted = {"shovel-name": "s", "src-exchange": "x", "src-exchange-key": "a.#", "dest-exchange": "y", "dest-exchange-key": "new"}
    assert wanted.items() <= way.items()
    assert abs(properties.headers["x-shovelled-timestamp"] - time.time()) < DEADLINE_S
    (status,) = shovels(api, vhost)
    assert (status["src_exchange"], status["dest_exchange"], status["type"]) == ("x", "y", "dynamic")
    assert (status["src_protocol"], status["dest_protocol"]) == ("amqp091", "amqp091")


def test_a_socket_and_a_list_of_addresses_do_as_well(api, vhost, channel, managed):
    fill(channel, "from", 10)
    nobody = f"amqp://guest:guest@127.0.0.1:{free_port()}/{vhost}"
    there = f"{managed.server.url(vhost)}?heartbeat=5&connection_timeout=30000"
    shovel(api, vhost, src_queue="from", dest_queue="to", src_uri=[nobody, there], dest_uri=there, src_delete_after=10)
    is_gone(api, vhost)
    drain(channel, "to", 10)


def test_a_shovel_that_fails_says_why_tries_again_and_shows_no_password(api, vhost, channel, managed):
    fill(channel, "from", 5)
    channel.queue_declare("to", durable=True)
    port = free_port()
    gone = f"amqp://guest:s3cr3t@127.0.0.1:{port}/{vhost}"
    shovel(api, vhost, src_queue="from", dest_queue="to", dest_uri=gone, reconnect_delay=0.2)
    (status,) = until(lambda: [s for s in shovels(api, vhost) if s["state"] == "terminated"])
    assert status["reason"]
    assert "s3cr3t" not in json.dumps(shovels(api, vhost))
    assert depth(channel, "from") == 5
    # A changed parameter counts at once.
    assert put(api, vhost, src_queue="from", dest_queue="to").status == 204
    drain(channel, "to", 5)


@pytest.mark.leveret_only
def test_a_refused_login_and_a_lost_source_do_not_end_a_shovel(api, vhost, channel, managed):
    wrong = managed.server.url(vhost, "guest:wrong")
    shovel(api, vhost, src_queue="from", dest_queue="to", src_uri=wrong, reconnect_delay=0.1)
    (status,) = until(lambda: [s for s in shovels(api, vhost) if s["state"] == "terminated"])
    assert "403" in status["reason"]
    assert put(api, vhost, src_queue="from", dest_queue="to", reconnect_delay=0.1).status == 204
    until(lambda: [s["state"] for s in shovels(api, vhost)] == ["running"])
    channel.queue_delete("from")
    fill(channel, "to", 0)
    until(lambda: api.get(f"/queues/{vhost}/from").status == 200)
    fill(channel, "from", 3)
    drain(channel, "to", 3)


@pytest.mark.leveret_only
def test_a_message_that_the_destination_refuses_stays_at_the_source(api, vhost, channel):
    channel.queue_declare("small", arguments={"x-max-length": 2, "x-overflow": "reject-publish"})
    fill(channel, "from", 5)
    shovel(api, vhost, src_queue="from", dest_queue="small")
    until(lambda: depth(channel, "small") == 2)
    has_state(api, vhost, "blocked")
    # Once there is room, they come, each of them once.
    got = []

    def take():
        method, _, body = channel.basic_get("small", auto_ack=True)
        if method is not None:
            got.append(int(body))
        return len(got) == 5

    until(take)
    assert sorted(got) == [0, 1, 2, 3, 4]
    until(lambda: depth(channel, "from") == 0)


@pytest.mark.leveret_only
def test_a_shovel_feeds_a_short_queue_with_few_refused_copies(api, vhost, channel):
    count = 60
    channel.queue_declare("refused")
    dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "refused"}
    channel.queue_declare("small", arguments={"x-max-length": 1, "x-overflow": "reject-publish-dlx"} | dead_letters)
    fill(channel, "from", count)
    shovel(api, vhost, src_queue="from", dest_queue="small")
    got = [until(lambda: channel.basic_get("small", auto_ack=True)[2]) for _ in range(count)]
    assert sorted(map(int, got)) == list(range(count))
    assert 0 < depth(channel, "refused") < 6 * count


@pytest.mark.leveret_only
def test_a_queue_that_drains_slowly_does_not_hold_up_other_routes(api, vhost, channel):
    channel.queue_declare("from")
    channel.queue_bind("from", "amq.fanout")
    for queue, arguments in [("small", {"x-max-length": 1, "x-overflow": "reject-publish", "x-message-ttl": 200}), ("other", {})]:
        channel.queue_declare(queue, arguments=arguments)
        channel.queue_bind(queue, "amq.direct", queue)
    for _ in range(900):
        channel.basic_publish("amq.fanout", "small", b"slow")
    shovel(api, vhost, src_queue="from", dest_exchange="amq.direct")
    until(lambda: depth(channel, "small") == 1)
    channel.basic_publish("amq.fanout", "other", b"larger than all before it")
    until(lambda: depth(channel, "other") == 1)
    api.delete(f"/parameters/shovel/{vhost}/s")
    until(lambda: depth(channel, "from") > 450)


@pytest.mark.leveret_only
def test_a_deleted_destination_loses_nothing(api, vhost, channel):
    shovel(api, vhost, src_queue="from", dest_queue="to", reconnect_delay=0.1)
    until(lambda: [s["state"] for s in shovels(api, vhost)] == ["running"])
    channel.queue_delete("to")
    fill(channel, "from", 20)
    until(lambda: api.get(f"/queues/{vhost}/to").status == 200)
    assert sorted(int(body) for _, _, body in drain(channel, "to", 20)) == list(range(20))


def interrupt(api, vhost, **value):
    """Points a shovel at a destination that it cannot enter."""
    put(api, vhost, **value, dest_uri=f"amqp://guest:guest@127.0.0.1:{free_port()}/{vhost}")
    has_state(api, vhost, "terminated")


@pytest.mark.leveret_only
def test_shovel_removes_its_queue_from_a_former_source_vhost(api, vhost):
    shovel(api, vhost, src_exchange="amq.fanout", dest_exchange="amq.direct")
    has_state(api, vhost, "running")
    until(lambda: len(api.get(f"/queues/{vhost}").json) == 1)
    other = f"{vhost}-other"
    api.put(f"/vhosts/{other}", {})
    try:
        api.put(f"/permissions/{other}/guest", {"configure": ".*", "write": ".*", "read": ".*"})
        put(api, vhost, src_exchange="amq.fanout", dest_exchange="amq.direct", src_uri=f"amqp:///{other}")
        until(lambda: [len(api.get(f"/queues/{it}").json) for it in (vhost, other)] == [0, 1])
    finally:
        api.delete(f"/vhosts/{other}")


@pytest.mark.leveret_only
def test_mover_does_not_use_up_a_delivery_limit(api, vhost, channel):
    channel.queue_declare("to")
    channel.queue_declare("full", arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
    channel.queue_declare("from", durable=True, arguments={"x-queue-type": "quorum", "x-delivery-limit": 0})
    channel.basic_publish("", "from", b"kept")
    shovel(api, vhost, src_queue="from", dest_queue="full")
    has_state(api, vhost, "blocked")
    put(api, vhost, src_queue="from", dest_queue="to")
    drain(channel, "to", 1)


@pytest.mark.leveret_only
@pytest.mark.parametrize("source", [{"src_queue": "log"}, {"src_exchange": "amq.fanout"}])
def test_mover_resumes_a_stream_or_an_exchange(api, vhost, channel, source):
    channel.queue_declare("log", durable=True, arguments={"x-queue-type": "stream"})
    channel.queue_bind("log", "amq.fanout")
    channel.confirm_delivery()
    shovel(api, vhost, dest_queue="to", **source)
    has_state(api, vhost, "running")
    interrupt(api, vhost, dest_queue="to", **source)
    channel.basic_publish("amq.fanout", "", b"meanwhile")
    put(api, vhost, dest_queue="to", **source)
    drain(channel, "to", 1)
    api.delete(f"/parameters/shovel/{vhost}/s")
    until(lambda: len(api.get(f"/queues/{vhost}").json) == 2)


@pytest.mark.leveret_only
def test_mover_brings_messages_back_through_a_window(api, vhost, channel):
    api.put(f"/policies/{vhost}/once", {"pattern": "", "definition": {"deduplication-window": 600000}})
    fill(channel, "a", 1, message_id="id", headers={"trace": "x" * 131030})
    for name, (source, target) in enumerate(["ab", "ba", "ab"]):
        shovel(api, vhost, name=str(name), src_queue=source, dest_queue=target, src_delete_after=1)
        is_gone(api, vhost, name)
        assert depth(channel, target) == 1


@pytest.mark.leveret_only
def test_mover_passes_a_message_that_closes_the_channel(api, vhost, channel, managed):
    api.put("/users/mover", {"password": "secret", "tags": ""})
    api.put(f"/permissions/{vhost}/mover", {"configure": ".*", "write": ".*", "read": ".*"})
    fill(channel, "from", 1, user_id="guest")
    fill(channel, "from", 5)
    shovel(api, vhost, src_queue="from", dest_queue="to", dest_uri=managed.server.url(vhost, "mover:secret"))
    has_state(api, vhost, "blocked")
    until(lambda: api.get(f"/queues/{vhost}/from").json["messages"] == 1)
    drain(channel, "to", 5)


@pytest.mark.leveret_only
def test_mover_counts_the_drops_of_a_filter(api, vhost, channel):
    fill(channel, "from", 5)
    channel.queue_bind("from", "amq.direct", "another key")
    shovel(api, vhost, src_queue="from", dest_exchange="amq.direct", dest_unroutable="drop")
    until(lambda: [(s["state"], s["messages_dropped"]) for s in shovels(api, vhost)] == [("running", 5)])


WRONG = [
    ({"src_queue": None}, "Must specify 'src-exchange' or 'src-queue'"),
    ({"src_exchange": "x"}, "Cannot specify 'src-exchange' and 'src-queue'"),
    ({"dest_exchange": "x"}, "Cannot specify 'dest-exchange' and 'dest-queue'"),
    ({"src_uri": None}, 'Key "src-uri" not found in s'),
    ({"ack_mode": "sometimes"}, "ack-mode should be one of ["),
    ({"src_queue": 5}, "src-queue should be binary, actually was 5"),
    ({"reconnect_delay": "soon"}, 'reconnect-delay should be a number, actually was <<"soon">>'),
    ({"add_forward_headers": 1}, "add-forward-headers should be boolean, actually was 1"),
    ({"src_delete_after": "later"}, "src-delete-after should be a number greater than or equal to 0"),
    ({"nonsense": 1}, 'Unrecognised terms [{<<"nonsense">>,1}] in s'),
    ({"ack_mode": "no-ack", "src_delete_after": 5}, "Cannot specify 'no-ack' and numerical 'delete-after'"),
    ({"src_uri": "http://host"}, "not a valid URI: "),
    ({"src_uri": "amqp://host/%zz"}, "not a valid URI: {"),
    ({"dest_uri": "amqp://user%zz:secret@host"}, "invalid_entitiy,['%',122,122]}"),
    ({"dest_uri": "amqp://host/%2"}, "unterminated_entity,['%',50]}"),
]


@pytest.mark.parametrize("change, words", WRONG)
def test_a_parameter_that_makes_no_sense_is_refused(api, vhost, change, words):
    value = {"src_queue": "a", "dest_queue": "b", **change}
    value = {"src-uri": "amqp://", "dest-uri": "amqp://", **{k.replace("_", "-"): v for k, v in value.items()}}
    value = {key: v for key, v in value.items() if v is not None}
    answer = api.put(f"/parameters/shovel/{vhost}/s", {"value": value})
    status, error, reason = answer.refusal
    assert (status, error) == (400, "bad_request")
    # RabbitMQ's reasons are markup.
    assert reason.startswith("Validation failed\n\n") and words in html.unescape(reason), reason
    assert api.get(f"/parameters/shovel/{vhost}/s").status == 404


def test_nobody_reaches_into_another_virtual_host(api, vhost, name):
    other, user = f"{name}-other", f"{name}-user"
    assert api.put(f"/vhosts/{q(other)}").status == 201
    assert api.put(f"/users/{q(user)}", {"password": "secret", "tags": "policymaker"}).status == 201
    everything = {"configure": ".*", "write": ".*", "read": ".*"}
    assert api.put(f"/permissions/{vhost}/{q(user)}", everything).status == 201
    ann = api.user(user)
    for uris in ({"src_uri": local(q(other))}, {"dest_uri": [local(vhost), local(q(other))]}):
        status, _, reason = put(ann, vhost, src_queue="a", dest_queue="b", **uris).refusal
        assert status == 400
        assert f'may not connect to vhost "{other}"' in reason
    # A URI without a virtual host names "/", wherever the shovel is.
    assert 'may not connect to vhost "/"' in put(ann, vhost, src_queue="a", dest_queue="b", src_uri="amqp://").refusal[2]
    assert put(ann, vhost, src_queue="a", dest_queue="b").status == 201
    # Management alone is not enough to see or delete one.
    plain = f"{name}-plain"
    assert api.put(f"/users/{q(plain)}", {"password": "secret", "tags": "management"}).status == 201
    assert api.put(f"/permissions/{vhost}/{q(plain)}", everything).status == 201
    assert api.user(plain).get("/shovels").status == 401
    assert api.user(plain).delete(f"/shovels/vhost/{vhost}/s").status == 401
    for made in (user, plain):
        api.delete(f"/users/{q(made)}")
    api.delete(f"/vhosts/{q(other)}")


@pytest.mark.leveret_only
def test_the_broker_itself_cannot_be_logged_in_as(api, managed):
    assert api.put("/users/rmq-internal", {"password": "secret", "tags": "administrator"}).status in (201, 204)
    try:
        assert api.user("rmq-internal").get("/whoami").status == 401
        for password in ("secret", ""):
            with pytest.raises(pika.exceptions.AMQPConnectionError):
                pika.BlockingConnection(pika.URLParameters(managed.server.url(user=f"rmq-internal:{password}")))
    finally:
        api.delete("/users/rmq-internal")


@pytest.mark.leveret_only
def test_exports_have_no_passwords_and_imports_keep_them(api, vhost, name, managed, tmp_path):
    uri = f"amqp://somebody:top-secret@127.0.0.1:1/{vhost}"
    value = {"src-uri": [uri], "dest-uri": f"amqp:///{vhost}", "src-queue": "a", "dest-queue": "b"}
    path = f"/parameters/shovel/{vhost}/s"
    assert api.put(path, {"value": value}).status == 201

    def ctl(*words):
        command = [managed.server.binary, "ctl", "--data-dir", str(managed.server.data_dir), *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=True).stdout

    whole, own = api.get("/definitions").json, api.get(f"/definitions/{vhost}").json
    assert own["parameters"][0]["value"]["src-uri"] == [uri.replace(":top-secret", "")]
    for text in (json.dumps(whole), json.dumps(own), ctl("export_definitions", "-"), ctl("report"), managed.server.log()):
        assert "top-secret" not in text
    assert "top-secret" in ctl("export_definitions", "-", "--secrets")
    (tmp_path / "all").touch(0o644)
    ctl("export_definitions", str(tmp_path / "all"), "--secrets")
    assert (tmp_path / "all").stat().st_mode & 0o777 == 0o600
    assert api.get(f"/definitions/{vhost}?secrets=true").json["parameters"][0]["value"] == value
    for where, exported in (("/definitions", {"parameters": whole["parameters"]}), (f"/definitions/{vhost}", own)):
        assert api.post(where, exported).status == 204
        assert api.get(path).json["value"] == value


@pytest.mark.leveret_only
def test_the_routes_and_verbs_of_a_shovel(api, vhost, channel, name, managed):
    def ctl(*words, code=0):
        command = [managed.server.binary, "ctl", "--data-dir", str(managed.server.data_dir), *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert done.returncode == code, done
        return done.stdout

    value = {"src-uri": local(vhost), "dest-uri": local(vhost), "src-queue": "a", "dest-queue": "b"}
    ctl("set_parameter", "-p", name, "shovel", "s", json.dumps(value))
    (status,) = until(lambda: [s for s in api.get("/shovels").json if s["vhost"] == name and s["state"] == "running"])
    assert status["src_uri"] == local(vhost)
    assert api.get(f"/shovels/vhost/{vhost}/s").json == {"value": value, "vhost": name, "component": "shovel", "name": "s"}
    (row,) = [row for row in json.loads(ctl("shovel_status", "--formatter", "json")) if row["vhost"] == name]
    assert (row["name"], row["type"], row["state"], row["source"]) == ("s", "dynamic", "running", local(vhost))
    before = {c["name"] for c in api.get("/connections").json if c["vhost"] == name and c["user"] == "rmq-internal"}
    assert len(before) == 2
    assert api.delete(f"/shovels/vhost/{vhost}/s/restart").status == 204
    ours = lambda: {c["name"] for c in api.get("/connections").json if c["vhost"] == name and c["user"] == "rmq-internal"}
    until(lambda: len(ours()) == 2 and not ours() & before)
    ctl("restart_shovel", "-p", name, "s")
    ctl("restart_shovel", "-p", name, "none", code=69)
    ctl("delete_shovel", "-p", name, "s")
    ctl("delete_shovel", "-p", name, "s", code=69)
    until(lambda: shovels(api, vhost) == [])
    for path in ("", "/restart"):
        assert api.delete(f"/shovels/vhost/{vhost}/s{path}").status == 404
    assert api.get(f"/shovels/vhost/{vhost}/s").status == 404
    assert api.get("/shovels/none").status == 404
    assert "src-address" in put(api, vhost, src_queue="a", src_protocol="amqp10").refusal[2]
    assert put(api, vhost, src_queue="a").status == 201
    assert api.delete(f"/shovels/vhost/{vhost}/s").status == 204
    assert urllib.parse.unquote(vhost) == name


@pytest.fixture(scope="module")
def secure(launch, tmp_path_factory, pytestconfig):
    """A broker that speaks TLS only to who shows a certificate; its authority, and another one."""
    if kind(pytestconfig) != "leveret":
        pytest.skip("needs leveret")
    if not have("openssl"):
        missing_tool("openssl is not installed")
    authorities = [Authority(tmp_path_factory.mktemp("authority"), name) for name in ("one", "another")]
    certificate, key = authorities[0].server()
    port = free_port()
    server = launch(
        "secure",
        **{
            "listeners.ssl.1": f"127.0.0.1:{port}",
            "ssl_options.cacertfile": authorities[0].pem,
            "ssl_options.certfile": certificate,
            "ssl_options.keyfile": key,
            "ssl_options.verify": "verify_peer",
            "ssl_options.fail_if_no_peer_cert": "true",
        },
    )
    server.start()
    yield server, port, *authorities
    server.close()


@pytest.mark.leveret_only
def test_amqps_with_and_without_verification(api, vhost, channel, secure):
    server, port, known, unknown = secure
    certificate, key = known.sign("/CN=shovel")
    own = f"certfile={certificate}&keyfile={key}"
    address = f"amqps://guest:guest@127.0.0.1:{port}/%2F?{own}"
    there = pika.BlockingConnection(pika.URLParameters(server.url()))
    try:
        for more in ("&verify=verify_none", f"&verify=verify_peer&cacertfile={known.pem}", f"&cacertfile={known.pem}"):
            fill(there.channel(), "from", 3)
            shovel(api, vhost, src_uri=address + more, src_queue="from", dest_queue="to", src_delete_after=3)
            is_gone(api, vhost)
            drain(channel, "to", 3)
        refusals = {
            "no authority": address,
            "another authority": f"{address}&verify=verify_peer&cacertfile={unknown.pem}",
            "another name": f"{address}&verify=verify_peer&cacertfile={known.pem}&server_name_indication=other.example",
            "no certificate": address.replace(own, f"cacertfile={known.pem}"),
            "no TLS": f"amqps://guest:guest@127.0.0.1:{server.port}/%2F",
        }
        fill(there.channel(), "from", 3)
        for what, uri in refusals.items():
            answer = put(api, vhost, src_uri=uri, src_queue="from", dest_queue="to", reconnect_delay=60)
            assert answer.status in (201, 204), (what, answer)
            (status,) = until(lambda: [s for s in shovels(api, vhost) if s["state"] == "terminated"], what)
            print(what, status["reason"])
            assert status["reason"] and "guest:guest" not in json.dumps(status), what
            assert api.delete(f"/parameters/shovel/{vhost}/s").status == 204
            until(lambda: shovels(api, vhost) == [])
        assert len(drain(there.channel(), "from", 3)) == 3
    finally:
        there.close()


@pytest.mark.leveret_only
def test_mover_migrate_keeps_exchange_and_routing_key(launch, tmp_path):
    old, new = start(launch, "old"), start(launch, "new")
    try:
        with pika.BlockingConnection(pika.URLParameters(old.server.url())) as connection:
            channel = connection.channel()
            fill(channel, "waiting", 0)
            channel.queue_bind("waiting", "amq.topic", "#")
            channel.basic_publish("amq.topic", "order.paid", b"")
        source, target = (f"amqp+http://guest:guest@127.0.0.1:{it.api.port}" for it in (old, new))
        subprocess.run([new.server.binary, "migrate", "--from", source, "--to", target], cwd=tmp_path, check=True, timeout=DEADLINE_S)
        with pika.BlockingConnection(pika.URLParameters(new.server.url())) as connection:
            ((method, properties, _),) = drain(connection.channel(), "waiting", 1)
        assert (method.exchange, method.routing_key, properties.headers) == ("amq.topic", "order.paid", None)
    finally:
        old.server.close()
        new.server.close()


def test_running_shovel_has_its_latest_parameter(api, vhost):
    """A deployment tool changes a shovel, waits until it runs, and starts its publishers."""
    for queue in "abcde":
        assert put(api, vhost, src_queue="from", dest_queue=queue).status < 300
        (running,) = until(lambda: [one for one in shovels(api, vhost) if one["state"] == "running"])
        assert running["dest_queue"] == queue
    assert api.delete(f"/parameters/shovel/{vhost}/s").status == 204
    until(lambda: not shovels(api, vhost))
