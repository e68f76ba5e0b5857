"""A guesser and a healthy service that share an address, as they do behind a proxy."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness.any_client import Amqp10, Amqp091, Mqtt, Stomp, Stream
from harness.protocols import start_with_protocols

pytestmark = pytest.mark.leveret_only
GUESSES_MAX, TURN_S = 20, 0.5
GENERATED = "Zb0kq7hJt2VxW9uLc4eYs1dN"


def http(node, user, password):
    assert node.api.user(user, password).get("/whoami").status == 200


def protocol(client):
    return lambda node, user, password: client(node, user, password).__exit__()


@pytest.fixture(scope="module", params=["stored users", "chain"])
def node(launch, request):
    chain = {"auth_backends.1": "cache", "auth_cache.cached_backend": "internal"} if request.param == "chain" else {}
    with (node := start_with_protocols(launch, chain)).server:
        yield node


def guess(node, user, number):
    return node.api.user(user, f"guess {number}").get("/whoami").status


def throttle(node, user, password):
    """Creates a user who logs in once, and whose password is then guessed until the throttle begins."""
    node.api.put(f"/users/{user}", {"password": password, "tags": "management"})
    node.api.put(f"/permissions/%2F/{user}", {"configure": ".*", "write": ".*", "read": ".*"})
    http(node, user, password)
    assert [guess(node, user, number) for number in range(GUESSES_MAX)] == [401] * GUESSES_MAX


def test_right_password_works_but_waits_as_a_guess_would(node):
    def seconds(user, log_in):
        throttle(node, user, "secret")
        start = time.monotonic()
        assert guess(node, user, "one more") == 429
        log_in(node, user, "secret")
        return time.monotonic() - start

    ways = {"http": http} | {client.label: protocol(client) for client in (Amqp091, Amqp10, Mqtt, Stomp, Stream)}
    with ThreadPoolExecutor(len(ways)) as pool:
        waits = dict(zip(ways, pool.map(seconds, ways, ways.values()), strict=True))
    # The node's clock counts whole milliseconds, and a session reads it once for each poll.
    assert min(waits.values()) > 0.9 * TURN_S, waits


def test_flood_of_guesses_does_not_lock_out_a_generated_password(node):
    throttle(node, "nova", GENERATED)
    with ThreadPoolExecutor(20) as pool:
        flood = [pool.submit(guess, node, "nova", f"flood {number}") for number in range(100)]
        flood[-1].result()
        protocol(Amqp091)(node, "nova", GENERATED)
    assert {attempt.result() for attempt in flood} == {429}
