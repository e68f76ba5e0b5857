"""One table: each way into the broker against each way of taking access away. The change is made on another node than the clients'."""

import socket
import subprocess
import threading
from contextlib import closing, suppress

import pika
import pytest
import websocket
from harness import any_client
from harness.access import Site, Tenant
from harness.federation import until
from harness.management import DEADLINE_S, Three
from harness.protocols import enable
from harness.servers import free_port

pytestmark = pytest.mark.leveret_only
SECRET = "secret"
EVERYTHING = dict.fromkeys(("configure", "write", "read"), ".*")
TOPICS = {"exchange": "amq.topic", "write": ".*", "read": ".*"}
# A link that has failed stays so.
NO_RETRY = {"reconnect-delay": 3600}


@pytest.fixture(scope="module")
def three(pytestconfig, tmp_path_factory):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("three"))) as cluster:
        for member in cluster.nodes:
            enable(member)["web_amqp"] = port = free_port()
            member.settings |= {"web_amqp.tcp.port": port, "handshake_timeout": 120_000, "cluster_partition_handling": "ignore"}
        cluster.start()
        yield cluster


class Amqp091(any_client.Amqp091):
    """Binds a queue of its own."""

    def bound_queue(self, key):
        self.channel.queue_declare(self.id, durable=True)
        self.channel.queue_bind(self.id, "amq.topic", key)
        return self.id


class WebAmqp(Amqp091):
    """Pika behind a relay to the WebSocket."""

    listener = "web_amqp"

    def connect(self):
        web = websocket.create_connection(f"ws://127.0.0.1:{self.port}/ws", subprotocols=["amqp"], suppress_origin=True)
        listener = socket.create_server(("127.0.0.1", 0))
        self.port = listener.getsockname()[1]

        def copy(receive, send):
            with suppress(OSError, websocket.WebSocketException):
                while data := receive():
                    send(data)

        def relay():
            with listener, listener.accept()[0] as local, closing(web):
                threading.Thread(target=copy, args=(lambda: local.recv(1 << 16), web.send_binary), daemon=True).start()
                copy(web.recv, local.sendall)

        threading.Thread(target=relay, daemon=True).start()
        super().connect()


def succeeds(action, *arguments):
    try:
        action(*arguments)
    except any_client.REFUSED:
        return False
    return True


class Protocol:
    """A subscriber and a publisher that stay connected."""

    def __init__(self, t, kind):
        self.connect = lambda: t.enter_context(kind(t.site.entry, t.site.user, SECRET, t.vhost))
        self.reader, self.writer = self.connect(), self.connect()
        self.reader.subscribe("news")
        self.writer.publish("out", b"m")

    def await_end(self):
        assert not succeeds(self.reader.receive)

    def await_message(self):
        assert self.reader.receive() == b"m"

    def writes(self):
        return succeeds(self.writer.publish, "out", b"m")

    def logs_in(self):
        return succeeds(self.connect)


class Http:
    def __init__(self, t):
        self.vhost, self.api = t.vhost, t.site.entry.api.user(t.site.user)
        t.queue("http", "news")

    def get(self):
        return self.api.post(f"/queues/{self.vhost}/http/get", {"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"})

    def await_end(self):
        assert self.get().status in (400, 401, 404)

    def await_message(self):
        assert until(lambda: self.get().json, "the message arrives")[0]["payload"] == "m"

    def writes(self):
        message = {"routing_key": "out", "payload": "m", "payload_encoding": "string", "properties": {}}
        return self.api.post(f"/exchanges/{self.vhost}/amq.topic/publish", message).status == 200

    def logs_in(self):
        return self.api.get("/whoami").status == 200


class Cli:
    """`leveret consume` stays connected. `leveret publish` and `leveret ctl --uri` log in for each command."""

    def __init__(self, t):
        server, login = t.site.entry.server, f"{t.site.user}:{SECRET}@127.0.0.1"
        self.binary, self.url, self.uri = server.binary, f"amqp://{login}:{server.port}/{t.vhost}", f"http://{login}:{t.site.entry.api.port}"
        t.queue("cli", "news")
        self.reader = t.enter_context(subprocess.Popen([self.binary, "consume", "cli", "-n", "1", "--url", self.url], stdout=subprocess.PIPE))
        t.callback(self.reader.kill)
        until(lambda: t.admin.queue_declare("cli", passive=True).method.consumer_count, "the command consumes")

    def run(self, *words):
        return subprocess.run([self.binary, *words], capture_output=True, timeout=DEADLINE_S, check=False).returncode == 0

    def await_end(self):
        assert self.reader.wait(DEADLINE_S) != 0

    def await_message(self):
        assert self.reader.communicate(timeout=DEADLINE_S)[0].strip() == b"m"

    def writes(self):
        return self.run("publish", "--exchange", "amq.topic", "out", "m", "--url", self.url)

    def logs_in(self):
        return self.run("ctl", "--uri", self.uri, "list_vhosts")


class Link:
    """Runs as the user. It belongs to the virtual host `/`, where its messages arrive in the queue with its name."""

    def __init__(self, t, kind):
        self.t, self.name, self.uri = t, f"{kind}-{t.vhost}", f"amqp://{t.site.user}@/{t.vhost}"
        self.put(f"/queues/%2F/{self.name}", {"durable": True})

    def put(self, path, body):
        assert self.t.api.put(path, body).status == 201
        self.t.callback(self.t.api.delete, path)

    def take(self):
        return self.t.api.post(f"/queues/%2F/{self.name}/get", {"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto"}).json

    def await_end(self):
        until(lambda: not self.is_running(self.name), "the link fails")

    def await_message(self):
        assert until(self.take, "the link passes the message on")[0]["payload"] == "m"


class Shovel(Link):
    def __init__(self, t):
        super().__init__(t, "shovel")
        t.queue("shovel", "news")
        t.queue("shovelled", "shovelled")
        self.writer = f"{self.name}-out"
        self.put(f"/queues/%2F/{self.writer}", {"durable": True})
        reading = {"src-uri": self.uri, "src-queue": "shovel", "dest-uri": "amqp://", "dest-queue": self.name}
        writing = {"src-uri": "amqp://", "src-queue": self.writer, "dest-uri": self.uri, "dest-exchange": "amq.topic", "dest-exchange-key": "shovelled"}
        for name, value in (self.name, reading), (self.writer, writing):
            self.put(f"/parameters/shovel/%2F/{name}", {"value": value | NO_RETRY})
        until(lambda: self.is_running(self.name) and self.is_running(self.writer), "the shovels run")

    def is_running(self, name):
        return any(shovel["name"] == name and shovel["state"] == "running" for shovel in self.t.api.get("/shovels").json)

    def writes(self):
        def has_arrived():
            return isinstance(taken := self.t.api.post(f"/queues/{self.t.vhost}/shovelled/get", request).json, list) and bool(taken)

        request = {"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"}
        self.t.api.post("/exchanges/%2F/amq.default/publish", {"routing_key": self.writer, "payload": "m", "payload_encoding": "string", "properties": {}})
        until(lambda: has_arrived() or not self.is_running(self.writer), "the shovel publishes or fails")
        return has_arrived()


class Federation(Link):
    def __init__(self, t):
        super().__init__(t, "federation")
        self.put(f"/exchanges/%2F/{self.name}", {"type": "topic", "durable": True})
        t.api.post(f"/bindings/%2F/e/{self.name}/q/{self.name}", {"routing_key": "news"})
        self.put(f"/parameters/federation-upstream/%2F/{self.name}", {"value": {"uri": self.uri, "exchange": "amq.topic", **NO_RETRY}})
        self.put(f"/policies/%2F/{self.name}", {"pattern": f"^{self.name}$", "apply-to": "exchanges", "definition": {"federation-upstream": self.name}})
        until(lambda: self.is_running(self.name), "the link runs")
        t.api.eventually(f"/exchanges/{t.vhost}/amq.topic/bindings/source", lambda bindings: any(it["destination_type"] == "exchange" for it in bindings))

    def is_running(self, name):
        return any(link["upstream"] == name and link["status"] == "running" for link in self.t.api.get("/federation-links").json)


CLIENTS = {
    "AMQP 0-9-1": Amqp091, "AMQP 1.0": any_client.Amqp10, "MQTT": any_client.Mqtt, "STOMP": any_client.Stomp, "stream": any_client.Stream,
    "Web AMQP": WebAmqp, "Web MQTT": any_client.WebMqtt, "Web STOMP": any_client.WebStomp,
}
OTHERS = {"HTTP": Http, "CLI": Cli, "shovel": Shovel, "federation": Federation}
ALL, NONE = {*CLIENTS, *OTHERS}, set()
# The others read a queue that the administrator has bound.
SUBSCRIBERS = {"AMQP 0-9-1", "MQTT", "STOMP", "Web AMQP", "Web MQTT", "Web STOMP", "federation"}
# These log in for each request.
REQUESTS = {"HTTP", "CLI"}

# The change, and the ways that can no longer read, write and log in. `%` stands for the virtual host and `@` for the user.
WITHDRAWALS = {
    "set the same permissions": (("put", "/permissions/%/@", EVERYTHING), NONE, NONE, NONE),
    "narrow read": (("put", "/permissions/%/@", EVERYTHING | {"read": "^other$"}), ALL, NONE, NONE),
    "narrow read to queues": (("put", "/permissions/%/@", EVERYTHING | {"read": r"^(?!amq\.topic)"}), SUBSCRIBERS, NONE, NONE),
    "narrow write": (("put", "/permissions/%/@", EVERYTHING | {"write": "^other$"}), NONE, ALL, NONE),
    "clear permissions": (("delete", "/permissions/%/@"), ALL, ALL, ALL - REQUESTS),
    "narrow topic read": (("put", "/topic-permissions/%/@", TOPICS | {"read": "^other$"}), SUBSCRIBERS, NONE, NONE),
    "narrow topic write": (("put", "/topic-permissions/%/@", TOPICS | {"write": "^other$"}), NONE, ALL - {"stream"}, NONE),
    "lose the source of an own route": (("put", "/permissions/%/@", EVERYTHING | {"read": "^(?!payroll)"}), ALL, NONE, NONE),
    "lose the destination of an own route": (("put", "/permissions/%/@", EVERYTHING | {"write": "^(?!payments)"}), NONE, ALL - {"stream"}, NONE),
    "remove the tags": (("put", "/users/@", {"password": SECRET, "tags": ""}), {"HTTP"}, {"HTTP"}, REQUESTS),
    "change the password": (("put", "/users/@", {"password": "other", "tags": "administrator"}), {"HTTP"}, REQUESTS, ALL),
    "clear the password": (("put", "/users/@", {"password_hash": "", "tags": "administrator"}), {"HTTP"}, REQUESTS, ALL),
    "delete the user": (("delete", "/users/@"), ALL, ALL, ALL),
    "delete the virtual host": (("delete", "/vhosts/%"), ALL, ALL, ALL - REQUESTS),
}
IN_THE_GATE = ("narrow read", "narrow topic read", "clear permissions", "remove the tags", "lose the source of an own route", "lose the destination of an own route")


def change(t, method, path, *body):
    assert getattr(t.api, method)(path.replace("%", t.vhost).replace("@", t.site.user), *body).status in (201, 204)


def tenant(three, user, tags):
    t = Tenant(Site(three.managed(0), three.managed(1), user=user))
    change(t, "put", "/users/@", {"password": SECRET, "tags": tags})
    change(t, "put", "/permissions/%/@", EVERYTHING)
    return t


def check_every_way_in(three, withdrawal):
    request, lose_read, lose_write, lose_login = WITHDRAWALS[withdrawal]
    with tenant(three, withdrawal.replace(" ", "-"), "administrator") as t:
        t.queue("out", "out")
        if withdrawal.endswith("an own route"):
            builder = t.channel()
            for exchange in "payroll", "payments":
                builder.exchange_declare(exchange, "fanout")
            builder.exchange_bind("amq.topic", "payroll")
            builder.exchange_bind("payments", "amq.topic", "#")
        ways = {name: Protocol(t, kind) for name, kind in CLIENTS.items()} | {name: kind(t) for name, kind in OTHERS.items()}
        change(t, *request)
        for name in sorted(lose_read):
            ways[name].await_end()
        for probe, losers in ("writes", lose_write), ("logs_in", lose_login):
            results = {name: getattr(way, probe)() for name, way in ways.items() if hasattr(way, probe)}
            assert results == {name: name not in losers for name in results}, probe
        if lose_read != ALL:
            t.admin.basic_publish("amq.topic", "news", b"m")
        for name in sorted(ALL - lose_read):
            ways[name].await_message()


@pytest.mark.parametrize("withdrawal", IN_THE_GATE)
def test_every_way_in(three, withdrawal):
    check_every_way_in(three, withdrawal)


@pytest.mark.parametrize("withdrawal", [name for name in WITHDRAWALS if name not in IN_THE_GATE])
def test_every_way_in_with_the_other_withdrawals(three, withdrawal):
    check_every_way_in(three, withdrawal)


def test_refused_binding_keeps_its_connection_from_the_queue(three):
    with tenant(three, "binder", "") as t:
        channel = t.channel()
        channel.queue_declare("own", exclusive=True)
        channel.exchange_declare("inner", "fanout")
        channel.exchange_bind("inner", "amq.topic", "news")
        channel.queue_bind("own", "inner")
        deliveries = channel.consume("own", inactivity_timeout=0)
        next(deliveries)
        change(t, "put", "/topic-permissions/%/@", TOPICS | {"read": "^other$"})
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="topic 'news'"):
            until(lambda: next(deliveries)[0], "the channel is closed")
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="topic 'news'"):
            channel.connection.channel().basic_get("own")
        t.admin.exchange_unbind("inner", "amq.topic", "news")
        assert channel.connection.channel().basic_get("own") == (None, None, None)


def test_pipelined_requests_do_not_postpone_the_end(three):
    with tenant(three, "pipeliner", "") as t:
        t.queue("q")
        consumer = t.channel()
        consumer.basic_consume("q", print)
        busy = consumer.connection.channel()
        # Each declare waits for a commit, and the next one is already in the socket.
        declares = (pika.spec.Exchange.Declare(exchange=f"x{number}", durable=True, nowait=True) for number in range(100_000))
        frames = b"".join(pika.frame.Method(busy.channel_number, declare).marshal() for declare in declares)
        link = consumer.connection._impl._transport._sock
        link.settimeout(DEADLINE_S)

        def send():
            with suppress(OSError):
                link.sendall(frames)

        t.callback(link.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=send, daemon=True).start()
        t.api.eventually(f"/exchanges/{t.vhost}/x1", bool)
        change(t, "put", "/permissions/%/@", EVERYTHING | {"read": "^other$"})
        until(lambda: not t.admin.queue_declare("q", passive=True).method.consumer_count, "the consumer ends")
        assert t.api.get(f"/exchanges/{t.vhost}/x99999").status == 404


def test_removed_tags_end_impersonation_and_jobs(three):
    with tenant(three, "tagged", "impersonator,management") as t:
        channel = t.channel()
        channel.confirm_delivery()

        def impersonates():
            return succeeds(channel.basic_publish, "", "seen", b"m", pika.BasicProperties(user_id="guest"))

        assert impersonates()
        t.queue("q")
        t.api.post(f"/queues/{t.vhost}/q/messages/import", {"lines": '{"payload": "m"}\n' * 1000})
        job = t.http("POST", "/queues/%/q/messages/jobs", {"action": "move", "rate": 10, "destination": {"queue": "seen"}})
        change(t, "put", "/users/@", {"password": SECRET, "tags": ""})
        until(lambda: not impersonates(), "the user_id is refused")
        assert "has lost the tag" in t.api.eventually(f"/queues/{t.vhost}/q/messages/jobs/{job['id']}", lambda it: it["ended_at"])["error"]


def test_trace_ends_with_the_permission_of_its_user(three):
    with tenant(three, "tracer", "") as t:
        trace = {"format": "json", "pattern": "#", "tracer_connection_username": "tracer", "tracer_connection_password": SECRET}
        assert three.apis[1].put(f"/traces/{t.vhost}/t", trace).status == 201
        assert t.api.get(f"/traces/{t.vhost}").json
        change(t, "put", "/permissions/%/@", EVERYTHING | {"read": r"^amq\.gen"})
        t.api.eventually(f"/traces/{t.vhost}", lambda traces: not traces)
