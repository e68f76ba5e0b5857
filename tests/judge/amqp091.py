"""An AMQP 0-9-1 client whose every step ends with a barrier, and returns all that the broker has sent."""

import re
from typing import Any

from wire import Channel, Disconnected, Message, Method, Refused, Wire, replies

from judge import differences
from judge.brokers import Side

Event = dict[str, Any]
GENERATED = re.compile(r"(amq\.gen-|amq\.ctag-|stomp-subscription-|session-)[\w-]{22}")


def masked(value: Any) -> Any:
    """A value without the random part of the names that a broker generates."""
    return GENERATED.sub(r"\1*", value) if isinstance(value, str) else value


def comparable(event: Method) -> Event:
    seen = {"name": event.name, **{key: masked(value) for key, value in event.fields.items()}}
    if isinstance(event, Message):
        seen |= {key: masked(value) for key, value in event.properties.items()} | {"body": event.body}
        if "headers" in seen:
            # A dictionary has no order.
            differences.listed("amqp091.header-order")
            seen["headers"] = event.typed_headers
            kind, deaths = seen["headers"].get("x-death", (None, []))
            for _, death in deaths if kind == "A" else []:
                death["time"] = death["time"][0]
    return seen


class Client:
    """One channel. After a refusal, the next step runs on a new channel, or on a new connection."""

    def __init__(self, side: Side, node: int = 0, confirms: bool = True) -> None:
        self.address, self.confirms = side.amqp(node), confirms
        self.wire = Wire.opened(self.address)
        self.events: list[Event] = []
        self.open()

    def open(self) -> None:
        self.channel: Channel = self.wire.channel()
        if self.confirms:
            self.channel.confirm()

    def reconnect(self) -> None:
        self.wire.close()
        self.wire = Wire.opened(self.address)
        self.open()

    def until(self, *names: str) -> Event:
        """Returns the first event with one of the names, and keeps the earlier ones in `events`."""
        try:
            while (event := self.channel.next()).name not in names:
                self.events.append(comparable(event))
            return comparable(event)
        except Refused as refusal:
            self.open() if refusal.scope == "channel" else self.reconnect()
            # Erlang's printer folds long terms over lines.
            text = masked(re.sub(r"\n *", "", refusal.text))
            return {"name": f"{refusal.scope}.close", "code": refusal.code, "text": text, "method": refusal.ids}
        except Disconnected:
            self.reconnect()
            return {"name": "disconnected"}

    def call(self, name: str, **fields: Any) -> Event:
        """Sends a method. One without a reply is followed by one that has a reply."""
        self.channel.send(name, **fields)
        if fields.get("nowait") or name in ("basic.ack", "basic.nack", "basic.reject", "basic.recover-async"):
            return self.barrier()
        reply = self.until(*replies(name))
        if reply["name"] == "channel.close-ok":
            self.open()
        return reply

    def barrier(self) -> Event:
        return self.call("exchange.declare", exchange="amq.direct", passive=True)

    def publish(self, exchange: str, key: str, body: bytes = b"", **options: Any) -> Event:
        self.channel.publish(exchange, key, body, **options)
        if not self.confirms:
            return self.barrier()
        reply = self.until("basic.ack", "basic.nack")
        # Only one publish is unconfirmed, so these flags mean nothing.
        return {key: value for key, value in reply.items() if key not in ("multiple", "requeue")}

    def declare(self, queue: str, arguments: dict[str, Any] | None = None, **fields: Any) -> Event:
        return self.call("queue.declare", **{"queue": queue, "durable": True, "arguments": arguments or {}, **fields})

    def get(self, queue: str, no_ack: bool = True) -> Event:
        return self.call("basic.get", queue=queue, no_ack=no_ack)

    def drain(self, queue: str) -> list[Event]:
        """All messages of a queue, and the reply that follows the last one."""
        replies = [self.get(queue)]
        while replies[-1]["name"] == "basic.get-ok":
            replies.append(self.get(queue))
        return replies

    def take(self) -> list[Event]:
        """The events since the last call: deliveries, returns and cancels."""
        events, self.events = self.events, []
        return events

    def receive(self, count: int = 1) -> list[Event]:
        while len(self.events) < count:
            self.events.append(comparable(self.channel.next()))
        return self.take()
