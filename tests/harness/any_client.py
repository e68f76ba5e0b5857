"""Clients of all protocols behind one interface. They publish to `amq.topic` with an acknowledgement."""

import contextlib
import ssl
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Self

import paho.mqtt.client as paho
import pika
import proton
import proton.utils
import websocket
from paho.mqtt.enums import CallbackAPIVersion

from .authority import Authority
from .management import DEADLINE_S, q
from .stomp_wire import StompWire
from .stream_wire import Code, StreamWire, data_section

# What the clients raise when the broker refuses them or ends their connection.
REFUSED = (ConnectionError, ssl.SSLError, pika.exceptions.AMQPError, proton.ConnectionException, proton.LinkException,
           proton.utils.SendException, websocket.WebSocketConnectionClosedException)


class Client(ABC):
    """`node` has `server` and `api`. Without a user the client is anonymous, or logs in with the certificate `identity`."""

    # The key in the server's ports, the name in listings, and the label in metrics.
    listener = listed = label = ""

    def __init__(self, node: Any, user: str | None = "guest", secret: str = "guest", vhost: str = "/",
                 authority: Authority | None = None, identity: Any = None) -> None:
        self.api, self.user, self.secret, self.vhost = node.api, user, secret, vhost
        self.authority, self.identity, self.id = authority, identity, uuid.uuid4().hex
        self.tls = authority.trust(identity) if authority else None
        self.port = node.server.ports[self.listener + ("/ssl" if authority else "")]
        self.connect()

    @abstractmethod
    def connect(self) -> None: ...

    def prepare(self, key: str) -> Self:
        """Does what has to precede a publish with `key`, and what an alarm would refuse."""
        return self

    @abstractmethod
    def publish(self, key: str, body: bytes) -> None:
        """Returns when the broker has acknowledged the persistent message."""

    @abstractmethod
    def subscribe(self, key: str) -> None: ...

    @abstractmethod
    def receive(self) -> bytes:
        """Waits for a message, and acknowledges it."""

    @abstractmethod
    def close(self) -> None: ...

    def bound_queue(self, key: str) -> str:
        """Declares a durable queue for `key`, as the administrator."""
        assert self.api.put(f"/queues/{q(self.vhost)}/{self.id}", {"durable": True}).status == 201
        assert self.api.post(f"/bindings/{q(self.vhost)}/e/amq.topic/q/{self.id}", {"routing_key": key}).status == 201
        return self.id

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(*REFUSED):
            self.close()


class Amqp091(Client):
    listener, listed, label = "amqp", "AMQP 0-9-1", "amqp091"

    def connect(self) -> None:
        login = pika.PlainCredentials(self.user, self.secret)
        self.connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", self.port, self.vhost, login, heartbeat=0, stack_timeout=DEADLINE_S))
        self.channel = self.connection.channel()
        self.channel.confirm_delivery()

    def publish(self, key: str, body: bytes) -> None:
        self.channel.basic_publish("amq.topic", key, body, pika.BasicProperties(delivery_mode=2))

    def subscribe(self, key: str) -> None:
        self.deliveries: list[Any] = []
        self.channel.basic_consume(self.bound_queue(key), lambda *delivery: self.deliveries.append(delivery))

    def receive(self) -> bytes:
        deadline = time.monotonic() + DEADLINE_S
        while not self.deliveries:
            assert time.monotonic() < deadline, "no message arrives"
            try:
                self.connection.process_data_events(1)
            except pika.exceptions.ChannelClosedByBroker as error:
                raise ConnectionError("the channel is closed") from error
        _, method, _, body = self.deliveries.pop(0)
        self.channel.basic_ack(method.delivery_tag)
        return bytes(body)

    def close(self) -> None:
        self.connection.close()


class Amqp10(Client):
    listener, listed, label = "amqp", "AMQP 1-0", "amqp10"

    def connect(self) -> None:
        options: dict[str, Any] = {"allowed_mechs": "EXTERNAL" if self.identity else "ANONYMOUS"}
        if self.user:
            options = {"allowed_mechs": "PLAIN", "user": self.user, "password": self.secret}
        if self.authority:
            options["ssl_domain"] = domain = proton.SSLDomain(proton.SSLDomain.MODE_CLIENT)
            domain.set_trusted_ca_db(str(self.authority.pem))
            domain.set_peer_authentication(proton.SSLDomain.VERIFY_PEER)
            if self.identity:
                domain.set_credentials(str(self.identity[0]), str(self.identity[1]), None)
        if self.vhost != "/":
            # Proton would also send this as the server's name in TLS, where it is invalid.
            options |= {"virtual_host": f"vhost:{self.vhost}", "sni": "localhost"}
        self.connection = proton.utils.BlockingConnection(f"{'amqps' if self.tls else 'amqp'}://127.0.0.1:{self.port}", DEADLINE_S, **options)
        # A refused connection is first opened, so only a link shows that it is usable.
        self.sender = self.connection.create_sender(None)

    def publish(self, key: str, body: bytes) -> None:
        message = proton.Message(body, address=f"/exchanges/amq.topic/{key}", durable=True, inferred=True)
        self.sender.send(message, error_states=[proton.Delivery.REJECTED])

    def subscribe(self, key: str) -> None:
        self.receiver = self.connection.create_receiver(f"/queues/{self.bound_queue(key)}", credit=1000)

    def receive(self) -> bytes:
        receiver: Any = self.receiver
        self.connection.wait(lambda: receiver.fetcher.has_message or receiver.link.session.state & proton.Endpoint.REMOTE_CLOSED)
        if not receiver.fetcher.has_message:
            raise ConnectionError("the session has ended")
        message = receiver.receive()
        self.receiver.accept()
        return bytes(message.body)

    def close(self) -> None:
        self.connection.close()


class Mqtt(Client):
    listener, listed, label = "mqtt", "MQTT 3-1-1", "mqtt311"

    def connect(self) -> None:
        version = paho.MQTTv5 if self.label == "mqtt50" else paho.MQTTv311
        self.client = client = paho.Client(CallbackAPIVersion.VERSION2, self.id, protocol=version, reconnect_on_failure=False,
                                           transport="websockets" if self.listener == "web_mqtt" else "tcp")
        self.codes: list[Any] = []
        self.bodies: list[bytes] = []
        client.on_connect = client.on_publish = lambda *event: self.codes.append(event[3])
        client.on_subscribe = lambda *event: self.codes.extend(event[3])
        client.on_message = lambda *event: self.bodies.append(event[2].payload)
        client.ws_set_options("/ws")
        if self.user:
            client.username_pw_set(self.user if self.vhost == "/" else f"{self.vhost}:{self.user}", self.secret)
        if self.tls:
            client.tls_set_context(self.tls)
        client.connect_timeout = DEADLINE_S
        client.connect("127.0.0.1", self.port, keepalive=600)
        self.expect_success()

    def run_until(self, holds: Callable[[], object]) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not holds():
            assert time.monotonic() < deadline, "the broker does not answer"
            if self.client.loop() != paho.MQTT_ERR_SUCCESS or self.client.socket() is None:
                raise ConnectionError(f"the connection has ended: {self.codes}")

    def expect_success(self) -> None:
        self.run_until(lambda: self.codes)
        if (code := self.codes.pop()).is_failure:
            raise ConnectionError(str(code))

    def publish(self, key: str, body: bytes) -> None:
        self.client.publish(key.replace(".", "/"), body, qos=1)
        self.expect_success()

    def subscribe(self, key: str) -> None:
        self.client.subscribe(key.replace(".", "/"), qos=1)
        self.expect_success()

    def receive(self) -> bytes:
        self.run_until(lambda: self.bodies)
        return self.bodies.pop(0)

    def close(self) -> None:
        self.client.disconnect()


class WebMqtt(Mqtt):
    listener, listed, label = "web_mqtt", "Web MQTT 5-0", "mqtt50"


class Stomp(Client):
    listener, listed, label = "stomp", "STOMP 1.2", "stomp"

    def connect(self) -> None:
        self.wire = StompWire(self.port, self.listener == "web_stomp", self.tls)
        self.wire.connect(login=self.user, passcode=self.user and self.secret, host=self.vhost)

    def publish(self, key: str, body: bytes) -> None:
        self.wire.call("SEND", body, destination=f"/topic/{key}", persistent="true")

    def subscribe(self, key: str) -> None:
        self.wire.call("SUBSCRIBE", id=key, destination=f"/topic/{key}", ack="client")

    def receive(self) -> bytes:
        frame = self.wire.receive()
        self.wire.send("ACK", id=frame.headers["ack"])
        return frame.body

    def close(self) -> None:
        self.wire.socket.close()


class WebStomp(Stomp):
    listener, listed = "web_stomp", "Web STOMP 1.2"


class Stream(Client):
    """The protocol has no exchanges. A key stands for a stream that is bound with it, so only this kind of client gets its publishes."""

    listener = listed = label = "stream"

    def connect(self) -> None:
        mechanism = "PLAIN" if self.user else "EXTERNAL" if self.identity else "ANONYMOUS"
        self.wire = StreamWire(self.port, self.tls).connect(self.user or "", self.secret, self.vhost, mechanism)
        self.publishers: dict[str, int] = {}
        self.unread: list[tuple[int, bytes]] = []

    def bound_stream(self, key: str) -> str:
        """Declares the stream for `key`, as the administrator."""
        self.api.put(f"/queues/{q(self.vhost)}/stream-{key}", {"durable": True, "arguments": {"x-queue-type": "stream"}})
        assert self.api.post(f"/bindings/{q(self.vhost)}/e/amq.topic/q/stream-{key}", {"routing_key": key}).status == 201
        return f"stream-{key}"

    def prepare(self, key: str) -> Self:
        if key not in self.publishers:
            # The HTTP API would need a connection, which a limit may refuse.
            if self.wire.metadata(stream := f"stream-{key}")[stream][0] == Code.NO_STREAM:
                self.wire.create(stream)
            self.wire.declare_publisher(stream, publisher=len(self.publishers))
            self.publishers[key] = len(self.publishers)
        return self

    def publish(self, key: str, body: bytes) -> None:
        self.wire.publish(data_section(body), publisher=self.prepare(key).publishers[key])

    def subscribe(self, key: str) -> None:
        self.wire.subscribe(self.bound_stream(key), "next", credit=1000)

    def receive(self) -> bytes:
        self.unread = self.unread or self.wire.receive(1)
        message: Any = proton.Message()
        message.decode(self.unread.pop(0)[1])
        return bytes(message.body)

    def close(self) -> None:
        self.wire.socket.close()
