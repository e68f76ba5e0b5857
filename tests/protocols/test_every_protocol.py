"""What holds for AMQP 0-9-1 holds for every other protocol."""

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from harness.any_client import REFUSED, Amqp10, Amqp091, Mqtt, Stomp, Stream, WebMqtt, WebStomp
from harness.authority import Authority
from harness.cluster import ctl, rows
from harness.directory import ALLOW_ALL, PASSWORD, PATTERN, Directory
from harness.federation import until
from harness.logins import KEY, encoded, listens, service_settings, token, web_service
from harness.management import DEADLINE_S, Three, q
from harness.mqtt_wire import PUBACK, MqttWire, sized, text
from harness.page import opened
from harness.protocols import enable, start_with_protocols
from harness.stomp_wire import encode
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only
# The stream protocol is not in this list, because it has no exchanges and no acks.
NEW = [Amqp10, Mqtt, WebMqtt, Stomp, WebStomp]
each = pytest.mark.parametrize("client", [*NEW, Stream])
every = pytest.mark.parametrize("client", [Amqp091, *NEW, Stream])
ALL = {"configure": ".*", "write": ".*", "read": ".*"}
LARGE = bytes(300_000)


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("authority"), "protocols")


@pytest.fixture(scope="module")
def node(launch, authority):
    certificate, key = authority.server()
    settings = {
        "ssl_options.cacertfile": authority.pem, "ssl_options.certfile": certificate, "ssl_options.keyfile": key,
        "ssl_options.verify": "verify_peer", "ssl_cert_login_from": "common_name", "ssl_handshake_timeout": 120_000,
        "mqtt.ssl_cert_login": "true", "stomp.ssl_cert_login": "true", "max_message_size": 400_000, "leveret.event_exchange": "true",
        "mqtt.prefetch": 1000,
        **{f"auth_mechanisms.{at}": name for at, name in enumerate(["PLAIN", "EXTERNAL", "ANONYMOUS"])},
    }
    with (node := start_with_protocols(launch, settings, tls=True)).server:
        yield node


@pytest.fixture
def user(node, name):
    """A user with all permissions in `/`, and the password `guest`."""
    node.api.put(f"/users/{name[-8:]}", {"password": "guest", "tags": ""})
    node.api.put(f"/permissions/%2F/{name[-8:]}", ALL)
    return name[-8:]


def echo(client):
    client.subscribe(client.id)
    client.publish(client.id, b"echo")
    assert client.receive() == b"echo"


def listed(api, user, **fields):
    def find():
        return [it for it in api.get("/connections").json if it.items() >= {"user": user, **fields}.items()]

    return until(find, f"{user} has a connection with {fields}")[0]


def fetch(api, queue, vhost="%2F"):
    request = {"count": 100, "ackmode": "ack_requeue_false", "encoding": "auto"}
    return api.post(f"/queues/{vhost}/{queue}/get", request).json


def cross(nodes, key):
    """Each protocol receives what each has published."""
    with ExitStack() as stack:
        clients = [stack.enter_context(kind(nodes[at % len(nodes)])) for at, kind in enumerate([Amqp091, *NEW])]
        senders, clients = clients, [*clients, stack.enter_context(Stream(nodes[-1]))]
        for client in clients:
            client.subscribe(key)
        for sender in senders:
            for body in sender.listed.encode(), bytes(range(256)) * 1200:
                sender.publish(key, body)
                assert [it.listed for it in clients if it.receive() != body] == []


def test_messages_cross_between_all_protocols(node, name):
    cross([node], f"{name}.a")


def test_acknowledged_messages_survive_the_loss_of_their_node(pytestconfig, tmp_path):
    cluster = Three(pytestconfig.getoption("--binary"), tmp_path)
    with ExitStack() as stack:
        stack.callback(cluster.close)
        for member in cluster.nodes:
            enable(member)
            member.settings |= {"leveret.worker_threads": 8, "cluster_partition_handling": "ignore"}
        cluster.start()
        nodes = [cluster.managed(at) for at in range(3)]
        cross(nodes, "all.a")
        # The kill ends these connections. Proton would wait for an answer to its close.
        senders = [kind(nodes[0]) for kind in NEW]
        queue = senders[0].bound_queue("kept")
        for sender in senders:
            listed(nodes[1].api, "guest", protocol=sender.listed, node="node1@127.0.0.1")
            sender.publish("kept", sender.listed.encode())
        Stream(nodes[0]).publish("streamed", b"kept")
        cluster.nodes[0].kill()
        reader = stack.enter_context(Stream(nodes[1]))
        reader.wire.subscribe("stream-streamed")
        assert reader.receive() == b"kept"
        wire = stack.enter_context(Stomp(nodes[1])).wire.call("SUBSCRIBE", id="s", destination=f"/amq/queue/{queue}")
        assert [wire.receive().body.decode() for _ in NEW] == [it.listed for it in NEW]


@each
def test_tls_with_a_password_or_a_certificate(node, client, authority, user):
    with client(node, authority=authority) as secured:
        echo(secured)
    with client(node, None, authority=authority, identity=authority.sign(f"/CN={user}")) as secured:
        echo(secured)
        listed(node.api, user, ssl=True)
    with pytest.raises(REFUSED):
        client(node, None, authority=authority, identity=authority.sign("/CN=stranger"))


@each
def test_anonymous_client_has_the_permissions_of_guest(node, client):
    with client(node, None) as anonymous:
        echo(anonymous)
        listed(node.api, "guest", protocol=client.listed)
    with pytest.raises(REFUSED):
        client(node, "guest", "wrong")


@pytest.fixture(scope="module")
def with_backends(launch, tmp_path_factory):
    def answer(request):
        asked = request.parameters
        allows = asked["username"] == "web" and asked.get("password", PASSWORD) == PASSWORD and asked.get("routing_key") != "secret"
        return 200, "allow" if allows else "deny"

    folder = tmp_path_factory.mktemp("backends")
    (folder / "k.json").write_text(json.dumps({"kty": "oct", "k": encoded(KEY)}))
    directory = Directory(folder)
    with directory.running(), web_service(answer) as url:
        settings = {
            **{f"auth_backends.{at}": name for at, name in enumerate(["internal", "oauth2", "cache", "ldap"], 1)},
            "auth_oauth2.resource_server_id": "mq", "auth_oauth2.signing_keys.k": folder / "k.json",
            "auth_cache.cached_backend": "http", "auth_http.request_timeout": 60_000, **service_settings(url),
            "auth_ldap.servers.1": "127.0.0.1", "auth_ldap.port": directory.port, "auth_ldap.timeout": 60_000, **PATTERN, **ALLOW_ALL,
            "auth_ldap.queries.topic_access": """{'not', {equals, "${routing_key}", "secret"}}""",
            "anonymous_login_user": "none",
        }
        with (node := start_with_protocols(launch, settings)).server:
            yield node


@each
def test_every_backend_decides_logins_and_topics(with_backends, client):
    for user, secret in ("tom", token("configure:*/*", "read:*/*/*", "write:*/*/open*")), ("web", PASSWORD), ("ann", PASSWORD):
        with client(with_backends, user, secret) as known:
            known.id = f"open{known.id}"
            echo(known)
            if client is not Stream:
                with pytest.raises(REFUSED):
                    known.publish("secret", b"")
        with pytest.raises(REFUSED):
            client(with_backends, user, "wrong")
    with pytest.raises(REFUSED):
        client(with_backends, None)


@each
def test_permissions(node, client, user):
    node.api.put(f"/topic-permissions/%2F/{user}", {"exchange": "amq.topic", "write": r"^own\.", "read": ".*"})
    with client(node, user) as limited:
        limited.publish("own.a", b"")
        if client is not Stream:
            with pytest.raises(REFUSED):
                limited.publish("other.a", b"")
    node.api.put(f"/permissions/%2F/{user}", {**ALL, "write": "^$"})
    with client(node, user) as limited, pytest.raises(REFUSED):
        limited.publish("own.a", b"")
    node.api.put(f"/permissions/%2F/{user}", {**ALL, "read": "^$"})
    with client(node, user) as limited, pytest.raises(REFUSED):
        limited.subscribe("own.a")
    node.api.delete(f"/permissions/%2F/{user}")
    with pytest.raises(REFUSED):
        client(node, user)


@each
def test_limits(node, client, user):
    node.api.put(f"/vhosts/{user}")
    for path, login in (f"/user-limits/{user}", {"user": user}), (f"/vhost-limits/{user}", {"vhost": user}):
        node.api.put(f"{path}/max-connections", {"value": 1})
        with client(node, **login) as first:
            with pytest.raises(REFUSED):
                client(node, **login)
            with pytest.raises(REFUSED):
                first.publish("large", bytes(400_001))


@every
def test_alarm_blocks_publishers_and_not_consumers(node, client, user):
    with client(node, user) as sender, client(node) as receiver, ThreadPoolExecutor() as pool:
        receiver.subscribe(user)
        sender.prepare(user)
        ctl(node.server, "set_vm_memory_high_watermark", "0")
        try:
            listed(node.api, user, state="blocked" if client is Amqp10 else "blocking")
            if client is Amqp10:
                # AMQP 1.0 withdraws the link's credit, and keeps reading.
                sender.connection.wait(lambda: sender.sender.credit == 0)
            sent = pool.submit(sender.publish, user, b"late")
            blocked = listed(node.api, user, state="blocked")
            label = blocked.get("user_provided_name") or blocked.get("client_id", blocked["name"])
            assert label in ctl(node.server, "doctor", "--formatter", "json", code=None)
            node.api.post("/exchanges/%2F/amq.topic/publish", {"routing_key": user, "properties": {}, "payload": "early", "payload_encoding": "string"})
            assert receiver.receive() == b"early"
            assert not sent.done()
        finally:
            ctl(node.server, "set_vm_memory_high_watermark", "0.6")
        sent.result(DEADLINE_S)
        assert receiver.receive() == b"late"
        listed(node.api, user, state="running")


@pytest.mark.parametrize("protocol", ["mqtt", "stomp"])
def test_disk_alarm_stops_a_large_message_that_has_begun(node, protocol, user):
    with Stomp(node) as receiver, ExitStack() as stack:
        receiver.subscribe(user)
        if protocol == "mqtt":
            wire = MqttWire(node.server, user, login=(user, "guest"))
            stack.enter_context(wire.socket)
            data = b"\x32" + sized(text(user) + b"\0\1\0" + LARGE)
        else:
            wire = stack.enter_context(Stomp(node, user)).wire
            data = encode("SEND", LARGE, destination=f"/topic/{user}", receipt="r")
        wire.socket.sendall(data[:-1000])
        until(lambda: listed(node.api, user).get("recv_oct", 0) >= len(data) - 1000, "the start is read")
        ctl(node.server, "set_disk_free_limit", "1000000GB")
        try:
            until(lambda: listed(node.api, user)["state"] in ("blocking", "blocked"), "the connection knows of the alarm")
            wire.socket.sendall(data[-1000:])
            listed(node.api, user, state="blocked")
        finally:
            ctl(node.server, "set_disk_free_limit", "50MB")
        assert wire.expect(PUBACK) if protocol == "mqtt" else wire.receipt()
        assert receiver.receive() == LARGE


def queue_of(api, user):
    def find():
        return [it["queue"]["name"] for it in api.get("/consumers").json if it["channel_details"]["user"] == user]

    return until(find, f"{user} has a consumer")[0]


def fill_until_the_queue_grows(node, user):
    """Publishes to a user that does not read, until the broker leaves messages in its queue. Returns their number."""
    queue = queue_of(node.api, user)
    with Stomp(node) as sender:
        for count in range(1, 200):
            sender.publish(user, bytes([count]) + LARGE)
            if count % 8 == 0 and ready(node, queue) >= 4:
                return count
    raise AssertionError("the broker has buffered 60 MB for a client that does not read")


def ready(node, queue):
    """The messages that the broker has not sent. A stream also keeps the others."""
    held = next(int(it["messages_ready"]) for it in rows(node.server, "list_queues", "name", "messages_ready") if it["name"] == queue)
    return held - sum(reader["consumed"] for reader in node.api.get("/stream/consumers").json if reader["queue"]["name"] == queue)


@every
def test_slow_reader_leaves_messages_in_its_queue_and_gets_them_in_order(node, client, user):
    with client(node, user) as slow:
        slow.subscribe(user)
        count = fill_until_the_queue_grows(node, user)
        with client(node) as other:
            echo(other)
        assert [number for number in range(1, count + 1) if slow.receive() != bytes([number]) + LARGE] == []


@every
def test_deleted_user_is_disconnected_although_it_does_not_read(node, client, user):
    with client(node, user) as slow:
        slow.subscribe(user)
        count = fill_until_the_queue_grows(node, user)
        node.api.delete(f"/users/{user}")
        node.api.eventually("/connections", lambda all: user not in [it["user"] for it in all])
        with pytest.raises(REFUSED):
            [slow.receive() for _ in range(count + 1)]
    with pytest.raises(REFUSED):
        client(node, user)


@pytest.fixture(scope="module")
def with_service(launch):
    """A node, and the set of users and routes that its web service refuses."""
    refused = set()
    with web_service(lambda request: (200, "deny" if (request.parameters["username"], request.route) in refused else "allow")) as url:
        settings = {"auth_backends.1": "internal", "auth_backends.2": "http", "auth_http.request_timeout": 60_000, **service_settings(url)}
        with (node := start_with_protocols(launch, settings)).server:
            yield node, refused


@every
@pytest.mark.parametrize("lost", ["/vhost", "/resource"])
def test_backend_revokes_a_consumer(with_service, client, lost, name):
    node, refused = with_service
    with client(node, name, PASSWORD) as revoked:
        echo(revoked)
        queue_of(node.api, name)
        refused.add((name, lost))
        ctl(node.server, "clear_auth_backend_cache")
        node.api.eventually("/consumers", lambda all: name not in [it["channel_details"]["user"] for it in all])
        with pytest.raises(REFUSED):
            revoked.receive()


def test_consumer_timeout_ends_the_consumers_of_all_protocols(launch):
    with (node := start_with_protocols(launch, {"consumer_timeout": 1000})).server, ExitStack() as stack:
        idle = [stack.enter_context(client(node)) for client in [Amqp091, *NEW]]
        for client in idle:
            client.subscribe("unacked")
        stack.enter_context(Stomp(node)).publish("unacked", b"")
        until(lambda: node.server.log().count("timed out. Timeout value used: 1000 ms") >= len(idle), "each delivery has timed out")
        node.api.eventually("/consumers", lambda all: all == [])


@every
def test_drain_disconnects_and_revive_listens_again(node, client, name):
    with client(node) as idle:
        idle.subscribe(name)
        ctl(node.server, "drain")
        try:
            with pytest.raises(REFUSED):
                idle.receive()
            assert not listens(idle.port)
            node.api.eventually("/overview", lambda it: idle.port not in [listener["port"] for listener in it["listeners"]])
        finally:
            ctl(node.server, "revive")
            node.server.wait_serving()
    with client(node) as again:
        echo(again)


def test_backup_has_the_messages_of_all_protocols(node, launch, name, tmp_path):
    node.api.put(f"/vhosts/{name}")
    with Amqp091(node, vhost=name) as owner:
        queue = owner.bound_queue("saved")
    for client in [*NEW, Stream]:
        with client(node, vhost=name) as sender:
            sender.publish("saved", client.listed.encode())
    with (restored := start_with_protocols(launch)).server:
        for server, words in (node.server, ["backup", "--vhost", name]), (restored.server, ["restore"]):
            subprocess.run([server.binary, *words, "--data-dir", server.data_dir, tmp_path / "backup"], check=True)
        restored.api.put(f"/permissions/{name}/guest", ALL)
        assert [it["payload"] for it in fetch(restored.api, queue, name)] == [it.listed for it in NEW]
        with Stream(restored, vhost=name) as reader:
            reader.wire.subscribe("stream-saved")
            assert reader.receive() == b"stream"


@each
def test_tracing(node, client, name):
    node.api.put(f"/vhosts/{name}", {"tracing": True})
    with Stomp(node, vhost=name) as observer, client(node, vhost=name) as traced:
        observer.wire.call("SUBSCRIBE", id="s", destination="/exchange/amq.rabbitmq.trace/#")
        echo(traced)
        records = [observer.wire.receive() for _ in range(2)]
        assert [(it.headers["destination"].split("/")[3][:7], it.body) for it in records] == [("publish", b"echo"), ("deliver", b"echo")]


@each
def test_listings_events_and_metrics_name_the_protocol(node, client, user):
    def received():
        text = node.metrics.send("GET", "/metrics").body.decode()
        return sum(map(int, re.findall(rf'^rabbitmq_global_messages_received_total{{protocol="{client.label}"}} (\d+)', text, re.M)))

    before = received()
    with Stomp(node) as observer:
        observer.wire.call("SUBSCRIBE", id="s", destination="/exchange/amq.rabbitmq.event/connection.created")
        with client(node, user) as shown:
            echo(shown)
            event = next(it.headers for it in iter(observer.wire.receive, None) if it.headers["user"] == user)
            version = "{" + client.listed.split()[-1].replace("-", ",").replace(".", ",") + "}"
            assert ("stream" if client is Stream else version) in event["protocol"]
            assert f"{user}\t{event['protocol']}" in ctl(node.server, "list_connections", "user", "protocol")
            connection = listed(node.api, user, protocol=client.listed)
            for family in "amqp10", "mqtt", "stomp":
                assert (user in ctl(node.server, f"list_{family}_connections", "user")) == client.label.startswith(family)
            if isinstance(shown, Mqtt):
                assert connection["client_id"] == shown.id
                assert {"client_id": shown.id} in rows(node.server, "list_connections", "client_id")
            node.api.eventually("/consumers", lambda all: user in [it["channel_details"]["user"] for it in all])
            assert node.api.get(f"/connections/{q(connection['name'])}/sessions").status == (200 if client is Amqp10 else 400)
            assert node.api.get(f"/health/checks/protocol-listener/{client.listener}").status == 200
            until(lambda: received() == before + 1, "the message is counted")
            node.api.delete(f"/connections/{q(connection['name'])}")
            with pytest.raises(REFUSED):
                shown.receive()


def test_page_names_the_protocols(node, chromium, user):
    with opened(chromium, node.api.port) as page, ExitStack() as stack:
        page.log_in()
        clients = [stack.enter_context(client(node, user)) for client in [*NEW, Stream]]
        page.menu("Connections")
        for client in clients:
            expect(page.row(user).get_by_role("cell", name=client.listed, exact=True)).to_be_visible()
        expect(page.row(clients[1].id)).to_be_visible()
        for connection in node.api.get("/connections").json:
            if connection["user"] == user:
                page.open(f"connections/{q(connection['name'])}")
                expect(page.tab.get_by_role("definition").filter(has_text=connection["protocol"]).first).to_be_visible()
                expect(page.tab.locator("#outdated")).to_be_hidden()
        page.open(f"search?q={q(clients[1].id)}")
        expect(page.tab.get_by_role("table", name="Connections").get_by_role("link", name=clients[1].id)).to_be_visible()
