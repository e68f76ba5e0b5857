"""Recent-history and JMS exchanges in the stored data of version 8 and later: writing them, and checking them."""

from stored_data import Nodes

VHOST = "history"


def publish(nodes: Nodes, name: str, bodies: str) -> None:
    for body in bodies:
        message = {"routing_key": "", "payload": body, "payload_encoding": "string", "properties": {"delivery_mode": 2, "headers": {"body": body}}}
        assert nodes.apis[0].post(f"/exchanges/{VHOST}/{name}.jms/publish", message).status == 200


def write(nodes: Nodes, name: str) -> None:
    """Fills a history of three messages, through a selector that leaves out `x`."""
    api = nodes.apis[0]
    assert api.put(f"/vhosts/{VHOST}").status in (201, 204)
    assert api.put(f"/exchanges/{VHOST}/{name}", {"type": "x-recent-history", "durable": True, "arguments": {"x-recent-history-length": 3}}).status == 201
    assert api.put(f"/exchanges/{VHOST}/{name}.jms", {"type": "x-jms-topic", "durable": True}).status == 201
    selector = {"rjms_erlang_selector": """{'<>',{'ident',<<"body">>},<<"x">>}."""}
    assert api.post(f"/bindings/{VHOST}/e/{name}.jms/e/{name}", {"arguments": selector}).status == 201
    publish(nodes, name, "abcd")


def check(nodes: Nodes, names: list[str]) -> None:
    """Each history has its messages, and its selector and its length still apply."""
    for name in names:
        publish(nodes, name, "xe")
        channel = nodes.connect(0, vhost=VHOST).channel()
        channel.declare(name, exclusive=True)
        channel.bind(name, name)
        assert b"".join(channel.bodies(name)) == b"cde", name
        channel.wire.close()
