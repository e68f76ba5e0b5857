"""Runs every cell of the table in docs/reference/permissions.md: with exactly its permissions, and without each of them."""

import json
import time
from contextlib import closing
from urllib.parse import quote

import pika
import proton
import proton.reactor
import pytest
from harness.access import NAMES, SERVICE_GRANTS, Denied, Site, Tenant, cells, expect_success, refusals_as_denied, service_answer
from harness.authority import Authority
from harness.cluster import ctl
from harness.directory import ALLOW_ALL, PASSWORD, PATTERN, Directory
from harness.federation import until
from harness.logins import KEY, encoded, service_settings, token, web_service
from harness.management import Three
from harness.mqtt_wire import SUBACK, MqttWire, Will, text
from harness.protocols import enable, start_with_protocols
from harness.servers import free_port
from harness.stomp_wire import StompError
from harness.stream_brokers import stream_client
from harness.stream_wire import Key, string

pytestmark = pytest.mark.leveret_only
SETTINGS = {"mqtt.disconnect_on_unauthorized": "false", "handshake_timeout": 120_000, "leveret.worker_threads": 8}
SESSION_QUEUE = "mqtt-subscription-idqos1"
DEAD = {"x-dead-letter-exchange": "amq.topic"}
DEAD_KEY = DEAD | {"x-dead-letter-routing-key": "a"}
ALTERNATE = {"alternate-exchange": "amq.topic"}


def publish(t, exchange, key, **headers):
    channel = t.channel()
    channel.confirm_delivery()
    channel.basic_publish(exchange, key, b"m", pika.BasicProperties(headers=headers or None))


def transfer(t, address, **fields):
    delivery = t.amqp10().create_sender(address, name="link").send(proton.Message(b"m", **fields), error_states=[])
    if delivery.remote_state == proton.Delivery.REJECTED:
        raise proton.LinkException(delivery.remote.condition.name)


def post(t, exchange, key, **headers):
    t.http("POST", f"/exchanges/%/{exchange}/publish", {"routing_key": key, "payload": "m", "payload_encoding": "string", "properties": {"headers": headers}})


def publish_to_stream(t):
    client = t.stream()
    client.declare_publisher("q")
    client.publish(b"m")


def subscribe(t, topic_filter):
    device = t.mqtt(resumes=True)
    device.send(0x82, b"\0\1\0" + text(topic_filter) + b"\1")
    code = device.expect(SUBACK)[-1]
    if code >= 0x80:
        device.ping()
        assert not device.inbox, "a refused subscription got a retained message"
    expect_success(code)


def job(t, action, **order):
    started = t.http("POST", "/queues/%/q/messages/jobs", {"action": action, **order})
    ended = t.api.eventually(f"/queues/{t.vhost}/q/messages/jobs/{started['id']}", lambda it: it["ended_at"])
    if "refused for user" in (ended["error"] or ""):
        raise Denied(ended["error"])


def lose_connection(t):
    t.kept.socket.close()
    # The next connection of a client id is accepted after the will of the last one.
    t.guest_device("id").leave()
    if not t.admin.queue_declare("seen", passive=True).method.message_count:
        raise Denied("the will was dropped")


def set_will(t):
    t.kept = t.mqtt(will="a")
    lose_connection(t)


def receive_reply(t, send):
    """Sends a direct reply. The caller passes it on to `seen`, where the state shows it."""
    caller = t.admin.connection.channel()
    replies = caller.consume("amq.rabbitmq.reply-to", auto_ack=True, inactivity_timeout=0)
    next(replies)
    caller.basic_publish("", "seen", b"", pika.BasicProperties(reply_to="amq.rabbitmq.reply-to"))
    address = until(lambda: caller.basic_get("seen", auto_ack=True)[1], "the request arrives").reply_to
    send(address)
    until(lambda: next(replies)[2], "the reply arrives")
    t.admin.basic_publish("", "seen", b"")


def binding(**destination):
    return {"source": "amq.topic", "binding_key": "a", **destination}


# For each operation, what the user does in each protocol.
ACTIONS = {
    "declare a queue": {
        "stream": lambda t: t.stream().create("q"),
        "AMQP 0-9-1": lambda t: t.channel().queue_declare("q", durable=True),
        "AMQP 1.0": lambda t: t.manage("PUT", "/queues/q", {}),
        "HTTP": lambda t: t.http("PUT", "/queues/%/q", {"durable": True}),
    },
    "declare a queue with a dead-letter exchange": {
        "AMQP 0-9-1": lambda t: t.channel().queue_declare("q", durable=True, arguments=DEAD),
        "AMQP 1.0": lambda t: t.manage("PUT", "/queues/q", {"arguments": DEAD}),
        "STOMP": lambda t: t.stomp().call("SUBSCRIBE", id="s", destination="/queue/q", **DEAD),
        "HTTP": lambda t: t.http("PUT", "/queues/%/q", {"durable": True, "arguments": DEAD}),
    },
    "declare a queue with a dead-letter routing key": {
        "AMQP 0-9-1": lambda t: t.channel().queue_declare("q", durable=True, arguments=DEAD_KEY),
        "AMQP 1.0": lambda t: t.manage("PUT", "/queues/q", {"arguments": DEAD_KEY}),
        "STOMP": lambda t: t.stomp().call("SUBSCRIBE", id="s", destination="/queue/q", **DEAD_KEY),
        "HTTP": lambda t: t.http("PUT", "/queues/%/q", {"durable": True, "arguments": DEAD_KEY}),
    },
    "delete a queue": {
        "stream": lambda t: t.stream().call(Key.DELETE, string("q")),
        "AMQP 0-9-1": lambda t: t.channel().queue_delete("q"),
        "AMQP 1.0": lambda t: t.manage("DELETE", "/queues/q"),
        "MQTT": lambda t: t.mqtt(),
        "HTTP": lambda t: t.http("DELETE", "/queues/%/q"),
    },
    "purge a queue": {
        "AMQP 0-9-1": lambda t: t.channel().queue_purge("q"),
        "AMQP 1.0": lambda t: t.manage("DELETE", "/queues/q/messages"),
        "HTTP": lambda t: t.http("DELETE", "/queues/%/q/contents"),
    },
    "declare an exchange": {
        "AMQP 0-9-1": lambda t: t.channel().exchange_declare("other"),
        "AMQP 1.0": lambda t: t.manage("PUT", "/exchanges/other", {}),
        "HTTP": lambda t: t.http("PUT", "/exchanges/%/other", {"type": "direct"}),
    },
    "declare an exchange with an alternate exchange": {
        "AMQP 0-9-1": lambda t: t.channel().exchange_declare("other", arguments=ALTERNATE),
        "AMQP 1.0": lambda t: t.manage("PUT", "/exchanges/other", {"arguments": ALTERNATE}),
        "HTTP": lambda t: t.http("PUT", "/exchanges/%/other", {"type": "direct", "arguments": ALTERNATE}),
    },
    "delete an exchange": {
        "AMQP 0-9-1": lambda t: t.channel().exchange_delete("other"),
        "AMQP 1.0": lambda t: t.manage("DELETE", "/exchanges/other"),
        "HTTP": lambda t: t.http("DELETE", "/exchanges/%/other"),
    },
    "declare a super stream": {"stream": lambda t: t.stream().create_super_stream("other", ["q"], ["a"])},
    "delete a super stream": {"stream": lambda t: t.stream().call(Key.DELETE_SUPER_STREAM, string("other"))},
    "bind a queue": {
        "AMQP 0-9-1": lambda t: t.channel().queue_bind("q", "amq.topic", "a"),
        "AMQP 1.0": lambda t: t.manage("POST", "/bindings", binding(destination_queue="q")),
        "HTTP": lambda t: t.http("POST", "/bindings/%/e/amq.topic/q/q", {"routing_key": "a"}),
    },
    "unbind a queue": {
        "AMQP 0-9-1": lambda t: t.channel().queue_unbind("q", "amq.topic", "a"),
        "AMQP 1.0": lambda t: t.manage("DELETE", "/bindings/src=amq.topic;dstq=q;key=a;args="),
        "HTTP": lambda t: t.http("DELETE", "/bindings/%/e/amq.topic/q/q/a"),
    },
    "bind an exchange": {
        "AMQP 0-9-1": lambda t: t.channel().exchange_bind("other", "amq.topic", "a"),
        "AMQP 1.0": lambda t: t.manage("POST", "/bindings", binding(destination_exchange="other")),
        "HTTP": lambda t: t.http("POST", "/bindings/%/e/amq.topic/e/other", {"routing_key": "a"}),
    },
    "publish": {
        "AMQP 0-9-1": lambda t: publish(t, "amq.topic", "a"),
        "AMQP 1.0": lambda t: transfer(t, "/exchanges/amq.topic/a"),
        "MQTT": lambda t: expect_success(t.mqtt().publish("a", b"m")),
        "STOMP": lambda t: t.stomp().call("SEND", b"m", destination="/topic/a"),
        "HTTP": lambda t: post(t, "amq.topic", "a"),
    },
    "publish with a further key": {
        "AMQP 0-9-1": lambda t: publish(t, "amq.topic", "a", CC=["a", "b"]),
        "AMQP 1.0": lambda t: transfer(t, "/exchanges/amq.topic/a", annotations={proton.symbol("x-cc"): ["a", "b"]}),
        "HTTP": lambda t: post(t, "amq.topic", "a", CC=["a", "b"]),
    },
    "publish with a hidden key": {
        "AMQP 0-9-1": lambda t: publish(t, "amq.topic", "a", BCC=["b"]),
        "HTTP": lambda t: post(t, "amq.topic", "a", BCC=["b"]),
    },
    "publish to a queue": {
        "AMQP 0-9-1": lambda t: publish(t, "", "seen"),
        "AMQP 1.0": lambda t: transfer(t, "/queues/seen"),
        "STOMP": lambda t: t.stomp().call("SEND", b"m", destination="/queue/seen"),
        "HTTP": lambda t: t.http("POST", "/queues/%/seen/messages/import", {"lines": '{"payload": "m"}'}),
    },
    "publish to a stream": {"stream": publish_to_stream},
    "publish to a new queue": {
        "AMQP 1.0": lambda t: transfer(t, "/queue/q"),
        "STOMP": lambda t: t.stomp().call("SEND", b"m", destination="/queue/q"),
    },
    "send a direct reply": {
        "AMQP 0-9-1": lambda t: receive_reply(t, lambda to: publish(t, "", to)),
        "AMQP 1.0": lambda t: receive_reply(t, lambda to: transfer(t, "/queues/" + to.replace("/", "%2F"))),
        "STOMP": lambda t: receive_reply(t, lambda to: t.stomp().call("SEND", b"m", destination=f"/reply-queue/{to}")),
        "HTTP": lambda t: receive_reply(t, lambda to: post(t, "amq.default", to)),
    },
    "retain a message": {"MQTT": lambda t: expect_success(t.mqtt().publish("a", b"m", retain=True))},
    "set a will": {"MQTT": set_will},
    "consume": {
        "stream": lambda t: t.stream().subscribe("q"),
        "AMQP 0-9-1": lambda t: t.channel().basic_consume("q", print),
        "AMQP 1.0": lambda t: t.amqp10().create_receiver("/queues/q"),
        "STOMP": lambda t: t.stomp().call("SUBSCRIBE", id="s", destination="/queue/q"),
        "HTTP": lambda t: t.http("POST", "/queues/%/q/get", {"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"}),
    },
    "consume from a new queue": {
        "AMQP 1.0": lambda t: t.amqp10().create_receiver("/queue/q"),
        "STOMP": lambda t: t.stomp().call("SUBSCRIBE", id="s", destination="/queue/q"),
    },
    "subscribe, and get retained messages": {
        "AMQP 1.0": lambda t: t.amqp10().create_receiver("/topic/a"),
        "MQTT": lambda t: subscribe(t, "a"),
        "STOMP": lambda t: t.stomp().call("SUBSCRIBE", id="s", destination="/topic/a", durable="true", auto_delete="false", x_queue_name="q"),
    },
    "join a shared subscription": {
        "MQTT": lambda t: subscribe(t, "$share/g/a"),
        "STOMP": lambda t: t.stomp().call("SUBSCRIBE", id="s", destination="/topic/a", durable="true", auto_delete="false", x_queue_name="q"),
    },
    "resume a subscription with a further key": {
        "STOMP": lambda t: t.stomp().call("SUBSCRIBE", id="s", destination="/topic/a", durable="true", auto_delete="false", x_queue_name="q"),
    },
    "resume a session": {"MQTT": lambda t: t.mqtt(resumes=True)},
    "resume an imported session": {"MQTT": lambda t: t.mqtt(resumes=True)},
    "move messages to a queue": {"HTTP": lambda t: job(t, "move", destination={"queue": "seen"})},
    "move messages to an exchange": {"HTTP": lambda t: job(t, "move", destination={"exchange": "amq.topic", "routing_key": "a"})},
    "replay dead letters": {"HTTP": lambda t: job(t, "replay")},
    "later: publish a will": {"MQTT": lose_connection},
    "later: commit a transaction": {
        "AMQP 0-9-1": lambda t: t.kept.tx_commit(),
        "STOMP": lambda t: t.kept.call("COMMIT", transaction="t"),
    },
}


def prepare(t, operation, protocol):
    """Creates what an operation finds, as the administrator. Returns an MQTT client that a refusal must not displace."""
    if protocol == "MQTT":
        t.names["QUEUE"] = "mqtt-share-g/a" if operation.startswith("join") else SESSION_QUEUE
        t.guest_device("writer").publish("a", b"old", retain=True)
        t.admin.queue_purge("seen")
    elif protocol == "AMQP 1.0" and operation.startswith("subscribe"):
        t.names["QUEUE"] = "amq.gen-*"
    if operation in ("delete an exchange", "bind an exchange"):
        t.admin.exchange_declare("other")
    elif operation == "resume a subscription with a further key":
        t.queue("q", "b")
    elif operation == "delete a super stream":
        with stream_client(t.site.home.server, t.vhost) as client:
            client.create_super_stream("other", ["q"], ["a"])
    elif protocol == "stream" and not operation.startswith("declare"):
        t.admin.queue_declare("q", durable=True, arguments={"x-queue-type": "stream"})
    elif operation == "resume an imported session":
        t.queue(SESSION_QUEUE, "a")
    elif protocol == "MQTT":
        return t.guest_device("id", 3600).subscribe("a", 0x21) if operation in ("resume a session", "delete a queue") else None
    elif operation.split()[0] in ("delete", "purge", "bind", "unbind", "join", "move", "replay") or operation == "consume":
        t.queue("q", *["a"] * operation.startswith("unbind"))
        t.admin.basic_publish("", "q", b"m", pika.BasicProperties(headers={"x-death": [{"queue": "seen", "reason": "rejected"}]}))
    return None


def begin(t, protocol):
    """The first half of an operation whose effect comes later."""
    if protocol == "MQTT":
        t.kept = t.mqtt(will="a")
    elif protocol == "STOMP":
        t.kept = t.stomp().call("BEGIN", transaction="t")
        t.kept.send("SEND", b"m", destination="/topic/a", transaction="t")
        t.kept.call("BEGIN", transaction="other")
    else:
        t.kept = t.channel()
        t.kept.tx_select()
        t.kept.basic_publish("amq.topic", "a", b"m")
        t.kept.basic_qos()


def run(site, cell):
    operation, protocol, needs = cell
    with Tenant(site) as t:
        owner = prepare(t, operation, protocol)
        before = t.state(protocol == "MQTT")
        for missing in (*needs, None):
            if operation.startswith("later"):
                t.grant(list(needs))
                begin(t, protocol)
            t.grant([need for need in needs if need != missing])
            if missing:
                with pytest.raises(Denied), refusals_as_denied():
                    ACTIONS[operation][protocol](t)
                assert t.state(protocol == "MQTT") == before, f"the refusal for lack of {missing} changed something"
                if owner:
                    owner.ping()
        ACTIONS[operation][protocol](t)
        if owner:
            owner.await_close()
        else:
            until(lambda: t.state(protocol == "MQTT") != before, "the allowed operation has an effect")


def add_user(node):
    assert node.api.put("/users/tenant", {"password": "secret", "tags": "management"}).status == 201


@pytest.fixture(scope="module")
def node(launch):
    with (node := start_with_protocols(launch, SETTINGS)).server:
        add_user(node)
        yield node


@pytest.fixture(scope="module")
def service():
    with web_service(service_answer) as url:
        yield {"auth_backends.1": "internal", "auth_backends.2": "http", "auth_http.request_timeout": 60_000, **service_settings(url)}


@pytest.fixture(scope="module")
def external(launch, service, tmp_path_factory):
    """A node with TLS, tokens and a web service, and the authority of its certificates."""
    authority = Authority(folder := tmp_path_factory.mktemp("access"), "access")
    (folder / "k.json").write_text(json.dumps({"kty": "oct", "k": encoded(KEY)}))
    (certificate, key), port = authority.server(), free_port()
    settings = {
        "ssl_options.cacertfile": authority.pem, "ssl_options.certfile": certificate, "ssl_options.keyfile": key,
        "ssl_options.verify": "verify_peer", "ssl_cert_login_from": "common_name", "ssl_handshake_timeout": 120_000,
        "mqtt.ssl_cert_login": "true", "stomp.ssl_cert_login": "true", "auth_mechanisms.1": "PLAIN", "auth_mechanisms.2": "EXTERNAL",
        "management.ssl.port": port, "management.ssl.ip": "127.0.0.1", "management.ssl.certfile": certificate, "management.ssl.keyfile": key,
        "auth_oauth2.resource_server_id": "mq", "auth_oauth2.signing_keys.k": folder / "k.json",
        **service, "auth_backends.2": "oauth2", "auth_backends.3": "http",
    }
    with (node := start_with_protocols(launch, SETTINGS | settings, tls=True)).server:
        node.server.ports["http/ssl"] = port
        add_user(node)
        yield node, authority, authority.sign("/CN=tenant")


@pytest.fixture(scope="module")
def three(pytestconfig, service, tmp_path_factory):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("three"))) as cluster:
        for member in cluster.nodes:
            enable(member)
            member.settings |= SETTINGS | service | {"cluster_partition_handling": "ignore"}
        cluster.start()
        for api in cluster.apis:
            api.eventually("/cluster-version", lambda it: it["cluster_version"] >= 8)
        add_user(cluster.managed(0))
        yield cluster


def each(selected):
    return pytest.mark.parametrize("cell", selected, ids=lambda it: f"{it.protocol}: {it.operation}")


def test_table_and_actions_have_the_same_cells():
    assert {it[:2] for it in cells()} == {(operation, protocol) for operation, row in ACTIONS.items() for protocol in row}
    assert {need.split()[1] for it in cells() for need in it.needs} == set(NAMES)


@each(cells())
def test_on_one_node(node, cell):
    run(Site(node, node), cell)


@each(cells())
def test_through_another_node(three, cell):
    run(Site(three.managed(0), three.managed(1)), cell)


@each(cells())
def test_with_tls_and_a_certificate(external, cell):
    node, authority, identity = external
    run(Site(node, node, "stored", authority, identity), cell)


# A connection reuses the service's decisions until its next recheck.
@each([it for it in cells() if it[:2] != ("later: commit a transaction", "AMQP 0-9-1")])
def test_with_a_web_service(external, cell):
    run(Site(external[0], external[0], "service", user="web"), cell)


# A token's permissions never change. Other tests let it expire.
@each([it for it in cells() if not it.operation.startswith("later")])
def test_with_a_token(external, cell):
    run(Site(external[0], external[0], "token", user="tom"), cell)


def count(t, queue="seen"):
    return t.admin.queue_declare(queue, passive=True).method.message_count


def test_mqtt_and_stomp_cannot_add_routing_keys(node):
    with Tenant(Site(node, node)) as t:
        t.queue("hidden", "b")
        t.grant(["write EXCHANGE", "write KEY"])
        for name in "CC", "BCC":
            assert t.mqtt().publish("a", b"m", properties=b"\x26" + text(name) + text("b")) == 0
            with pytest.raises(StompError, match="unacceptable_type_in_header"):
                t.stomp().call("SEND", b"m", destination="/topic/a", **{name: "b"})
        assert (count(t), count(t, "hidden")) == (2, 0)


@pytest.mark.parametrize(
    ("pattern", "user", "other"),
    [
        ("^{username}$", "ann.lee", "ann-lee"),
        ("^{username}$", "a|b", "a"),
        ("^{username}$", "(ann", "ann"),
        ("^{username}$", "{vhost}", "{client_id}"),
        ("^[{username}]+$", "a-z", "m"),
        ("(?x) ^ {username} $", "a b", "ab"),
        (r"^\Q{username}\E$", r"\E.\Q", "x"),
    ],
)
def test_user_name_in_a_topic_permission_is_text(node, pattern, user, other):
    quoted = quote(user, safe="")
    node.api.put(f"/users/{quoted}", {"password": "secret", "tags": ""})
    with Tenant(Site(node, node, user=user)) as t:
        t.api.put(f"/permissions/{t.vhost}/{quoted}", dict.fromkeys(("configure", "write", "read"), ".*"))
        assert t.api.put(f"/topic-permissions/{t.vhost}/{quoted}", {"exchange": "amq.topic", "write": pattern, "read": pattern}).status == 201
        for use in (
            lambda key: publish(t, "amq.topic", key),
            lambda key: t.channel().queue_bind("seen", "amq.topic", key),
            lambda key: expect_success(t.mqtt().publish(key, b"m")),
            lambda key: subscribe(t, key),
        ):
            use(user)
            with pytest.raises(Denied), refusals_as_denied():
                use(other)


@pytest.mark.parametrize(("user", "topic_filter"), [("#", "#"), ("*", "+"), ("*.example.org", "+/example/org")])
def test_user_name_allows_no_wildcard_of_a_binding_key(node, user, topic_filter):
    quoted, pattern = quote(user, safe=""), r"^(public\..*|own\.{username})$"
    node.api.put(f"/users/{quoted}", {"password": "secret", "tags": ""})
    with Tenant(Site(node, node, user=user)) as t:
        t.api.put(f"/permissions/{t.vhost}/{quoted}", dict.fromkeys(("configure", "write", "read"), ".*"))
        assert t.api.put(f"/topic-permissions/{t.vhost}/{quoted}", {"exchange": "amq.topic", "write": pattern, "read": pattern}).status == 201
        publish(t, "amq.topic", f"own.{user}")
        t.channel().queue_bind("seen", "amq.topic", "public.*.#")
        for use in lambda: t.channel().queue_bind("seen", "amq.topic", f"own.{user}"), lambda: subscribe(t, f"own/{topic_filter}"):
            with pytest.raises(Denied), refusals_as_denied():
                use()


def test_redeclare_needs_no_permission_for_the_dead_letter_routing_key(node):
    with Tenant(Site(node, node)) as t:
        t.admin.queue_declare("q", durable=True, arguments=DEAD_KEY)
        t.grant(["configure QUEUE"])
        assert t.channel().queue_declare("q", durable=True, arguments=DEAD_KEY).method.queue == "q"


def test_subscription_with_invalid_consumer_arguments_leaves_no_queue(node):
    with Tenant(Site(node, node)) as t:
        t.api.put(f"/permissions/{t.vhost}/tenant", dict.fromkeys(("configure", "write", "read"), ".*"))
        before, stream = t.state(False), {"destination": "/queue/q", "x_queue_type": "stream"}
        for refusal, headers in [
            ("x-stream-offset", {"destination": "/queue/q", "x_stream_offset": "first"}),
            ("x-stream-offset", {"destination": "/topic/a", "x_stream_offset": "first", "durable": "true", "auto_delete": "false"}),
            ("prefetch count is not set", stream | {"ack": "client"}),
            ("automatic acknowledgement", stream | {"prefetch_count": 1}),
        ]:
            with pytest.raises(StompError, match=refusal):
                t.stomp().call("SUBSCRIBE", id="s", **headers)
            assert t.state(False) == before
        offset = proton.reactor.Filter({proton.symbol("offset"): proton.Described(proton.symbol("rabbitmq:stream-offset-spec"), "first")})
        for refusal, option in ("only a stream", proton.reactor.Copy()), ("x-stream-offset", offset):
            for address in "/queue/q", "/topic/a":
                with pytest.raises(proton.LinkException, match=refusal):
                    t.amqp10().create_receiver(address, options=option)
                assert t.state(False) == before
        t.stomp().call("SUBSCRIBE", id="s", ack="client", prefetch_count=1, x_stream_offset="first", **stream)


def test_commit_checks_the_hidden_keys_of_a_transaction(node):
    with Tenant(Site(node, node)) as t:
        t.grant(["write EXCHANGE", "write KEY", "write CC"])
        begin(t, "AMQP 0-9-1")
        t.kept.basic_publish("amq.topic", "a", b"m", pika.BasicProperties(headers={"BCC": ["b"]}))
        t.kept.basic_qos()
        t.grant(["write EXCHANGE", "write KEY"])
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="topic 'b'"):
            t.kept.tx_commit()
        assert count(t) == 0


def test_delayed_exchange_routes_only_by_checked_keys(node):
    with Tenant(Site(node, node)) as t:
        t.admin.exchange_declare("late", "x-delayed-message", arguments={"x-delayed-type": "topic"})
        t.api.put(f"/permissions/{t.vhost}/tenant", dict.fromkeys(("configure", "write", "read"), ".*"))
        t.api.put(f"/topic-permissions/{t.vhost}/tenant", {"exchange": "late", "write": "^a$", "read": ".*"})
        t.queue("q")
        t.admin.basic_publish("", "q", b"m", pika.BasicProperties(headers={"x-delay": 1, "CC": ["b"]}))
        with pytest.raises(Denied, match="topic 'b'"):
            job(t, "move", destination={"exchange": "late", "routing_key": "a"})
        login = pika.PlainCredentials("tenant", "secret")
        mover = pika.ConnectionParameters("127.0.0.1", node.server.port, t.vhost, login, client_properties={"connection_name": "leveret migrate"})
        with pika.BlockingConnection(mover) as connection, pytest.raises(pika.exceptions.ChannelClosedByBroker, match="topic 'b'"):
            (channel := connection.channel()).confirm_delivery()
            channel.basic_publish("late", "a", b"m", pika.BasicProperties(headers={"x-delay": 1, "x-leveret-origin": ["amq.direct", "b"]}))


def test_refused_http_requests_with_several_steps_change_nothing(node):
    with Tenant(Site(node, node)) as t:
        t.names["QUEUE"], before = "aliveness-test", t.state(False)
        for granted in ["configure QUEUE"], ["configure QUEUE", "write amq.default"]:
            t.grant(granted)
            with pytest.raises(Denied):
                t.http("GET", "/aliveness-test/%")
            assert t.state(False) == before
    assert node.api.post("/users/bulk-delete", {"users": ["tenant", "missing"]}).status == 400
    assert node.api.get("/users/tenant").status == 200


def test_local_shovel_has_the_permissions_of_its_policymaker(node):
    node.api.put("/users/maker", {"password": "secret", "tags": "policymaker"})
    with Tenant(Site(node, node, user="maker")) as t:
        t.queue("q")
        t.admin.basic_publish("", "q", b"m")
        uri, path = f"amqp:///{t.vhost}", f"/parameters/shovel/{t.vhost}/s"
        value = {"src-uri": uri, "src-queue": "q", "dest-uri": [uri], "dest-exchange": "amq.topic", "dest-exchange-key": "a", "reconnect-delay": 1}
        maker, needs = node.api.user("maker"), ["read QUEUE", "write EXCHANGE", "write KEY"]
        t.grant(needs[1:])
        assert "needs a user and its password" in maker.put(path, {"value": value | {"src-uri": f"amqp://guest@/{t.vhost}"}}).json["reason"]
        assert maker.put(path, {"value": value}).status == 201
        assert maker.get(path).json["value"]["src-uri"] == f"amqp://maker@/{t.vhost}"
        t.api.eventually(f"/shovels/{t.vhost}", lambda it: "refused for user 'maker'" in str(it))
        assert count(t) == 0
        t.grant(needs)
        until(lambda: count(t) == 1, "the shovel moves the message")
        t.api.delete(f"/topic-permissions/{t.vhost}/maker")
        t.api.put(f"/permissions/{t.vhost}/maker", dict.fromkeys(("configure", "write", "read"), ".*"))
        assert maker.put(path, {"value": value}).status == 204
        assert maker.get(path).json["value"]["src-uri"] == f"amqp://maker@/{t.vhost}"


def test_external_policymaker_must_give_credentials_for_a_local_link(external):
    with Tenant(Site(external[0], external[0], "token", user="tom")) as t:
        # The scopes match every name that starts with `l`.
        t.secret = token("tag:policymaker", *(f"{it}:*/l*" for it in ("configure", "write", "read")), "read:*/amq.topic/l*", "write:*/amq.topic/l*")
        path = "/parameters/federation-upstream/%/u"
        with pytest.raises(AssertionError, match="external backend, so the URI needs a user and its password"):
            t.http("PUT", path, {"value": {"uri": "amqp://"}})
        t.http("PUT", path, {"value": {"uri": "amqp://tenant:secret@"}})
        t.secret = token("tag:administrator", "read:*/*")
        t.http("PUT", path, {"value": {"uri": "amqp://"}})


@pytest.mark.parametrize("source", ["stored", "service", "token"])
def test_job_stops_when_its_permission_ends(external, source):
    with Tenant(Site(external[0], external[0], source, user="tenant" if source == "stored" else "web")) as t:
        t.queue("q")
        t.api.post(f"/queues/{t.vhost}/q/messages/import", {"lines": '{"payload": "m"}\n' * 1000})
        t.grant(["read QUEUE", "write amq.default"])
        if source == "token":
            t.secret = token("tag:management", "read:*/*", "write:*/*", exp=soon())
        started = t.http("POST", "/queues/%/q/messages/jobs", {"action": "move", "rate": 10, "destination": {"queue": "seen"}})
        until(lambda: count(t), "the job runs")
        t.grant(["read QUEUE"])
        ended = t.api.eventually(f"/queues/{t.vhost}/q/messages/jobs/{started['id']}", lambda it: it["ended_at"])
        assert ("has expired" if source == "token" else "refused for user") in ended["error"]
        assert until(lambda: count(t) + count(t, "q") == 1000, "each message is in one queue")


def soon():
    return int(time.time()) + 4


def test_will_ends_with_its_token(external):
    with Tenant(Site(external[0], external[0], "token", user="tom")) as t:
        t.secret = token("write:*/*/*", exp=soon())
        t.kept = t.mqtt(will="a")
        t.kept.await_close()
        with pytest.raises(Denied):
            lose_connection(t)


def test_delayed_will_of_a_backend_user_is_checked_only_when_it_is_due(external):
    with Tenant(Site(external[0], external[0], "service", user="web")) as t:
        needs = ["write EXCHANGE", "write KEY"]
        t.grant(needs)
        device = MqttWire(external[0].server, "id", 3600, will=Will("a", 3600), login=(f"{t.vhost}:web", "secret"))
        assert device.code == 0
        t.grant([])
        # The broker closes the socket after a DISCONNECT that keeps the will.
        device.send(0xE0, b"\4")
        device.await_close()
        t.api.eventually(f"/vhosts/{t.vhost}/connections", lambda it: "web" not in [each["user"] for each in it])
        t.grant(needs)
        # A clean start ends the session, so the will is due.
        t.guest_device("id").leave()
        until(lambda: count(t) == 1, "the will is published")


@pytest.mark.parametrize("other_bind", [{}, {"user_dn": "cn=service,ou=people,dc=test", "password": PASSWORD}], ids=["as_user", "service"])
def test_will_ends_with_its_entry_in_the_directory(launch, tmp_path, other_bind):
    settings = {"auth_backends.1": "internal", "auth_backends.2": "ldap", "auth_ldap.servers.1": "127.0.0.1", "auth_ldap.timeout": 60_000, **PATTERN}
    directory = Directory(tmp_path)
    settings |= {**ALLOW_ALL, "auth_ldap.port": directory.port, "auth_ldap.queries.vhost_access": '{exists, "${user_dn}"}'}
    settings |= {f"auth_ldap.other_bind.{key}": value for key, value in other_bind.items()}
    with directory.running(), (node := start_with_protocols(launch, SETTINGS | settings)).server, Tenant(Site(node, node, user="ann")) as t:
        t.secret = PASSWORD
        set_will(t)
        t.admin.queue_purge("seen")
        t.kept = t.mqtt(will="a")
        directory.delete("cn=ann,ou=people,dc=test")
        t.kept.socket.close()
        until(lambda: "dropped a will" in node.server.report(), "the will is dropped")
        assert count(t) == 0


def test_delayed_wills_are_checked_after_their_node_is_killed(three):
    home, entry = three.managed(0), three.managed(2)
    with Tenant(Site(home, entry)) as t:
        everything = dict.fromkeys(("configure", "write", "read"), ".*")
        for user in "kept", "cleared", "deleted", "restored":
            t.api.put(f"/users/{user}", {"password": "secret", "tags": ""})
            t.api.put(f"/permissions/{t.vhost}/{user}", everything)
        for user in "web-kept", "web-cleared":
            SERVICE_GRANTS[user] = [("write", "*", False), ("write", "*", True)]
        users = ["kept", "cleared", "deleted", "restored", "web-kept", "web-cleared"]
        t.queue("wills", "will.*")
        devices = [MqttWire(entry.server, user, 3600, will=Will(f"will/{user}", 1, True), login=(f"{t.vhost}:{user}", "secret")) for user in users]
        assert [it.code for it in devices] == [0] * len(users)
        for path in f"/permissions/{t.vhost}/cleared", f"/permissions/{t.vhost}/restored", "/users/deleted":
            t.api.delete(path)
        t.api.put(f"/permissions/{t.vhost}/restored", everything)
        SERVICE_GRANTS["web-cleared"] = []
        entry.server.kill()
        t.callback(three.start)
        until(lambda: sum(it.report(10_000).count("dropped a will") for it in three.nodes) >= 3 and count(t, "wills") >= 3, "all wills are due")
        for user in users:
            t.guest_device(user).leave()
        assert sorted(t.state(True)["retained"]) == [b"kept", b"restored", b"web-kept"]
        wills = [t.admin.basic_get("wills", auto_ack=True) for _ in range(count(t, "wills"))]
        assert sorted(it[2] for it in wills) == [b"kept", b"restored", b"web-kept"]
        assert not [name for it in wills for name in it[1].headers or {} if "author" in name]


def test_doctor_warns_of_websockets_that_admit_guest_from_any_site(launch):
    def findings():
        found = json.loads(ctl(node.server, "doctor", "--formatter", "json", code=None))["findings"]
        return [json.dumps(it) for it in found if it["kind"] == "websocket_open" and it["severity"] == "warning"]

    with (node := start_with_protocols(launch, {"web_mqtt.allow_origins.1": "https://app.example", "loopback_users": "none"})).server:
        (finding,) = findings()
        assert "web_stomp.allow_origins.1" in finding and "web_mqtt" not in finding
        ctl(node.server, "change_password", "guest", "another")
        assert not findings()
