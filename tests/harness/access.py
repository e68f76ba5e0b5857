"""The table of `docs/reference/permissions.md`, and a user who has exactly the permissions of one of its rows."""

import base64
import fnmatch
import http.client
import json
import socket
import ssl
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, NamedTuple

import pika
import proton
import proton.utils

from .amqp10 import PROPERTIES, VALUE, Paired, encode
from .any_client import REFUSED, Amqp10
from .logins import token
from .management import DEADLINE_S
from .mqtt_wire import CONNACK, MqttWire, text
from .paths import ROOT
from .stomp_wire import StompError, StompWire
from .stream_wire import Code, StreamError, StreamWire

NOT_AUTHORIZED = 0x87
# The names in the table that topic permissions match.
KEYS = ("KEY", "CC")
NAMES = {"QUEUE": "q", "EXCHANGE": "amq.topic", "OTHER": "other", "KEY": "a", "CC": "b", "amq.default": "amq.default"}
# What each user of the web service may do: (permission, name or key, whether it is a key).
SERVICE_GRANTS: dict[str, list[tuple[str, str, bool]]] = {}


class Cell(NamedTuple):
    operation: str
    protocol: str
    needs: tuple[str, ...]


def cells() -> list[Cell]:
    """The cells of the table that are not empty."""
    section = (ROOT / "docs/reference/permissions.md").read_text().split("## What each operation needs")[1].split("\n#")[0]
    head, _, *rows = ([it.strip() for it in line.split("|")[1:-1]] for line in section.splitlines() if line.startswith("|"))
    return [Cell(row[0], protocol, tuple(row[1].split(", "))) for row in rows for protocol, how in zip(head[2:], row[2:], strict=True) if how]


class Denied(Exception):
    """The broker refused a request for lack of a permission."""


def service_answer(request: Any) -> tuple[int, str]:
    """Answers as a web service for the users in `SERVICE_GRANTS`."""
    asked = request.parameters
    if (grants := SERVICE_GRANTS.get(asked["username"])) is None:
        return 200, "deny"
    if request.route in ("/user", "/vhost"):
        return 200, "allow management" if request.route == "/user" else "allow"
    is_key = request.route == "/topic"
    name = asked["routing_key" if is_key else "name"]
    return 200, "allow" if any((it[0], it[2]) == (asked["permission"], is_key) and fnmatch.fnmatch(name, it[1]) for it in grants) else "deny"


class Site(NamedTuple):
    """The administrator works through `home`, and the user through `entry`. `source` is `stored`, `service` or `token`.

    With `authority` the user connects with TLS, and logs in with `identity` where the protocol can.
    """

    home: Any
    entry: Any
    source: str = "stored"
    authority: Any = None
    identity: Any = None
    user: str = "tenant"


class Device(MqttWire):
    """An MQTT 5 client that may log in with a certificate. Its will is retained."""

    def __init__(self, link: socket.socket, login: tuple[str, ...], client_id: str, resumes: bool, will: str) -> None:
        self.socket, self.version, self.inbox = link, 5, []
        flags = (0xC0 if login else 0) | (0 if resumes else 2) | (0x2C if will else 0)
        head = text("MQTT") + bytes([5, flags, 0, 0]) + self.listed(b"\x11" + (3600 * resumes).to_bytes(4))
        last_words = self.listed() + text(will) + text("gone") if will else b""
        self.send(0x10, head + text(client_id) + last_words + b"".join(map(text, login)))
        self.is_resumed, self.code = self.expect(CONNACK)[:2]


class Tenant(ExitStack):
    """A new virtual host with the queue `seen`, which is bound to KEY and CC. Its connections end with the context."""

    def __init__(self, site: Site) -> None:
        super().__init__()
        self.site, self.api, self.vhost = site, site.home.api, uuid.uuid4().hex[:12]
        self.names, self.secret = dict(NAMES), "secret"
        # A client that an operation has connected in advance.
        self.kept: Any = None
        self.tls: ssl.SSLContext | None = site.authority and site.authority.trust(site.identity)
        assert self.api.put(f"/vhosts/{self.vhost}").status == 201
        self.callback(self.api.delete, f"/vhosts/{self.vhost}")
        if site.identity:
            self.api.put("/global-parameters/mqtt_default_vhosts", {"value": {site.user: self.vhost}})
        self.admin = self.pika(site.home.server.port, pika.PlainCredentials("guest", "guest"), None).channel()
        self.admin.confirm_delivery()
        self.queue("seen", "a", "b")

    def queue(self, name: str, *keys: str) -> None:
        self.admin.queue_declare(name, durable=True)
        for key in keys:
            self.admin.queue_bind(name, "amq.topic", key)

    def grant(self, needs: list[str]) -> None:
        """Gives the user these permissions and no other. A name may end with a star."""
        grants = [(permission, self.names[name], name in KEYS) for permission, name in map(str.split, needs)]
        if self.site.source == "service":
            SERVICE_GRANTS[self.site.user] = grants
        elif self.site.source == "token":
            # A scope with a key also grants its exchange.
            keys = [f"{it[0]}:{self.vhost}/amq.topic/{it[1]}" for it in grants if it[2] and (it[0], "amq.topic", False) in grants]
            names = [f"{it[0]}:{self.vhost}/{it[1].replace('/', '%2F')}" for it in grants if not it[2]]
            self.secret = token("tag:management", f"read:{self.vhost}/none", *keys, *names, sub=self.site.user)
        else:
            def pattern(permission: str, is_key: bool) -> str:
                return "^({})$".format("|".join(it[1].replace("*", ".*") for it in grants if (it[0], it[2]) == (permission, is_key)))

            path = f"{self.vhost}/{self.site.user}"
            assert self.api.put(f"/permissions/{path}", {it: pattern(it, False) for it in ("configure", "write", "read")}).status < 300
            topics = {"exchange": "amq.topic", "write": pattern("write", True), "read": pattern("read", True)}
            assert self.api.put(f"/topic-permissions/{path}", topics).status < 300

    def state(self, with_retained: bool) -> dict[str, Any]:
        """The virtual host's objects, the messages and consumers of its queues, and its retained messages."""
        defined = self.api.get(f"/definitions/{self.vhost}").json
        state = {kind: defined[kind] for kind in ("queues", "exchanges", "bindings")}
        state["all queues"] = sorted(it["name"] for it in self.api.get(f"/queues/{self.vhost}?disable_stats=true").json if "observer" not in it["name"])
        for queue in defined["queues"]:
            found = self.admin.queue_declare(queue["name"], passive=True).method
            state[f"queue {found.queue}"] = found.message_count, found.consumer_count
        if with_retained:
            observer = self.guest_device("observer").subscribe("#")
            observer.publish("end", b"end")
            state["retained"] = list(iter(lambda: observer.receive().body, b"end"))
            observer.leave()
        return state

    def guest_device(self, client_id: str, expiry_s: int = 0) -> MqttWire:
        device = MqttWire(self.site.home.server, client_id, expiry_s, login=(f"{self.vhost}:guest", "guest"))
        self.callback(device.socket.close)
        return device

    def port(self, listener: str) -> int:
        return int(self.site.entry.server.ports[listener + ("/ssl" if self.tls else "")])

    def pika(self, port: int, login: Any, tls: ssl.SSLContext | None) -> Any:
        options = tls and pika.SSLOptions(tls, "127.0.0.1")
        connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, self.vhost, login, heartbeat=0, ssl_options=options, stack_timeout=DEADLINE_S))
        self.callback(close, connection)
        return connection

    def channel(self) -> Any:
        """An AMQP 0-9-1 channel of the user."""
        login = pika.credentials.ExternalCredentials() if self.site.identity else pika.PlainCredentials(self.site.user, self.secret)
        return self.pika(self.port("amqp"), login, self.tls).channel()

    def amqp10(self) -> Any:
        site = self.site
        return self.enter_context(Amqp10(site.entry, None if site.identity else site.user, self.secret, self.vhost, site.authority, site.identity)).connection

    def manage(self, method: str, path: str, body: object = None, connection: Any = None) -> None:
        """Sends a request to the management node of AMQP 1.0, by default on a new connection."""
        connection, name = connection or self.amqp10(), uuid.uuid4().hex
        responses = connection.create_receiver("/management", credit=1, name=name, options=Paired())
        link = connection.create_sender("/management", name=name, options=Paired()).link
        delivery = link.delivery("1")
        link.stream(encode(PROPERTIES, ["id", None, path, method, "$me"]) + encode(VALUE, body))
        link.advance()
        delivery.settle()
        connection.wait(lambda: responses.fetcher.has_message or link.session.remote_condition)
        if condition := link.session.remote_condition:
            raise proton.LinkException(condition.name)
        assert int(responses.receive().subject) < 300

    def mqtt(self, resumes: bool = False, will: str = "") -> MqttWire:
        link = socket.create_connection(("127.0.0.1", self.port("mqtt")), DEADLINE_S)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        link = self.enter_context(self.tls.wrap_socket(link, server_hostname="127.0.0.1") if self.tls else link)
        device = Device(link, () if self.site.identity else (f"{self.vhost}:{self.site.user}", self.secret), "id", resumes, will)
        expect_success(device.code)
        return device

    def stomp(self) -> StompWire:
        login = {} if self.site.identity else {"login": self.site.user, "passcode": self.secret}
        return self.enter_context(StompWire(self.port("stomp"), tls=self.tls)).connect(host=self.vhost, **login)

    def stream(self) -> StreamWire:
        mechanism = "EXTERNAL" if self.site.identity else "PLAIN"
        return self.enter_context(StreamWire(self.port("stream"), self.tls)).connect(self.site.user, self.secret, self.vhost, mechanism)

    def http(self, method: str, path: str, body: object = None) -> Any:
        """`%` in the path stands for the virtual host."""
        link = http.client.HTTPConnection("127.0.0.1", self.site.entry.api.port, timeout=DEADLINE_S)
        if self.tls:
            link = http.client.HTTPSConnection("127.0.0.1", self.port("http"), timeout=DEADLINE_S, context=self.tls)
        self.callback(link.close)
        basic = "Basic " + base64.b64encode(f"{self.site.user}:{self.secret}".encode()).decode()
        headers = {"Authorization": f"Bearer {self.secret}" if self.site.source == "token" else basic, "Content-Type": "application/json"}
        link.request(method, "/api" + path.replace("%", self.vhost), body if body is None else json.dumps(body), headers)
        response = link.getresponse()
        data = response.read()
        if response.status in (400, 401, 403) and (b"refused for user" in data or b"Access refused." in data):
            raise Denied(data)
        assert response.status < 300, data
        return data and json.loads(data)


def close(connection: Any) -> None:
    with suppress(*REFUSED):
        connection.close()


def expect_success(mqtt_code: int) -> None:
    if mqtt_code == NOT_AUTHORIZED:
        raise Denied("Not authorized")
    assert mqtt_code < 0x80


@contextmanager
def refusals_as_denied() -> Iterator[None]:
    """Turns each client's exception for a missing permission into `Denied`. Other errors pass."""
    try:
        yield
    except StreamError as error:
        if error.code == Code.ACCESS_REFUSED:
            raise Denied(error) from error
        raise
    except (pika.exceptions.ChannelClosedByBroker, StompError, proton.LinkException) as error:
        if "refused for user" in str(error) or "unauthorized-access" in str(error):
            raise Denied(error) from error
        raise
