"""Whenever the broker ends a channel, a link, a consumer or a connection, the log has the client and the reason."""

import re
import socket
import uuid
from contextlib import suppress

import pika
import proton
import pytest
from harness.any_client import REFUSED, Amqp10, Amqp091, Mqtt, Stomp, Stream
from harness.cluster import ctl, rows
from harness.doctor import find
from harness.federation import until
from harness.management import DEADLINE_S
from harness.mqtt_wire import MqttWire
from harness.paths import ROOT
from harness.protocols import start_with_protocols
from harness.stomp_wire import StompWire
from wire import Broker, Wire

pytestmark = pytest.mark.leveret_only

MANUAL = (ROOT / "docs/reference/log-messages.md").read_text()
every = pytest.mark.parametrize("client", [Amqp091, Amqp10, Mqtt, Stomp, Stream])


@pytest.fixture(scope="module")
def node(launch):
    with (node := start_with_protocols(launch, {"max_message_size": 100_000})).server:
        yield node


def add_user(node, user, write=".*"):
    node.api.put(f"/users/{user}", {"password": "guest", "tags": ""})
    assert node.api.put(f"/permissions/%2F/{user}", {"configure": ".*", "write": write, "read": ".*"}).status < 300
    return user


@pytest.fixture
def user(node, name):
    """Each user has a budget of lines of its own."""
    return add_user(node, name)


def lines(node, *parts, level="WARN"):
    return [line for line in node.server.log_path.read_text().splitlines() if f" {level} " in line and all(part in line for part in parts)]


def logged(node, *parts, level="WARN"):
    """Waits for a line. The manual must explain a warning."""
    line = until(lambda: lines(node, *parts, level=level), f"a line has {parts}")[0]
    assert level != "WARN" or re.split("[;:.]", line.split(" WARN ")[1])[0] in MANUAL
    return line


def named(node, user, name):
    login = pika.PlainCredentials(user, "guest")
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", node.server.port, credentials=login, client_properties={"connection_name": name}))


def fail(connection, cause):
    """Returns the broker's reason for closing a new channel."""
    channel = connection.channel()
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as closed:
        cause(channel)
        channel.basic_qos(prefetch_count=1)
    return closed.value.reply_text


def publish_to(exchange):
    return lambda channel: channel.basic_publish(exchange, "", b"task")


def test_channel_errors_of_all_kinds_are_in_the_log_and_in_one_finding(node, name):
    connection = named(node, add_user(node, name, write="^(amq\\.default|misspelt)$"), "billing")
    connection.channel().queue_declare(name, durable=True)
    causes = (
        lambda channel: channel.basic_publish("", name, bytes(200_000)),
        publish_to("misspelt"),
        publish_to("amq.topic"),
        lambda channel: channel.basic_ack(7),
        lambda channel: channel.queue_declare(name, durable=False),
    )
    reasons = [fail(connection, cause) for cause in causes]
    for reason in reasons:
        logged(node, "closing a channel because of an error", reason, f'user="{name}"', 'client="billing"', 'vhost="/"', 'connection="127.0.0.1:', "channel=")
    evidence = " ".join(find(node.server, "clients_refused", name)["evidence"])
    assert "5 refusals" in evidence and all(reason.split(" - ")[1] in evidence for reason in reasons), evidence


@every
def test_refused_login_has_one_line(node, name, client):
    with pytest.raises(REFUSED):
        client(node, name, "wrong")
    with pytest.raises(REFUSED):
        client(node, add_user(node, f"{name}.next"), vhost="missing")
    logged(node, "refused a connection in its handshake", "missing", f'user="{name}.next"', 'connection="127.0.0.1:')
    # A host without a user has one budget, so a line of an earlier protocol can stand for this one.
    logged(node, "login refused: ", "invalid credentials")
    assert not lines(node, "handshake", "Login was refused") and len(lines(node, f"{name}.next")) == 1


@every
def test_subscription_whose_queue_is_deleted(node, user, client):
    earlier = {row["queue_name"] for row in rows(node.server, "list_consumers", "queue_name")}
    with client(node, user) as subscriber:
        subscriber.subscribe(user)
        (queue,) = {row["queue_name"] for row in rows(node.server, "list_consumers", "queue_name")} - earlier
        ctl(node.server, "delete_queue", queue)
        logged(node, "was deleted", f'user="{user}"', f'queue="{queue}"')


@every
def test_withdrawn_permission_and_deleted_user(node, user, client):
    with client(node, user) as subscriber, client(node, user):
        subscriber.subscribe(user)
        node.api.put(f"/permissions/%2F/{user}", {"configure": ".*", "write": ".*", "read": "^$"})
        logged(node, "has lost a permission", f'user="{user}"')
        node.api.delete(f"/users/{user}")
        logged(node, "closing a client connection because of an error", f"user '{user}' is deleted", f'user="{user}"')


def test_refused_link_of_amqp_1_0(node, user):
    with Amqp10(node, user) as client:
        with pytest.raises(proton.LinkException):
            client.connection.create_receiver("/queues/absent")
        logged(node, "closing a link because of an error", "amqp:not-found", "'absent'", f'user="{user}"', 'protocol="AMQP 1-0"')


def test_malformed_frames_of_open_connections(node, user):
    wire = Wire.opened(Broker("127.0.0.1", node.server.port, user, "guest", "/"))
    wire.send_frame(9, 0, b"")
    mqtt, stomp, stream = Mqtt(node, user), Stomp(node, user), Stream(node, user)
    mqtt.client.socket().sendall(b"\xf0\x00")
    stomp.wire.write(b"NONSENSE\n\n\0")
    stream.wire.send(0x7777)
    for protocol in "AMQP 0-9-1", "MQTT", "STOMP", "stream":
        logged(node, "closing a client connection because of an error", f'protocol="{protocol}', f'user="{user}"')
    assert "4 refusals" in str(find(node.server, "clients_refused", user)["evidence"])


def test_missed_heartbeats_and_a_stolen_client_id(node, user):
    silent = Wire.opened(Broker("127.0.0.1", node.server.port, user, "guest", "/"), heartbeat=1)
    twins = [MqttWire(node.server, user) for _ in range(2)]
    twins[0].await_close()
    logged(node, "closing a client connection because of an error", f'client="{user}"')
    logged(node, "missed heartbeats", f'user="{user}"')
    assert silent.rest() is not None


def send_and_await_close(port, data):
    with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as plain, suppress(ConnectionResetError):
        plain.sendall(data)
        while plain.recv(4096):
            pass


def test_refused_handshakes_and_a_stop(launch):
    with (node := start_with_protocols(launch, {"handshake_timeout": 1000})).server:
        ports = node.server.ports
        # The health checks of load balancers.
        send_and_await_close(ports["amqp"], b"AMQP\0\0\0\0")
        for port in ports.values():
            socket.create_connection(("127.0.0.1", port)).close()
        for listener, data, reason in (
            ("amqp", b"GET / HTTP/1.1\r\n\r\n", "'GET / HT'"),
            ("amqp", b"PROXY nonsense\r\n", "PROXY"),
            ("mqtt", b"\xc0\x00", "the first packet is not CONNECT"),
            ("stomp", b"SEND\n\n\0", "You must log in"),
            ("web_mqtt", b"GET /elsewhere HTTP/1.1\r\n\r\n", "WebSocket request"),
            ("stream", b"", "handshake_timeout"),
        ):
            send_and_await_close(ports[listener], data)
            logged(node, "refused a connection in its handshake", reason, 'connection="127.0.0.1:')
        for _ in range(3):
            send_and_await_close(ports["mqtt"], b"\xc0\x00")
        node.server.stop()
        assert len(lines(node, "handshake")) == 7 and lines(node, "not CONNECT", "repeats=3")


def test_sockets_beyond_the_limit_are_summed_up(launch):
    with (node := start_with_protocols(launch, {"connection_max": 1})).server:
        until(lambda: not rows(node.server, "list_connections", "user"), "no client is connected")
        with StompWire(node.server.ports["stomp"]).connect(login="guest", passcode="guest", host="/"):
            for _ in range(50):
                send_and_await_close(node.server.port, b"")
        logged(node, "connection refused because connection_max")
        assert len(lines(node, "connection refused")) <= 3


def test_flood_is_summed_up_and_hides_no_other_client(node, user):
    old, flooder = named(node, user, "old"), named(node, user, "flooder")
    for number in range(100):
        fail(flooder, publish_to(f"flood{'x' * number}"))
    fail(named(node, user, "new"), publish_to("of-a-new-client"))
    for number in range(30):
        with named(node, user, f"flooder{number}") as connection:
            fail(connection, publish_to(f"flood'{number}'"))
    fail(old, publish_to("of-an-old-client"))
    fail(named(node, user, "last"), lambda channel: channel.basic_ack(7))
    fail(named(node, add_user(node, f"{user}.other"), "other"), publish_to("of-another-user"))
    for reason in "of-a-new-client", "of-an-old-client", "unknown delivery tag 7", "of-another-user":
        logged(node, reason, user)

    def counted():
        return [int(found[1]) if (found := re.search(r"repeats=(\d+)", line)) else 1 for line in lines(node, user, "no exchange 'flood")]

    until(lambda: sum(counted()) == 130, "the log accounts for every refusal")
    assert len(counted()) <= 12


def test_text_of_a_client_forges_no_line_and_no_field(node, user):
    forged = 'x" user="admin\n2027-01-01T00:00:00Z ERROR forged\x1b[2J'
    fail(named(node, user, forged), lambda channel: channel.basic_get(forged))
    line = logged(node, "no queue", user)
    assert 'user="admin' not in line and "\x1b" not in line and 'client="x\\" user=\\"admin\\n2027' in line


@every
def test_ordinary_client_leaves_no_warning(node, user, client):
    for _ in range(2):
        with client(node, user) as ordinary:
            ordinary.subscribe(user)
            ordinary.publish(user, b"x")
            assert ordinary.receive() == b"x"
    until(lambda: user not in ctl(node.server, "list_connections", "user"), "the client has left")
    assert not lines(node, user)


def test_missing_fanout_exchange_of_another_client_than_oslo_is_a_warning(node, user):
    with named(node, user, user) as connection:
        fail(connection, publish_to("orders_fanout"))
    logged(node, "no exchange 'orders_fanout'", user)


def test_probes_and_requested_closes_are_no_warnings(node, user):
    connection = named(node, user, f"{user}:7:{uuid.uuid4()}")
    fail(connection, lambda channel: channel.queue_declare("absent", passive=True))
    fail(connection, publish_to("scheduler_fanout"))
    channel = connection.channel()
    channel.queue_declare(user)
    channel.basic_consume(user, print)
    channel.queue_delete(user)
    for reason in "no queue 'absent'", "no exchange 'scheduler_fanout'", "its queue was deleted":
        logged(node, reason, user, level="INFO")
    with Stream(node, user) as stream:
        stream.prepare(user).wire.call(14, len(f"stream-{user}").to_bytes(2) + f"stream-{user}".encode())
        logged(node, "the stream was deleted", user, level="INFO")
    others = [client(node, user) for client in (Amqp10, Mqtt, Stomp, Stream)]
    ctl(node.server, "close_all_user_connections", user, f"by {user}")
    until(lambda: len(lines(node, "closing a client connection", f"by {user}", level="INFO")) > len(others), "each close is logged")
    assert not lines(node, user)
