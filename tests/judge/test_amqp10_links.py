"""AMQP 1.0: attaches, sloppy input, permissions, the management node and stream filters."""

import re
from contextlib import ExitStack

import pytest
from harness import amqp10 as a
from harness.amqp10 import described, encode, frame
from proton import UNDESCRIBED, Array, Data, Described, int32, symbol, timestamp, ubyte, uint, ulong

from judge.amqp10_peer import EXCUSES, Peer
from judge.amqp10_types import number

BODY = encode(a.DATA, b"body")


def symbols(*names):
    return Array(UNDESCRIBED, Data.SYMBOL, *map(symbol, names))


REPLY_SOURCE = [None, None, symbol("link-detach"), None, True, *[None] * 5, symbols("rabbitmq:volatile-queue")]


def nameless(value):
    """Replaces the names that a broker generates, and those of its nodes."""
    if isinstance(value, list | tuple):
        return [nameless(it) for it in value]
    if isinstance(value, dict):
        # RabbitMQ runs on one node, and so has one replica.
        return {key: nameless(it["array"][:1] if key == "replicas" else it) for key, it in value.items()}
    return re.sub(r"amq\.(gen|dyn|rabbitmq\.reply-to)\S+|^\S+@\S+$", "NAME", value) if isinstance(value, str) else value


def summary(frames):
    """The kind of each frame, with its outcome or its error's condition."""
    words = ([it.get("kind", "message"), it.get("state", {}).get("kind"), it.get("error", {}).get("condition")] for it in frames)
    return ", ".join(" ".join(word.removeprefix(":amqp:") for word in it if word) for it in words)


def run_cases(peers, cases, listed, excuses=EXCUSES):
    """Runs each case on a new session. For a case that differs, `listed` has the id and the summary of each broker."""

    def run(peer, case):
        peer.end()
        return nameless(case(peer))

    for name, (key, theirs, ours) in listed.items():
        peers.note(name)
        peers.differs(f"amqp10.{key}", lambda peer, name=name: summary(run(peer, cases[name])), theirs, ours)
    peers.same("cases", lambda peer: {name: run(peer, case) for name, case in cases.items() if name not in listed}, excuses)


@pytest.fixture
def peers(both):
    peers = both.each(Peer)
    peers.each(lambda peer: [peer.declare(kind, queue_type=kind) for kind in ("classic", "quorum", "stream")])
    return peers


def shows(*names):
    return pytest.mark.shows(*(f"amqp10.{name}" for name in names))


@shows("texts", "windows")
def test_open_and_begin(peers):
    excuses = EXCUSES | {"amqp10.texts": ["*/:platform", "*/:copyright", "*/:information"]}
    peers.same("open", lambda peer: nameless({"open": peer.opened, "begin": peer.begun}), excuses)


@shows("terminus", "malformed-addresses", "further-links", "browser", "unknown-filter")
def test_attaches(peers):
    peers.each(lambda peer: peer.request("PUT", "/exchanges/internal", {"type": "fanout", "internal": True}))
    addresses = ["/queues/classic", "/queues/quorum", "/queues/stream", "/queues/missing", "/queues/", "/queues/a/b", "/queues/%zz", "/exchanges/amq.topic"]
    addresses += ["/exchanges/amq.topic/a/b", "/exchanges/missing", "/exchanges/", "/exchanges/amq.default/classic", "/exchanges/internal", "bare"]
    addresses += ["/queue/old", "/amq/queue/missing", "/topic/a.b", "/exchange/amq.fanout", "/exchange/missing/k", "/nonsense", "", None]
    dynamic = [None, None, symbol("link-detach"), None, True, None]
    termini = {str(it): ([it], [it]) for it in addresses} | {
        "durable": (["/queues/classic", uint(2), symbol("never"), uint(5), None, None, symbols("queue")],) * 1
        + (["/queues/classic", uint(2), symbol("never"), uint(5), None, None, None, None, None, None, symbols("queue")],),
        "dynamic": ([*dynamic, symbols("temporary-queue")], [*dynamic, None, None, None, None, symbols("temporary-queue")]),
        "dynamic without capability": (dynamic, dynamic),
    }
    cases = {f"{role} {name}": lambda peer, it=ends[at], at=at: peer.attach(0, at == 1, it) for name, ends in termini.items() for at, role in enumerate(("to", "from"))}
    source = ["/queues/classic", None, None, None, None, None]
    selector = {symbol("selector"): Described(symbol("apache.org:selector-filter:string"), "a = 1")}
    ends = described(a.SOURCE, ["/queues/classic"]), described(a.TARGET, ["/queues/classic"])
    cases |= {
        "settled sender": lambda peer: peer.attach(0, False, "/queues/classic", 1),
        "settled receiver": lambda peer: peer.attach(0, True, "/queues/classic", 1),
        "receiver with a size": lambda peer: peer.attach(0, True, "/queues/classic", None, ulong(1000)),
        "reply queue": lambda peer: peer.attach(0, True, [*dynamic, None, None, None, None, symbols("rabbitmq:volatile-queue")], 1),
        "browser": lambda peer: peer.attach(0, True, [*source, symbol("copy")]),
        "selector": lambda peer: peer.attach(0, True, [*source, None, selector]),
        "outcomes": lambda peer: peer.attach(0, True, [*source, None, None, described(a.MODIFIED, [True]), symbols("amqp:accepted:list")]),
        "second": lambda peer: peer.attach_with(0, frame(a.ATTACH, "l", 0, True, None, ubyte(1), *ends)),
        "coordinator": lambda peer: peer.attach_with(0, frame(a.ATTACH, "l", 0, False, None, None, ends[0], described(0x30, []), None, None, 0)),
        "detach without close": lambda peer: peer.attach(0, True, "/queues/classic") + peer.detach(0, False),
        "management": lambda peer: peer.attach(0, False, "/management", 1, None, None, None, {symbol("paired"): True}, name="pair"),
    }
    listed = {
        "from /queues/": ("malformed-addresses", "attach, detach not-found", "attach, detach invalid-field"),
        "from ": ("malformed-addresses", "attach", "attach, detach invalid-field"),
        "to dynamic without capability": ("further-links", "attach, detach not-implemented", "attach, flow"),
        "from dynamic without capability": ("further-links", "attach, detach not-implemented", "attach"),
        "second": ("further-links", "attach, detach not-implemented", "attach"),
        "browser": ("browser", "attach", "attach, detach not-implemented"),
        "selector": ("unknown-filter", "attach", "attach, detach not-implemented"),
    }
    for role in "to", "from":
        for address in "/queues/a/b", "/queues/%zz":
            listed[f"{role} {address}"] = ("malformed-addresses", "attach, detach invalid-field", "attach, detach not-found")
    repeated = ["/* durable/0/source/*", "/* durable/0/target/*", "*/node-properties/*", "/outcomes/*/outcomes/*", "/reply queue/*outcome*"]
    excuses = {"amqp10.terminus": EXCUSES["amqp10.terminus"] + repeated, "amqp10.windows": [*EXCUSES["amqp10.windows"], "*/credit"]}
    run_cases(peers, cases, listed, EXCUSES | excuses)
    peers.same("the text for a missing queue", lambda peer: peer.attach(5, True, "/queues/missing")[-1])


@shows("tolerated", "invalid-messages", "own-annotations", "modified-types", "receiver-size", "null-annotation")
def test_sloppy_and_invalid_messages(peers):
    def annotated(**values):
        return encode(a.ANNOTATIONS, {symbol(name.replace("_", "-")): it for name, it in values.items()}) + BODY

    def addressed(to):
        return encode(a.PROPERTIES, [None, None, to]) + BODY

    messages = {
        "no header": BODY,
        "empty header": encode(a.HEADER, []) + BODY,
        "no body": encode(a.HEADER, [True]) + encode(a.PROPERTIES, ["id"]),
        "null value": encode(a.VALUE, None),
        "empty data": encode(a.DATA, b""),
        "empty maps": encode(a.ANNOTATIONS, {}) + encode(a.APPLICATION, {}) + BODY,
        "annotation without x-": annotated(plain=1),
        "nested application property": encode(a.APPLICATION, {"list": [1], "map": {"a": 1}}) + BODY,
        "foreign user": encode(a.PROPERTIES, [None, b"other"]) + BODY,
        "broker's annotations": annotated(x_exchange="x", x_routing_key="k", x_delivery_count=5),
        "cc": annotated(x_cc=["nowhere"]),
        "cc as a string": annotated(x_cc="nowhere"),
        "cc with a symbol": annotated(x_cc=[symbol("nowhere")]),
        "garbage": b"\1\2\3",
    }

    def stored(peer, address, message):
        seen = peer.publish_to(address, message)
        return seen + (peer.take("/queues/classic") if seen[0].get("state") == {"kind": "accepted"} else [])

    def deleted_exchange(peer):
        peer.request("PUT", "/exchanges/doomed", {"type": "fanout"})
        peer.attach(1, False, "/exchanges/doomed")
        peer.request("DELETE", "/exchanges/doomed")
        peer.transfer(1, BODY)
        return peer.until("detach")

    def deleted_queue(peer):
        peer.attach(0, True, peer.declare("doomed"))
        with Peer(peer.side) as other:
            other.request("DELETE", "/queues/doomed")
        return peer.until("detach")

    def deleted_target(peer):
        peer.attach(1, False, peer.declare("target", queue_type="quorum"))
        peer.publish(1, BODY)
        with Peer(peer.side, 1) as other:
            other.request("DELETE", "/queues/target")
        return peer.until("detach")

    def departed_requester(peer):
        address = peer.attach(0, True, REPLY_SOURCE, 1)[0]["source"]["address"]
        with Peer(peer.side, 1) as responder:
            before = summary(responder.attach(0, False, address))
            peer.detach(0)
            return before, summary(responder.attach(1, False, address))

    def settled_for_a_missing_exchange(peer, part_bytes):
        peer.attach(1, False, None)
        peer.transfer(1, addressed("/exchanges/missing"), True, part_bytes)
        return peer.until("detach")

    def against_the_mode(peer):
        peer.attach(1, False, "/exchanges/amq.direct/nowhere", 1)
        return peer.publish(1, BODY)

    def null_annotation(peer):
        peer.publish_to(peer.declare("null"), annotated(x_a=None))
        peer.attach(0, True, "/queues/null")
        peer.flow(0, 1)
        return peer.until("transfer")

    def too_large(peer):
        peer.publish_to(peer.declare("large"), encode(a.DATA, bytes(2000)))
        peer.attach(0, True, "/queues/large", None, ulong(1000))
        peer.flow(0, 1)
        seen = peer.until("detach")
        peer.await_ready(1, "/queues/large")
        return seen

    def settled_with(peer, queue, outcome):
        peer.publish_to(address := peer.declare(queue, queue_type="quorum"), BODY)
        peer.attach(0, True, address)
        peer.drain(0)
        peer.settle(*[max(peer.unsettled)] * 2, outcome)
        return peer.drain(0)

    def echo(peer):
        peer.publish_to(peer.declare("echo"), BODY, BODY)
        peer.attach(0, True, "/queues/echo")
        peer.flow(0, 0, echo=True)
        return [it | {"delivery-count": None} for it in peer.until("flow")]

    cases = {name: lambda peer, it=it: stored(peer, "/queues/classic", it) for name, it in messages.items()}
    cases |= {f"to {to}": lambda peer, to=to: stored(peer, None, addressed(to)) for to in (None, "classic", "/queues/classic", "/queues/missing", "/exchanges/missing")}
    cases |= {
        "unroutable": lambda peer: peer.publish_to("/exchanges/amq.direct/nowhere", BODY, BODY),
        "small frames": lambda peer: (peer.attach(0, False, "/queues/classic"), peer.publish(0, BODY, 3), peer.take("/queues/classic"))[1:],
        "deleted exchange": deleted_exchange,
        "deleted queue": deleted_queue,
        "deleted target": deleted_target,
        "departed requester": departed_requester,
        "settled for a missing exchange": lambda peer: settled_for_a_missing_exchange(peer, 1000),
        "the same in small frames": lambda peer: settled_for_a_missing_exchange(peer, 9),
        "against the settle mode": against_the_mode,
        "null annotation": null_annotation,
        "too large for the receiver": too_large,
        "no outcome": lambda peer: settled_with(peer, "none", None),
        "modified with an int": lambda peer: settled_with(peer, "int", described(a.MODIFIED, [True, False, {symbol("x-n"): int32(1)}])),
        "modified with a string key": lambda peer: settled_with(peer, "key", described(a.MODIFIED, [True, False, {"x-n": 1}])),
        "echo": echo,
        "unknown handle": lambda peer: peer.drain(5),
    }
    delivered = "disposition accepted, detach, message"
    listed = {
        "no body": ("tolerated", "detach decode-error", delivered),
        "annotation without x-": ("tolerated", "end internal-error", delivered),
        "cc with a symbol": ("tolerated", "disposition released, detach invalid-field", delivered),
        "against the settle mode": ("tolerated", "detach invalid-field", "disposition released"),
        "no outcome": ("tolerated", "end invalid-field", "transfer, flow"),
        "modified with a string key": ("tolerated", "end internal-error", "transfer, flow"),
        "foreign user": ("invalid-messages", "detach unauthorized-access", "disposition rejected, detach unauthorized-access"),
        "cc as a string": ("invalid-messages", "disposition released, detach invalid-field", "disposition rejected, detach invalid-field"),
        "garbage": ("invalid-messages", "end internal-error", "disposition rejected, detach decode-error"),
        "deleted exchange": ("invalid-messages", "disposition released, detach not-found", "disposition rejected, detach not-found"),
        "too large for the receiver": ("receiver-size", "end link:message-size-exceeded", "detach link:message-size-exceeded"),
        "null annotation": ("null-annotation", "close internal-error", "transfer"),
    }
    excuses = {"amqp10.own-annotations": ["/broker's annotations/*/:x-delivery-count"], "amqp10.modified-types": ["/modified with an int/*/:x-n"]}
    run_cases(peers, cases, listed, EXCUSES | excuses)


@shows("permissions")
def test_missing_permissions(both, peers):
    user = f"{both.leveret.vhost}-user"
    cases = {
        "send": lambda peer: peer.attach(0, False, "/queues/classic"),
        "receive": lambda peer: peer.attach(1, True, "/queues/classic"),
        "relay": lambda peer: peer.publish_to(None, encode(a.PROPERTIES, [None, None, "/queues/classic"]) + BODY),
        "declare": lambda peer: peer.request("PUT", "/queues/other", {"durable": True}),
    }
    refused = "attach, detach unauthorized-access"
    listed = {name: ("permissions", "end unauthorized-access", ours) for name, ours in {"send": refused, "receive": refused, "relay": "disposition rejected, detach"}.items()}
    try:
        both.each(lambda side: side.api.put(f"/users/{user}", {"password": "guest", "tags": ""}))
        both.each(lambda side: side.api.put(f"/permissions/{side.vhost}/{user}", dict.fromkeys(("configure", "write", "read"), "^$")))
        run_cases(both.each(lambda side: Peer(side, user=user)), cases, listed)
    finally:
        both.each(lambda side: side.api.delete(f"/users/{user}"))


@shows("exclusive-quorum-queue")
def test_management_requests(peers):
    durable, binding = {"durable": True}, {"source": "x", "destination_queue": "classic", "binding_key": "a b", "arguments": {}}
    requests = [
        ("PUT", "/queues/a%20b", durable), ("PUT", "/queues/a%20b", durable), ("PUT", "/queues/a%20b", durable | {"auto_delete": True}),
        ("PUT", "/queues/a%20b", durable | {"arguments": {"x-max-length": 1}}), ("PUT", "/queues/default", {}),
        ("PUT", "/queues/own", {"durable": False, "exclusive": True}), ("PUT", "/queues/amq.mine", durable),
        ("PUT", "/queues/bad", durable | {"arguments": {"x-queue-type": "other"}}), ("PUT", "/queues/bad", durable | {"arguments": {"x-max-length": "a"}}),
        ("PUT", "/queues/typed", durable | {"arguments": {"x-max-length": int32(5), "x-single-active-consumer": True, "x-message-ttl": ulong(9)}}),
        ("GET", "/queues/classic", None), ("GET", "/queues/quorum", None), ("GET", "/queues/stream", None), ("GET", "/queues/missing", None),
        ("DELETE", "/queues/classic/messages", None), ("DELETE", "/queues/stream/messages", None), ("DELETE", "/queues/missing/messages", None),
        ("DELETE", "/queues/a%20b", None), ("DELETE", "/queues/missing", None),
        ("PUT", "/exchanges/x", {"type": "topic"}), ("PUT", "/exchanges/x", {"type": "topic"}), ("PUT", "/exchanges/x", {"type": "direct"}),
        ("PUT", "/exchanges/y", {"type": "other"}), ("PUT", "/exchanges/amq.mine", {"type": "direct"}), ("PUT", "/exchanges/plain", {}),
        ("POST", "/bindings", binding), ("POST", "/bindings", binding), ("POST", "/bindings", binding | {"source": "missing"}),
        ("POST", "/bindings", binding | {"destination_queue": "missing"}), ("POST", "/bindings", binding | {"source": ""}),
        ("POST", "/bindings", {"source": "x", "destination_exchange": "plain", "binding_key": "", "arguments": {"a": 1}}),
        ("GET", "/bindings?src=x&dstq=classic&key=a+b", None), ("GET", "/bindings?src=x&dste=plain&key=", None), ("GET", "/bindings?src=no&dstq=no&key=k", None),
        ("DELETE", "/bindings/src=x;dstq=classic;key=a%20b;args=", None), ("DELETE", "/bindings/src=no;dstq=no;key=k;args=", None),
        ("DELETE", "/exchanges/x", None), ("DELETE", "/exchanges/missing", None), ("DELETE", "/exchanges/amq.topic", None),
        ("PUT", "/exchanges/", {"type": "direct"}), ("DELETE", "/exchanges/", None),
        ("PUT", "/queues/bad", {"auto_delete": True, "arguments": {"x-queue-type": "stream"}}),
        ("PUT", "/queues/bad", {"argument": {}}), ("PUT", "/exchanges/bad", {"argument": {}}), ("POST", "/bindings", binding | {"source": "plain", "argument": {}}),
    ]  # fmt: skip

    def answers(peer):
        found = {f"{at} {it[0]} {it[1]}": nameless(peer.request(*it)) for at, it in enumerate(requests)}
        return {name: {**it, "body": None, "text": it["body"]} if it["properties"]["subject"] >= "400" else it for name, it in found.items()}

    peers.same("requests", answers, {"amqp10.texts": ["*/text/0/value", "*dste=plain*/location"]})
    exclusive = "PUT", "/queues/bad", {"exclusive": True, "arguments": {"x-queue-type": "quorum"}}
    peers.differs("amqp10.exclusive-quorum-queue", lambda peer: peer.request(*exclusive)["properties"]["subject"], "400", "201")
    own = "PUT", "/queues/durable", {"exclusive": True, "durable": True}
    peers.differs("amqp10.exclusive-quorum-queue", lambda peer: peer.request(*own)["body"][0]["value"]["durable"], True, False)

    def fields_of_a_reply_queue(peer):
        address = peer.attach(0, True, REPLY_SOURCE, 1)[0]["source"]["address"]
        with Peer(peer.side, 1) as responder:
            found = responder.request("GET", address)["body"][0]["value"]
        return [name for name, value in found.items() if value is None]

    assert peers.same("null fields", fields_of_a_reply_queue) == []
    peers.each(lambda peer: peer.side.api.put(f"/vhost-limits/{peer.side.vhost}/max-queues", {"value": 0}))
    assert peers.same("the queue limit", lambda peer: peer.request("PUT", "/queues/extra", durable)["properties"]["subject"]) == "403"


@shows("next-active-consumer")
def test_next_single_active_consumer(peers):
    def successor(peer):
        address = peer.declare("single", queue_type="quorum", single_active_consumer=True)
        for handle in range(3):
            peer.attach(handle, True, address)
            peer.flow(handle, 1 + handle, echo=True)
            peer.until("flow", handle=handle)
        peer.detach(0)
        with Peer(peer.side) as other:
            other.publish_to(address, BODY)
        return number(peer.until("transfer")[-1]["handle"])

    peers.differs("amqp10.next-active-consumer", successor, 2, 1)


@shows("invalid-filter", "combined-filters", "long-filter")
def test_stream_filters(peers):
    def numbered(n):
        annotations = encode(a.ANNOTATIONS, {symbol("x-stream-filter-value"): f"v{n % 2}"} if n < 5 else {})
        return annotations + encode(a.PROPERTIES, [None, None, None, f"s{n % 3}.x"]) + encode(a.APPLICATION, {"n": n}) + BODY

    def read(peer, filters, count):
        filters = {"rabbitmq:stream-offset-spec": "first"} | filters
        named = {symbol(name.removeprefix("amqp:")): Described(symbol(name), value) for name, value in filters.items()}
        seen = peer.attach(0, True, ["/queues/stream", None, None, None, None, None, None, named])
        if count:
            peer.flow(0, 100)
            seen += [peer.until("transfer")[-1] for _ in range(count)]
        return seen

    peers.each(lambda peer: peer.publish_to("/queues/stream", *map(numbered, range(6))))
    filters = [
        ({}, 6), ({"rabbitmq:stream-offset-spec": ulong(4)}, 2), ({"rabbitmq:stream-offset-spec": timestamp(1000)}, 6), ({"rabbitmq:stream-offset-spec": "1h"}, 6),
        ({"rabbitmq:stream-offset-spec": "nonsense"}, 0), ({"rabbitmq:stream-filter": "v1"}, 2), ({"rabbitmq:stream-filter": ["v1"], "rabbitmq:stream-match-unfiltered": True}, 3),
        ({"amqp:properties-filter": {symbol("subject"): "&p:s1"}}, 2), ({"amqp:application-properties-filter": {"n": 3}}, 1),
        ({"amqp:sql-filter": "n > 1 AND p.subject LIKE 's_.x' AND n % 2 = 0"}, 2), ({"amqp:sql-filter": "n >"}, 0), ({"amqp:properties-filter": {symbol("no"): 1}}, 0),
        ({"amqp:sql-filter": "n = 3", "amqp:application-properties-filter": {"n": 3}}, 1),
    ]  # fmt: skip
    listed = {
        str({"rabbitmq:stream-offset-spec": "nonsense"}): ("invalid-filter", "end internal-error", "attach, detach precondition-failed"),
        str({"amqp:sql-filter": "n >"}): ("invalid-filter", "attach", "attach, detach invalid-field"),
        str({"amqp:properties-filter": {symbol("no"): 1}}): ("invalid-filter", "attach", "attach, detach invalid-field"),
    }
    excuses = {"amqp10.combined-filters": ["*n = 3*/filter/:sql-filter"]}
    run_cases(peers, {str(it[0]): lambda peer, it=it: read(peer, *it) for it in filters}, listed, EXCUSES | excuses)

    def first_of_a_long_filter(peer):
        peer.end()
        sql = " OR ".join(f"n = {n}" for n in range(3, 103))
        return number(read(peer, {"amqp:sql-filter": sql}, 1)[-1]["message"]["annotations"][":x-stream-offset"])

    peers.differs("amqp10.long-filter", first_of_a_long_filter, 0, 3)


@pytest.mark.one_node
@pytest.mark.shows("clients.python-amqp10-stream-reconnection")
def test_new_connections_are_listed(both):
    def lists_each(side):
        with ExitStack() as stack:
            # RabbitMQ may happen to collect its statistics between one connect and its listing, but not between all.
            return all(stack.enter_context(Peer(side)) and len(side.api.get(f"/vhosts/{side.vhost}/connections").json) == count for count in range(1, 21))

    both.differs("clients.python-amqp10-stream-reconnection", lists_each, False, True)
