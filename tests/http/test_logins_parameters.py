"""The parameters that the HTTP backend gets from each protocol. RabbitMQ 4.2 sends the same."""

import pytest
from harness.any_client import Amqp091, Amqp10, Mqtt, Stomp, Stream
from harness.logins import service_settings, web_service
from harness.protocols import start_with_protocols


@pytest.fixture(scope="module")
def asked():
    return []


@pytest.fixture(scope="module")
def node(launch, asked):
    def answer(request):
        asked.append((request.route, request.parameters))
        return 200, "allow monitoring" if request.route == "/user" else "allow"

    with web_service(answer) as url:
        chain = {"auth_backends.1": "internal", "auth_backends.2": "cache", "auth_cache.cached_backend": "http", "auth_cache.cache_ttl": 3_600_000}
        node = start_with_protocols(launch, {**chain, **service_settings(url)})
        with node.server:
            yield node


@pytest.mark.leveret_only
@pytest.mark.parametrize("kind", [Amqp091, Amqp10, Mqtt, Stomp, Stream])
def test_requests_have_the_parameters_of_their_protocol(node, asked, kind):
    user = kind.__name__
    # The cache must not answer for another client id.
    for _ in range(2 if kind is Mqtt else 1):
        asked.clear()
        with kind(node, user, "tulip") as client:
            if kind is not Stream:
                client.publish("a.b", b"")
        own = {"client_id": client.id} if kind is Mqtt else {}
        named = {"vhost": "/"} if kind in (Mqtt, Stomp) else {}
        common = {"username": user, "vhost": "/", "tags": "monitoring"}
        assert ("/user", {"username": user, "password": "tulip", **named, **own}) in asked
        assert ("/vhost", {**common, "ip": "127.0.0.1", **own}) in asked
        if kind is not Stream:
            write = {**common, "name": "amq.topic", "permission": "write"}
            variables = {f"variable_map.{name}": value for name, value in {"username": user, "vhost": "/", **own}.items()}
            assert ("/resource", {**write, "resource": "exchange", **own}) in asked
            assert ("/topic", {**write, "resource": "topic", "routing_key": "a.b", **variables}) in asked


@pytest.mark.leveret_only
def test_in_process_logins_name_their_virtual_host(node, asked):
    message = {"routing_key": "", "payload": "", "payload_encoding": "string", "properties": {}}
    assert node.api.user("web", "tulip").post("/exchanges/%2F/amq.fanout/publish", message).status == 200
    uri = "amqp://shovel:tulip@"
    shovel = {"src-uri": uri, "src-queue": "from", "dest-uri": uri, "dest-queue": "to"}
    assert node.api.put("/parameters/shovel/%2F/s", {"value": shovel}).status == 201
    node.api.eventually("/shovels", lambda shovels: [shovel["state"] for shovel in shovels] == ["running"])
    assert b"leveret.vhost" not in node.api.get("/connections").body
    node.api.delete("/parameters/shovel/%2F/s")
    logins = {(parameters["username"], parameters.get("vhost")) for route, parameters in asked if route == "/user"}
    assert {login for login in logins if login[0] in ("web", "shovel")} == {("web", "/"), ("shovel", "/")}
