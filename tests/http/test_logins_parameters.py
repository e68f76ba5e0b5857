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
