"""The queues that `/metrics` names for the alerts."""

import pytest
from growth.client import Client, message
from harness.doctor import connect
from harness.federation import until
from harness.management import start
from harness.scrape import scrape, total

pytestmark = pytest.mark.leveret_only

PREFIX = "leveret_watched_queue_"
NAMED_MAX = 50


@pytest.fixture
def node(launch):
    managed = start(launch, "watched", channel_max=0)
    with managed.server:
        yield managed


def watched(node):
    """The values of each named queue, by the end of their metrics' names."""
    queues = {}
    for series in scrape(node.metrics):
        if series.name.startswith(PREFIX):
            queues.setdefault(series.labels["queue"], {})[series.name.removeprefix(PREFIX)] = series.value
    return queues


def consume_and_die(node, *queues):
    """A worker takes the one message of each queue, and ends without an ack."""
    worker = connect(node.server)
    for queue in queues:
        worker.consume(queue)
    worker.deliveries(len(queues))
    worker.wire.close()


def dead_letters_to(exchange, key=None):
    return {"x-dead-letter-exchange": exchange} | ({"x-dead-letter-routing-key": key} if key else {})


def test_queues_that_wait_for_a_consumer_are_named_and_parked_ones_are_not(node):
    client = connect(node.server)
    client.exchange("app")
    client.exchange("fallback", "fanout")
    client.exchange("behind", "topic")
    client.exchange("dlx", arguments={"alternate-exchange": "fallback"})
    client.call("exchange.bind", source="dlx", destination="behind", routing_key="any")
    waiting = {"never-started": dead_letters_to("app", "dead"), "held": dead_letters_to("dlx"), "lost": dead_letters_to("", "by-name"), "retried": {}}
    parked = {name: {} for name in ("by-key", "by-name", "by-alternate", "by-exchange", "notifications.info")}
    others = {
        "delay": {"x-message-ttl": 3_600_000} | dead_letters_to("", "retried"),
        "expiring": {"x-expires": 3_600_000},
        "stream": {"x-queue-type": "stream"},
    }
    for name, arguments in (waiting | parked | others).items():
        client.declare(name, durable=True, arguments=arguments)
        client.put(name, b"m")
    client.declare("empty", durable=True)
    for queue, exchange, key in ("never-started", "app", "work"), ("by-key", "app", "dead"), ("by-alternate", "fallback", ""), ("by-exchange", "behind", "#"):
        client.bind(queue, exchange, key)
    consume_and_die(node, "lost", "retried", "expiring")
    # An operator looks at a parked message.
    client.nack(client.get("by-name", no_ack=False).delivery_tag)
    client.consume("held")
    client.deliveries(1)

    until(lambda: total(scrape(node.metrics), "rabbitmq_queue_messages_unacked") == 1, "the messages are requeued")
    queues = watched(node)
    counts = {name: (it["messages_ready"], it["messages_unacked"], it["consumers"], it["deliveries_total"]) for name, it in queues.items()}
    assert counts == {"never-started": (1, 0, 0, 0), "held": (0, 1, 1, 1), "lost": (1, 0, 0, 1), "retried": (1, 0, 0, 1)}
    age = "oldest_message_age_seconds"
    until(lambda: watched(node)["held"][age] > queues["held"][age], "the held message ages")
    for path in "", "/per-object":
        assert total(scrape(node.metrics, path), "rabbitmq_queue_messages") == len(waiting | parked | others)


def check_dead_worker_among(node, count):
    """`count` queues have older messages, and no consumers."""
    client, names = Client(node.server.port), [f"q{number}" for number in range(count)]
    client.each("queue.declare", ({"queue": name} for name in [*names, "tasks"]))
    client.send(b"".join(map(message, [*names, "tasks"])), "tasks")
    client.close()
    consume_and_die(node, "tasks")
    until(lambda: watched(node).get("tasks", {}).get("messages_ready"), "the queue is named")
    assert set(watched(node)) == {*names[:NAMED_MAX], "tasks"}
    series = scrape(node.metrics)
    assert total(series, "leveret_watched_queues_omitted") == count - NAMED_MAX
    assert len([it for it in series if "queue" in it.labels]) == 5 * (NAMED_MAX + 1)


def test_named_queues_are_bounded_and_the_sum_of_stuck_messages_stays(node):
    count, stuck = NAMED_MAX + 10, "leveret_queue_messages_stuck"
    check_dead_worker_among(node, count)
    client = connect(node.server)
    for number in range(count):
        client.declare(f"stuck{number}", durable=True, arguments={"x-message-ttl": 0} | dead_letters_to("missing"))
        client.put(f"stuck{number}", b"m")
    client.put(f"stuck{count - 1}", b"m")
    until(lambda: total(scrape(node.metrics), stuck) == count + 1, "all letters are stuck")
    named = {it.labels.get("queue"): it.value for it in scrape(node.metrics) if it.name == stuck}
    assert (len(named), named[f"stuck{count - 1}"], named[None]) == (NAMED_MAX + 1, 2, 10)
    assert len([it for it in scrape(node.metrics, "/per-object") if it.name == stuck]) == count


@pytest.mark.timeout(900)
def test_dead_worker_is_named_among_150000_queues(node):
    check_dead_worker_among(node, 150_000)
