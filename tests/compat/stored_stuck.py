"""Stuck messages of each cause that outlasts a restart, and other forms of version 10: writing them, and checking them."""

from functools import partial

from harness.cluster import ctl
from harness.federation import until
from stored_data import Json, Nodes
from wire import Channel

VHOST = "stuck"
ONE_MESSAGE = {"x-max-length": 1, "x-overflow": "reject-publish"}
# RabbitMQ 4 allows so many deliveries by default.
DELIVERIES_MAX = 21
# The queues whose letters have no route, each with its arguments and the reason of its letter.
UNROUTABLE: dict[str, tuple[Json, str]] = {
    "rejected": ({}, "rejected"),
    "expired": ({"x-message-ttl": 0}, "expired"),
    "overflowed": ({"x-max-length": 1}, "maxlen"),
    "refused": ({"x-max-length": 1, "x-overflow": "reject-publish-dlx"}, "maxlen"),
    "at-least-once": ({"x-dead-letter-strategy": "at-least-once", "x-queue-type": "quorum", **ONE_MESSAGE}, "rejected"),
}


def reject_one(channel: Channel, queue: str) -> None:
    channel.put(queue, queue.encode(), delivery_mode=2)
    channel.reject(channel.get(queue, no_ack=False).delivery_tag, requeue=False)


def write_unroutable(nodes: Nodes, name: str) -> None:
    """The letters go to the queue `NAME.dead`, which does not exist."""
    for kind, (arguments, reason) in UNROUTABLE.items():
        queue = f"{name}.{kind}"
        channel = nodes.connect(0, vhost=VHOST).channel()
        channel.confirm()
        target = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{name}.dead"}
        channel.declare(queue, durable=True, arguments=target | arguments)
        if reason == "rejected":
            reject_one(channel, queue)
        elif kind == "refused":
            channel.put(queue, b"ready", delivery_mode=2)
            channel.publish("", queue, queue.encode(), delivery_mode=2)
            channel.expect("basic.nack")
        else:
            channel.put(queue, queue.encode(), *[b"ready"] * (kind == "overflowed"), delivery_mode=2)
        await_stuck(nodes, queue)
        channel.wire.close()


def write_ended(nodes: Nodes, name: str) -> None:
    """Leaves a letter for `NAME.dead` in a queue that has ended. The queue gives up its name after 30 s."""
    channel = nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()
    target = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{name}.dead"}
    channel.declare(queue := f"{name}.ended", durable=True, auto_delete=True, arguments=target)
    reject_one(channel, queue)
    await_stuck(nodes, queue)
    channel.consume(queue)
    channel.wire.close()
    nodes.apis[0].eventually(f"/queues/{VHOST}", lambda queues: all(found["name"] != queue for found in queues))


def await_stuck(nodes: Nodes, queue: str) -> None:
    nodes.apis[0].eventually(f"/queues/{VHOST}/{queue}", lambda found: found.get("messages_dlx") == 1)


def write(nodes: Nodes, name: str) -> None:
    """The nodes must have RabbitMQ 4's behaviour."""
    api = nodes.apis[0]
    assert api.put(f"/vhosts/{VHOST}").status in (201, 204)
    write_unroutable(nodes, name)
    channel = nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()

    channel.declare(f"{name}.no-exchange", durable=True, arguments={"x-dead-letter-exchange": f"{name}.missing"})
    reject_one(channel, f"{name}.no-exchange")

    # One of this letter's two targets is full, and so is the target of a delayed message.
    channel.exchange(f"{name}.both", "fanout", durable=True)
    channel.exchange(f"{name}.later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    for target, exchange in ("free", "both"), ("full", "both"), ("full-for-delays", "later"):
        channel.declare(f"{name}.{target}", durable=True, arguments={} if target == "free" else ONE_MESSAGE)
        channel.bind(f"{name}.{target}", f"{name}.{exchange}")
        channel.put(f"{name}.{target}", b"ready", delivery_mode=2)
    channel.declare(f"{name}.blocked", durable=True, arguments={"x-dead-letter-exchange": f"{name}.both"})
    reject_one(channel, f"{name}.blocked")
    channel.publish(f"{name}.later", "", b"due", delivery_mode=2, headers={"x-delay": 1})
    channel.settled()

    channel.declare(exhausted := f"{name}.exhausted", durable=True, arguments={"x-queue-type": "quorum"})
    channel.put(exhausted, exhausted.encode(), delivery_mode=2)
    for _ in range(DELIVERIES_MAX):
        channel.reject(until(partial(channel.get, exhausted, no_ack=False), "the message returns").delivery_tag)
    for queue in f"{name}.no-exchange", f"{name}.blocked", f"amq.delayed.{name}.later", exhausted:
        await_stuck(nodes, queue)
    channel.wire.close()

    assert api.put(f"/users/{name}", {"password": "old", "tags": "management"}).status == 201
    ctl(nodes.nodes[0], "change_password", name, "new", "--keep-old")


def check(nodes: Nodes, names: list[str]) -> None:
    """No stuck message is delivered, and each moves on once its cause is gone. The first name has an ended queue."""
    if not names:
        return
    api, channel = nodes.apis[0], nodes.connect(0, vhost=VHOST).channel()
    for name in names:
        assert [api.user(name, password).get("/whoami").status for password in ("old", "new")] == [200, 200]
        assert channel.bodies(f"{name}.overflowed") == channel.bodies(f"{name}.refused") == [b"ready"]
        for kind in {*UNROUTABLE, "no-exchange", "blocked", "exhausted"}:
            assert channel.get(f"{name}.{kind}") is None, kind
        for target in "free", "full", "full-for-delays":
            assert channel.get(f"{name}.{target}").body == b"ready"
        channel.declare(f"{name}.dead", durable=True)
        channel.exchange(f"{name}.missing", "fanout", durable=True)
        channel.bind(f"{name}.dead", f"{name}.missing")
        policy = {"pattern": f"^{name}.exhausted$", "definition": {"dead-letter-exchange": f"{name}.missing"}}
        assert api.put(f"/policies/{VHOST}/{name}", policy).status == 201
    for name in names:
        reasons = {kind: reason for kind, (_, reason) in UNROUTABLE.items()} | {"no-exchange": "rejected", "exhausted": "delivery_limit"}
        if name == names[0]:
            reasons["ended"] = "rejected"
        letters = [until(partial(channel.get, f"{name}.dead"), f"{name}.dead gets a letter") for _ in reasons]
        found = {letter.body.decode(): letter.headers["x-death"][0]["reason"] for letter in letters}
        assert found == {f"{name}.{kind}": reason for kind, reason in reasons.items()}
        for target, body in ("free", f"{name}.blocked"), ("full", f"{name}.blocked"), ("full-for-delays", "due"):
            assert until(partial(channel.get, f"{name}.{target}"), f"{target} gets its message").body == body.encode()
        assert api.delete(f"/policies/{VHOST}/{name}").status == 204
        channel.call("exchange.delete", exchange=f"{name}.missing")
        assert channel.delete(f"{name}.dead").message_count == 0
    channel.wire.close()
