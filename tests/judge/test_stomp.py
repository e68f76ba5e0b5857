"""STOMP: replies, errors, headers and messages, also from and to AMQP 0-9-1."""

from functools import partial

import pytest

from judge import amqp091, stomp_scenario
from judge.stomp_client import Client

shows = pytest.mark.shows
LOGIN = "login:guest\npasscode:guest"


@pytest.mark.seeds(gate=2, long=60)
def test_random_frames(both, seed):
    stomp_scenario.Scenario(both, seed).run(120)


def brief(frame):
    return [frame["headers"]["message"], frame["body"].decode()] if frame["name"] == "ERROR" else frame["name"]


def answer(side, head, version="1.2"):
    """The answer to one frame on a new connection."""
    client = Client(side, 1, version)
    frame = client.write(f"{head.replace('VHOST', side.vhost)}\nreceipt:r\n\n\0".encode())
    client.close()
    return frame["headers"] if frame["name"] == "CONNECTED" else brief(frame)


def explain(theirs, ours):
    if theirs in ("disconnected", ["Processing error", "Processing error"]):
        return "stomp.reason-of-an-error" if isinstance(ours, list) else "stomp.lenient-headers"
    return None


@shows("stomp.lenient-headers")
def test_connect(both):
    heads = [f"CONNECT\n{LOGIN}\nhost:VHOST", f"STOMP\naccept-version:1.1\n{LOGIN}", "\n\nCONNECT", "CONNECT\r\naccept-version:1.2\r"]
    heads += [f"CONNECT\naccept-version:{versions}" for versions in ("1.0,1.1,1.2", "1.2,1.0", "2.0", "")]
    heads += [f"CONNECT\n{it}" for it in ("host:missing", "host:", "login:guest", "login:nobody\npasscode:x", "login: guest\npasscode: guest")]
    heads += [f"CONNECT\nheart-beat:{it}" for it in ("0,0", "10000,10000", "500,0", "4000,25000", "10000, 10000", "10000")]
    for head in [*heads, "SEND\ndestination:/queue/q"]:
        both.explained(repr(head), partial(answer, head=head, version=None), explain)


DESTINATIONS = """ / q /queue /queue/ /queue/a/b /queue/a%2Fb /queues/a /topic /topic/ /topic/a/b /exchange /exchange/ /exchange//k
/exchange/amq.direct /exchange/amq.direct/ /exchange/amq.direct/a/b /exchange/missing/k /amq/queue/missing /amq/queue/ /temp-queue/t
/reply-queue/r a/b /queue/amq.x""".replace("\n", " ").split(" ")
OF_SEND = r"""message-id:1 priority:x priority:300 persistent:yes persistent:True expiration:x expiration: timestamp:x user-id:other
transaction:no reply-to:x reply-to:/other/x content-length:x a:b\tc novalue x-max-length:x durable:x :v CC:a""".split()
OF_SUBSCRIBE = """ack:none ack: prefetch-count:x prefetch-count:-1 prefetch-count:70000 id:/temp-queue/a id: durable:true persistent:true
x-priority:x x-queue-type:other x-queue-type:stream x-message-ttl:-1 x-max-length:x x-stream-offset:first""".split()
OTHERS = """SUBSCRIBE|id:1 SEND UNSUBSCRIBE UNSUBSCRIBE|id:/temp-queue/a ACK NACK ACK|message-id:x BEGIN COMMIT ABORT COMMIT|transaction:t
ABORT|transaction:t BEGIN|transaction: FOO send CONNECT DISCONNECT ACK|id:x ACK|id:T_1@@s@@1""".replace("|", "\0").split()


@shows("stomp.reason-of-an-error")
def test_sloppy_frames(both):
    heads = [f"{command}\nid:1\ndestination:{it}" for command in ("SEND", "SUBSCRIBE") for it in DESTINATIONS]
    heads += [f"SEND\ndestination:/queue/q\n{it}" for it in OF_SEND]
    heads += [f"SUBSCRIBE\ndestination:/queue/q{number}\n{it}" for number, it in enumerate(OF_SUBSCRIBE)]
    for head in heads + [it.replace("\0", "\n") for it in OTHERS]:
        both.explained(repr(head), partial(answer, head=head), explain)


def test_flag_that_is_neither_true_nor_false_is_ignored(both):
    for value in "1", "0", "", "yes":
        for head in "SEND\npersistent", *(f"SUBSCRIBE\nid:1\n{name}" for name in ("durable", "exclusive", "auto-delete")):
            frame = f"{head}:{value}\ndestination:/topic/k"
            both.explained(repr(frame), partial(answer, head=frame), explain)
            assert answer(both.leveret, frame) == "RECEIPT"


SENT = [
    "persistent:true",
    "persistent:false",
    "priority:3\ntimestamp:5\ntype:t\napp-id:a\nuser-id:guest\namqp-message-id:m\ncontent-encoding:e\nexpiration:600000",
    "a:1\na:2\nb: c \nd:\nü:é",
    "reply-to:r",
    "reply-to:/topic/r",
    "reply-to:/temp-queue/t",
    "content-length:2\nredelivered:true\nsubscription:other",
]


@shows("stomp.frame-headers")
@pytest.mark.parametrize("version", ["1.0", "1.2"])
def test_headers_reach_both_protocols(both, version):
    excuses = {"stomp.frame-headers": [f"*/headers/{name}" for name in ("receipt", "content-length", "redelivered", "subscription")]}
    amqp, clients = both.each(amqp091.Client), both.each(lambda side: Client(side, 1, version))
    amqp.same("declare", lambda it: (it.declare("q"), it.call("queue.bind", queue="q", exchange="amq.topic", routing_key="#")))
    clients.same("subscribe", lambda client: client.call("SUBSCRIBE", destination="/topic/#", id="s"))
    for headers in SENT:
        frame = f"SEND\ndestination:/topic/k\nown:1\n{headers}\nreceipt:r\n\nhi\0".encode()
        clients.same(repr(headers), lambda client, frame=frame: (client.write(frame), client.receive()), excuses)
        amqp.same("get", lambda client: client.get("q"), excuses)
    for key, options in [("a/b%ü c", {"delivery_mode": 1}), ("", {"reply_to": "/queues"}), ("k", {"headers": {"a": ["b"], "c": ("l", 1)}})]:
        amqp.same(f"publish {key} {options}", partial(amqp091.Client.publish, exchange="amq.topic", key=key, body=b"a\0b", **options))
        clients.same("receive", Client.receive)


def test_subscription_inherits_the_prefetch_count(both):
    def subscribe(side):
        client, amqp = Client(side), amqp091.Client(side)
        client.call("SUBSCRIBE", id="a", destination="/queue/a", prefetch_count=1)
        client.call("SUBSCRIBE", id="b", destination="/queue/b", ack="client")
        for _ in range(3):
            amqp.publish("", "b", b"b")
        return amqp.declare("b", passive=True)["message_count"]

    assert both.same("the messages that stay ready", subscribe) == 2


def queues_after(side, client, destination, **headers):
    """The flags and arguments of the one queue that a SUBSCRIBE declares."""
    path = f"/queues/{side.vhost}?disable_stats=true"
    before = {it["name"] for it in side.api.get(path).json}
    assert brief(client.call("SUBSCRIBE", destination=destination, id=len(before), **headers)) == "RECEIPT"
    (queue,) = (it for it in side.api.get(path).json if it["name"] not in before)
    words = [flag for flag in ("durable", "auto_delete", "exclusive") if queue[flag]]
    return " ".join([queue["name"] if queue["durable"] else "", *words, *sorted(set(queue["arguments"]) - {"x-queue-type"})]).strip()


def test_queues_of_subscriptions(both):
    clients = both.each(lambda side: (side, Client(side)))
    cases = [(f"/queue/{number}", it) for number, it in enumerate([{}, {"exclusive": "true"}, {"x_max_length": 5}])]
    cases += [("/topic/k", it) for it in ({"durable": "true", "auto_delete": "true"}, {"persistent": "true", "auto_delete": "false"}, {"x_queue_name": "own"})]
    for destination, headers in [*cases, ("/exchange/amq.direct/k", {})]:
        clients.same(f"{destination} {headers}", lambda it, to=destination, headers=headers: queues_after(*it, to, **headers))


def subscription_with_a_selector(_, client):
    return client.call("SUBSCRIBE", destination="/queue/q", id="s", selector="a=1")["name"]


def heartbeat(side, _):
    return answer(side, "CONNECT\nheart-beat:0,1500", None)["heart-beat"]


def version_after_a_space(side, _):
    return answer(side, "CONNECT\naccept-version:1.1, 1.2", None)["version"]


def continues_after_an_error(_, client):
    client.call("COMMIT", transaction="unknown")
    try:
        return client.call("BEGIN", transaction="t")["name"]
    except ConnectionError:
        return "disconnected"


def ack_of_another_subscription(side, client):
    for name in "ab":
        client.call("SUBSCRIBE", id=name, destination=f"/queue/{name}", ack="client")
        client.call("SEND", name.encode(), destination=f"/queue/{name}")
        client.receive()
    client.settle("ACK", b"b")
    client.call("DISCONNECT")
    amqp = amqp091.Client(side)
    while amqp.declare("a", passive=True)["consumer_count"]:
        pass
    return amqp.get("a").get("body")


def late_frames(_, client):
    client.call("SUBSCRIBE", id="s", destination="/queue/q", ack="client")
    client.call("SEND", b"a", destination="/queue/q")
    client.receive()
    client.call("UNSUBSCRIBE", id="s")
    return [client.settle("ACK", b"a")["name"], client.call("UNSUBSCRIBE", id="s")["name"]]


def existing_queue(side, client):
    amqp091.Client(side).declare("q", {"x-max-length": 5})
    return client.call("SUBSCRIBE", id="s", destination="/queue/q")["name"]


def delivered_headers(side, client, body=b"a", **headers):
    client.call("SUBSCRIBE", id="s", destination="/queue/q")
    amqp091.Client(side).publish("", "q", body, headers=headers)
    found = client.receive()[0]["headers"]
    return [found.get(name) for name in headers or ["content-length"]]


def escapes_of_version_1_0(side, _):
    Client(side, version="1.0").call("SEND", destination="/queue/q", own="a\\cb")
    return amqp091.Client(side).get("q")["headers"]["own"][1]


def transient_message_to_a_new_queue(side, client):
    client.call("SEND", destination="/queue/q", persistent="false")
    return amqp091.Client(side).get("q")["name"]


@pytest.mark.parametrize(
    ("key", "case", "theirs", "ours"),
    [
        pytest.param(f"stomp.{name}", *rest, id=name, marks=shows(f"stomp.{name}"))
        for name, *rest in [
            ("heartbeat", heartbeat, "1000,0", "1500,0"),
            ("lenient-headers", version_after_a_space, "1.1", "1.2"),
            ("error-ends-the-connection", continues_after_an_error, "RECEIPT", "disconnected"),
            ("cumulative-ack", ack_of_another_subscription, None, b"a"),
            ("late-frames", late_frames, ["ERROR"] * 2, ["RECEIPT"] * 2),
            ("existing-queue", existing_queue, "ERROR", "RECEIPT"),
            ("typed-headers", partial(delivered_headers, flag=True, small=("b", 1)), [None, None], ["true", "1"]),
            ("binary-headers", partial(delivered_headers, raw=b"\xff"), ["\\xff"], [None]),
            ("empty-body", partial(delivered_headers, body=b""), [None], ["0"]),
            ("escapes", escapes_of_version_1_0, "a:b", "a\\cb"),
            ("transient-message", transient_message_to_a_new_queue, "channel.close", "basic.get-ok"),
            ("topic-queue", partial(queues_after, destination="/topic/k"), "auto_delete", "auto_delete exclusive"),
            (
                "queue-headers",
                partial(queues_after, destination="/exchange/amq.direct/k", durable="true", x_queue_name="q", x_overflow="drop-head"),
                "auto_delete exclusive",
                "q durable x-overflow",
            ),
            ("lasting-queues", partial(queues_after, destination="/topic/k", durable="true", x_queue_name="q"), "q durable auto_delete", "q durable"),
            ("selector", subscription_with_a_selector, "RECEIPT", "ERROR"),
        ]
    ],
)
def test_listed_difference(both, key, case, theirs, ours):
    both.differs(key, lambda side: case(side, Client(side)), theirs, ours)


@shows("stomp.order-of-headers")
def test_order_of_headers(both):
    def first(side):
        client = Client(side)
        client.call("SUBSCRIBE", id="s", destination="/queue/q")
        client.call("SEND", b"x", destination="/queue/q")
        return next(iter(client.receive()[0]["headers"]))

    both.differs("stomp.order-of-headers", first, rabbitmq="subscription", leveret="redelivered")
