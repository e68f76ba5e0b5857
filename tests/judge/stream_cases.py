"""Short exchanges in the stream protocol. Each gets an open connection and an empty stream, and returns what it saw.

The virtual host has the classic queue `classic`, and nothing that is named `missing`.
"""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any

from harness.management import q
from harness.stream_wire import RESPONSE, Key, sized

from judge.stream_client import FIRST, LAST, NEXT, UNCHANGED, Client, at_offset, at_time, batch

Case = Callable[[Client], Any]
GROUP = {"single-active-consumer": "true", "name": "group"}
ONE = [(1, sized(b"one"))]


def uses_of(stream: str, client: Client) -> dict[str, Any]:
    return {
        "metadata": client.metadata(stream),
        "declare": client.declare(stream=stream),
        "subscribe": client.subscribe(stream=stream),
        "sequence": client.query(Key.QUERY_PUBLISHER_SEQUENCE, "a", stream),
        "offset": client.query(Key.QUERY_OFFSET, "a", stream),
        "stats": client.stats(stream)[0],
        "route": client.names(Key.ROUTE, "0", stream),
        "partitions": client.names(Key.PARTITIONS, stream),
        "delete super stream": client.code(Key.DELETE_SUPER_STREAM, stream),
        "delete": client.code(Key.DELETE, stream),
    }


def create(arguments: dict[str, str], client: Client) -> Any:
    code = client.code(Key.CREATE, name := f"{client.stream}-new", arguments)
    return code, client.side.api.get(f"/queues/{client.side.vhost}/{q(name)}?disable_stats=true").json.get("arguments")


def create_named(name: str, client: Client) -> Any:
    return client.code(Key.CREATE, name, {}), client.metadata(name)


def contents(client: Client) -> list[tuple[int, bytes]]:
    client.append(b"end")
    client.subscribe(9)
    return client.read_through(b"end", 9)


def publish(reference: str, frames: list[list[int]], client: Client) -> Any:
    client.declare(0, reference)
    outcomes = [client.publish((number, sized(b"%d" % number)) for number in frame) for frame in frames]
    return outcomes, client.query(Key.QUERY_PUBLISHER_SEQUENCE, reference), contents(client)


def oversized_frame(client: Client) -> Any:
    """rstream ignores the negotiated frame size."""
    client.declare()
    return client.publish((number, sized(bytes(100_000))) for number in range(30))


def confirm_of_repeated_ids(client: Client) -> Any:
    """The Rust client drops the rest of a frame after a repeated id."""
    client.declare(0, "a")
    client.send(Key.PUBLISH, 0, [(number.to_bytes(8), sized(b"")) for number in (0, 0, 1, 1)])
    confirm = client.take(Key.PUBLISH_CONFIRM)
    confirm.number(1)
    ids = confirm.each(lambda: confirm.number(8))
    return len(ids) - len(set(ids))


def start_from(start: bytes, earlier: list[bytes], client: Client) -> Any:
    client.append(*earlier)
    code = client.subscribe(0, start)
    client.append(b"end")
    return code, client.read_through(b"end")


def credit(client: Client) -> Any:
    client.subscribe(0, credit=1)
    client.append(b"a")
    first = client.read_through(b"a")
    without_credit = contents(client), list(client.delivered[0])
    client.send(Key.CREDIT, 0, b"\0\1")
    return first, without_credit, client.read_through(b"end")


def credit_of_no_subscription(client: Client) -> Any:
    client.send(Key.CREDIT, 7, b"\0\1")
    return client.take(Key.CREDIT | RESPONSE).read()


def stats(messages: list[bytes], client: Client) -> Any:
    client.append(*messages)
    return client.stats()


def store(reference: str, stream: str | None, client: Client) -> Any:
    client.send(Key.STORE_OFFSET, reference, stream or client.stream, (5).to_bytes(8))
    client.append(b"barrier")
    return client.query(Key.QUERY_OFFSET, reference, stream)


def deletion(use: Case, is_own: bool, client: Client) -> Any:
    use(client)
    with closing(Client(client.side, 2).opened()) as other:
        code = (client if is_own else other).code(Key.DELETE, client.stream)
    update = client.take(Key.METADATA_UPDATE).read()
    return code, update, client.publish(ONE), client.code(Key.DELETE_PUBLISHER, 0), client.code(Key.UNSUBSCRIBE, 0)


def state_of_a_recreated_stream(client: Client) -> Any:
    client.declare(0, "a")
    client.publish(ONE)
    client.store("a", 0)
    client.code(Key.DELETE_PUBLISHER, 0)
    codes = client.code(Key.DELETE, client.stream), client.code(Key.CREATE, client.stream, {})
    with closing(Client(client.side, 2, client.stream).opened()) as other:
        return codes, other.query(Key.QUERY_OFFSET, "a"), other.query(Key.QUERY_PUBLISHER_SEQUENCE, "a"), contents(other)


def takeover(leave: Case, start: bytes, client: Client) -> Any:
    with closing(Client(client.side, 2, client.stream).opened()) as first:
        seen = [first.subscribe(0, NEXT, GROUP), first.answer_update(), client.subscribe(1, at_offset(1), GROUP)]
        client.append(b"a", b"b", b"c")
        seen += [first.read_through(b"c"), list(client.delivered[1]), len(client.frames[Key.CONSUMER_UPDATE]), leave(first)]
        return seen, client.answer_update(start), client.read_through(b"c", 1)


def super_stream(suffixes: str, keys: str, client: Client) -> Any:
    name, api = f"{client.stream}-super", client.side.api
    partitions, path = [f"{name}-{suffix}" for suffix in suffixes], f"/exchanges/{client.side.vhost}/{q(name)}"
    codes = [client.code(Key.CREATE_SUPER_STREAM, name, partitions, list(keys), {"max-age": "1h"}) for _ in range(2)]
    exchange = api.get(path).json
    bindings = api.get(f"{path}/bindings/source").json if "type" in exchange else []
    return {
        "create": codes,
        "exchange": [exchange.get(field) for field in ("type", "durable", "arguments")],
        "bindings": {binding["destination"]: (binding["routing_key"], binding["arguments"]) for binding in bindings},
        "partitions": client.names(Key.PARTITIONS, name),
        "routes": [sorted(client.names(Key.ROUTE, key, name)[1]) for key in "xy?"],
        "delete": (client.code(Key.DELETE_SUPER_STREAM, name), client.metadata(*partitions), api.get(path).status),
    }


def rebalance(client: Client) -> Any:
    name = f"{client.stream}-super"
    client.code(Key.CREATE_SUPER_STREAM, name, [f"{name}-0", f"{name}-1"], ["0", "1"], {})
    client.stream, group = f"{name}-1", GROUP | {"super-stream": name}
    seen: list[Any] = [client.subscribe(0, FIRST, group), client.answer_update()]
    seen += [client.subscribe(1, FIRST, group), client.answer_update(UNCHANGED), client.answer_update()]
    client.append(b"a")
    return seen, client.read_through(b"a", 1), list(client.delivered[0]), client.code(Key.UNSUBSCRIBE, 1), client.answer_update()


def mixed_group(client: Client) -> Any:
    name = f"{client.stream}-super"
    client.code(Key.CREATE_SUPER_STREAM, name, [f"{name}-0"], ["0"], {})
    return [client.subscribe(number, FIRST, GROUP | more, stream=f"{name}-0") for number, more in enumerate([{}, {"super-stream": name}])]


def login(user: str, password: str, mechanism: str, client: Client) -> Any:
    with closing(Client(client.side)) as other:
        return other.login(user, password, mechanism)


def open_missing_virtual_host(client: Client) -> Any:
    with closing(Client(client.side)) as other:
        return other.login(), other.tune(), other.code(Key.OPEN, "missing")


ARGUMENTS = {
    "max-length-bytes": ["1000", "0"],
    "max-age": ["7D", "10s"],
    "stream-max-segment-size-bytes": ["500000"],
    "initial-cluster-size": ["1", "0"],
    "queue-leader-locator": ["client-local", "balanced", "least-leaders", "random", "x"],
    "stream-filter-size-bytes": ["32", "15", "256"],
    "unknown": ["1"],
}
STARTS = {"first": FIRST, "last": LAST, "next": NEXT, "1": at_offset(1), "100": at_offset(100), "1970": at_time(0), "2100": at_time(41 * 10**11)}
IDS = [[[0], [0], [1]], [[5], [3], [5, 6]], [[1, 3, 2, 3, 4]], [[2**64 - 1], [1]]]

CASES: dict[str, Case] = {
    **{f"uses of {name}": partial(uses_of, name) for name in ("missing", "classic")},
    "uses of a stream": lambda client: uses_of(client.stream, client),
    **{f"create with {key}={value}": partial(create, {key: value}) for key, values in ARGUMENTS.items() for value in values},
    **{f"create {name!r:.12}": partial(create_named, name) for name in ("", "amq.s", "classic", "a b/ü", "a\nb")},
    "create again": lambda client: [client.code(Key.CREATE, client.stream, arguments) for arguments in ({}, {"max-age": "1h"})],
    "metadata of several": lambda client: [client.metadata(), client.metadata("missing", client.stream, client.stream)],
    "declare twice": lambda client: [client.declare(*given) for given in ((0, "a"), (0, "b"), (1, "a"), (2, ""), (3, ""))],
    "long publisher names": lambda client: [client.declare(0, "r" * 255), client.declare(1, "r" * 256)],
    "unknown ids": lambda client: [client.publish(ONE), client.code(Key.DELETE_PUBLISHER, 0), client.code(Key.UNSUBSCRIBE, 0)],
    **{f"ids {frames} of {reference!r}": partial(publish, reference, frames) for frames in IDS for reference in ("", "a")},
    "empty frame and message": lambda client: [client.declare(), client.publish([]), client.publish([(1, sized(b""))]), contents(client)],
    "oversized frame": oversized_frame,
    "batches": lambda client: [client.declare(), client.publish([(1, batch([b"a", b""])), (2, batch([b"c", b"d"], True))]), contents(client)],
    **{f"start at {name}": partial(start_from, start, [b"a", b"b", b"c"]) for name, start in STARTS.items()},
    **{f"start an empty stream at {name}": partial(start_from, start, []) for name, start in STARTS.items()},
    "subscribe twice": lambda client: [client.subscribe(), client.subscribe(), client.subscribe(stream="missing")],
    "subscribe without properties": lambda client: client.code(Key.SUBSCRIBE, 0, client.stream, FIRST, b"\0\1"),
    "long consumer name": lambda client: client.subscribe(0, FIRST, GROUP | {"name": "r" * 256}),
    "long name without a group": lambda client: client.subscribe(0, FIRST, {"name": "r" * 256}),
    "command versions": lambda client: client.call(Key.EXCHANGE_COMMAND_VERSIONS, []).read(),
    "credit": credit,
    "credit of no subscription": credit_of_no_subscription,
    "stats of an empty stream": partial(stats, []),
    "stats": partial(stats, [b"a", b"b", b"c"]),
    **{f"store with a name of {length} bytes": partial(store, "r" * length, None) for length in (0, 255, 256)},
    "store in no stream": partial(store, "a", "missing"),
    "group without a name": lambda client: client.subscribe(0, FIRST, {"single-active-consumer": "true"}),
    "takeover after a disconnect": partial(takeover, Client.close, at_offset(2)),
    "takeover after unsubscribe": partial(takeover, lambda client: client.code(Key.UNSUBSCRIBE, 0), UNCHANGED),
    "rebalance": rebalance,
    "members with and without a super stream": mixed_group,
    **{f"super stream {given}": partial(super_stream, *given) for given in (("cab", "xyz"), ("ab", "xx"), ("ab", "x"), ("aa", "xy"), ("", ""))},
    "super stream over a stream": lambda client: client.code(Key.CREATE_SUPER_STREAM, "over", [client.stream], ["0"], {}),
    "super stream with a reserved name": lambda client: client.code(Key.CREATE_SUPER_STREAM, "amq.super", ["part"], ["0"], {}),
    "partitions of a plain exchange": lambda client: [client.names(Key.PARTITIONS, "amq.direct"), client.names(Key.ROUTE, "0", "amq.direct")],
    "login again": lambda client: [client.authenticate("guest", "guest"), client.declare()],
    "unknown mechanism": partial(login, "guest", "guest", "OTHER"),
    "unknown command": lambda client: client.code(99),
    "truncated command": lambda client: client.code(Key.CREATE, b"\0\7a"),
    "close": lambda client: client.code(Key.CLOSE, b"\0\1", "OK"),
}
# In these cases, RabbitMQ answers from several processes, so they stay out of the gate.
UNORDERED: dict[str, Case] = {
    "confirm of repeated ids": confirm_of_repeated_ids,
    **{
        f"{'own' if is_own else 'foreign'} deletion after {use.__name__}": partial(deletion, use, is_own)
        for use in (Client.declare, Client.subscribe)
        for is_own in (True, False)
    },
    "state of a recreated stream": state_of_a_recreated_stream,
}
# RabbitMQ delays these answers by three seconds.
REFUSED_LOGINS: dict[str, Case] = {
    "login again with another mechanism": lambda client: client.authenticate("guest", "guest", "AMQPLAIN"),
    "unknown user": partial(login, "nobody", "secret", "PLAIN"),
    "missing virtual host": open_missing_virtual_host,
}
