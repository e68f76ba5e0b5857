"""`leveret.compatibility = rabbitmq-4.3`. Each case returns what a client sees, and names what RabbitMQ 4.3 returns.

The gate checks Leveret against those values. The other tests need RabbitMQ 4.3: they check the values themselves, and compare random steps.
"""

import re
import time

import pytest
from harness import amqp10 as a
from harness.management import q
from proton import symbol, timestamp

from judge import brokers, queue_scenario
from judge.amqp091 import Client
from judge.amqp10_peer import Peer
from judge.amqp10_types import number
from judge.test_amqp10_links import symbols

QUORUM = {"x-queue-type": "quorum"}
SETTINGS = {"channel_tx_message_max": 2}
CASES = []

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="session")
def rabbitmq(binary, tmp_path_factory):
    with brokers.rabbitmq(tmp_path_factory.mktemp("rabbitmq"), SETTINGS, version="4.3") as nodes:
        yield nodes


@pytest.fixture(scope="session")
def leveret(request, binary, tmp_path_factory):
    with brokers.leveret(binary, tmp_path_factory.mktemp("leveret"), request.param, SETTINGS | brokers.LEVERET_43_SETTINGS) as nodes:
        yield nodes


def returns(expected):
    return lambda case: CASES.append(pytest.param(case, expected, id=case.__name__))


def counts(delivery):
    return tuple(delivery.get("headers", {}).get(name, (None, None))[1] for name in ("x-acquired-count", "x-delivery-count"))


def consuming(side, arguments=None):
    """A client that consumes a new quorum queue with one message."""
    client = Client(side, 1)
    client.declare("q", QUORUM | (arguments or {}))
    client.publish("", "q", b"job")
    client.call("basic.consume", queue="q")
    return client


def requeue(client, method):
    (delivery,) = client.receive()
    client.call(method, delivery_tag=delivery["delivery_tag"], requeue=True)
    return counts(delivery)


def permit(side, **patterns):
    rights = dict.fromkeys(("configure", "write", "read"), "^$") | patterns
    assert side.api.put(f"/permissions/{side.vhost}/guest", rights).status < 300


@returns([(None, None), (29, None), (30, None), (50, 20), "delivery_limit"])
def only_rejects_use_up_the_default_limit(side):
    watcher = Client(side)
    watcher.declare("dead")
    watcher.call("basic.consume", queue="dead")
    client = consuming(side, {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
    seen = [requeue(client, method) for method in ["basic.nack"] * 30 + ["basic.reject"] * 21]
    return [seen[0], seen[29], seen[30], seen[-1], watcher.receive()[0]["headers"]["x-first-death-reason"][1]]


@returns([(1, None), (2, 1), (3, 2)])
def lost_channel_and_connection_count_but_recover_does_not(side):
    client = consuming(side)
    client.receive()
    client.call("basic.recover", requeue=True)
    seen = client.receive()
    for leave in lambda: client.call("channel.close", reply_code=200), client.reconnect:
        leave()
        client.call("basic.consume", queue="q")
        seen += client.receive()
    return list(map(counts, seen))


@returns([(None, None), ("long:1", None), ("long:2", "long:1")])
def amqp10_detach_is_no_failure_but_the_end_of_a_session_is(side):
    client, seen = Client(side), []
    client.declare("q", QUORUM)
    client.publish("", "q", b"job")
    with Peer(side, 1) as peer:
        for leave in lambda: peer.detach(0), peer.end, peer.end:
            peer.attach(0, True, "/queues/q")
            peer.flow(0, 1)
            annotations = peer.until("transfer")[-1]["message"]["annotations"]
            seen.append((annotations.get(":x-acquired-count"), annotations.get(":x-delivery-count")))
            leave()
    return seen


@returns(["published", "past", "timed", True])
def delivery_time_holds_back_a_modified_message_and_no_published_one(side):
    def now_ms():
        return int(time.time() * 1000)

    def annotations(at_ms):
        return {symbol("x-opt-delivery-time"): timestamp(at_ms)}

    def take(peer):
        delivery = peer.until("transfer")[-1]
        return number(delivery["id"]), delivery["message"]["body"][0]["value"]

    with Peer(side, 1) as peer:
        address = peer.declare("q", queue_type="quorum")
        first = a.encode(a.ANNOTATIONS, annotations(now_ms() + 3_600_000))
        peer.publish_to(address, first + a.encode(a.VALUE, "published"), a.encode(a.VALUE, "timed"), a.encode(a.VALUE, "past"))
        peer.attach(0, True, address)
        peer.flow(0, 5)
        (_, published), (timed, _), (past, _) = (take(peer) for _ in range(3))
        due_ms = now_ms() + 1500
        for delivery, at_ms in (timed, due_ms), (past, 1):
            peer.settle(delivery, delivery, a.described(a.MODIFIED, [False, False, annotations(at_ms)]))
        return [published, take(peer)[1], take(peer)[1], now_ms() >= due_ms]


@returns(([31, 200, 30, 5, None, 4, None, 3, 0], [5, 31, 200, 30, 4, 3, None, 0, None]))
def priorities_are_strict_and_a_classic_queue_has_no_default(side):
    client = Client(side)
    for queue, arguments in ("quorum", QUORUM), ("classic", {"x-max-priority": 5}):
        client.declare(queue, arguments)
        client.call("queue.bind", queue=queue, exchange="amq.fanout")
    for priority in None, 0, 4, 3, 5, None, 31, 200, 30:
        client.publish("amq.fanout", "", **({} if priority is None else {"priority": priority}))
    return tuple([message.get("priority") for message in client.drain(queue)[:-1]] for queue in ("quorum", "classic"))


@returns(({"0": 1, "4": 2, "31": 1}, 3, False, b"requeued"))
def requeued_message_goes_first_and_is_counted_apart(side):
    client = Client(side)
    client.declare("q", QUORUM)
    client.publish("", "q", b"requeued", priority=1)
    held = client.get("q", no_ack=False)
    for properties in {}, {"priority": 4}, {"priority": 0}, {"priority": 99}:
        client.publish("", "q", **properties)
    client.call("basic.nack", delivery_tag=held["delivery_tag"], requeue=True)
    queue = side.api.eventually(f"/queues/{side.vhost}/q", lambda queue: (queue.get("messages_ready"), queue.get("messages_ready_returned")) == (5, 1))
    return queue["messages_by_priority"], queue["messages_active_priorities"], "messages_ready_high" in queue, client.get("q")["body"]


@returns(("basic.cancel", (1, None), 1))
def timeout_cancels_a_quorum_consumer_and_spares_a_classic_one(side):
    side.api.put(f"/policies/{side.vhost}/p", {"pattern": "classic", "definition": {"consumer-timeout": 1}})
    spared = Client(side, 1)
    spared.declare("classic")
    spared.publish("", "classic")
    spared.call("basic.consume", queue="classic")
    spared.receive()
    _, ended = (client := consuming(side, {"x-consumer-timeout": 1000})).receive(2)
    client.call("basic.consume", queue="q")
    return ended["name"], counts(client.receive()[0]), spared.declare("classic", passive=True).get("consumer_count")


@returns([(404, 404)] * 3 + [(403, 403), "ACCESS_REFUSED - configure access to queue 'other'", ":amqp:unauthorized-access"])
def passive_declare_needs_any_permission(side):
    permit(side, configure="^c$", write="^w$", read="^r$")
    client = Client(side)
    codes = [(client.declare(name, passive=True)["code"], client.call("exchange.declare", exchange=name, passive=True)["code"]) for name in "cwrx"]
    with Peer(side) as peer:
        refusal = peer.request("GET", "/queues/other")[0]["error"]["condition"]
    return [*codes, client.declare("other", passive=True)["text"].partition(" in vhost")[0], refusal]


@returns("/queues/amq.dyn-judge-link0-")
def dynamic_queue_has_the_container_and_the_link_in_its_name(side):
    permit(side, configure=r"^amq\.dyn-", read=r"^amq\.dyn-")
    return dynamic_prefix(side)


def dynamic_prefix(side):
    with Peer(side) as peer:
        source = [None, None, symbol("link-detach"), None, True, *[None] * 5, symbols("temporary-queue")]
        return peer.attach(0, True, source)[0]["source"]["address"][:-22]


@returns([None, None, "PRECONDITION_FAILED - transaction has reached the maximum of 2 uncommitted publishes"])
def transaction_has_a_limit_on_its_publishes(side):
    client = Client(side, confirms=False)
    client.call("tx.select")
    client.publish("", "q")
    client.call("tx.commit")
    return [client.publish("", "q").get("text") for _ in range(3)]


@returns([(200, None), (200, None), (503, ["amqp/ssl"]), (503, ["https/web-mqtt"])])
def health_check_takes_a_list_of_protocols(side):
    lists = "amqp,http", "AMQP1-0,mqtt3.1.1,stomp12,ui", "amqp,amqps", "webmqtt+ssl"
    answers = [side.api.get(f"/health/checks/protocol-listener/{q(names)}") for names in lists]
    return [(answer.status, answer.json.get("missing")) for answer in answers]


@returns([["ab", r"b\",queue=\"ab"], ["ab"], [], 400, 400])
def detailed_metrics_are_filtered_by_queue(side):
    def scrape(query):
        path = f"/metrics/detailed?family=queue_coarse_metrics&vhost={side.vhost}&{query}"
        answer = side.node().metrics.send("GET", path)
        return sorted(set(re.findall(r',queue="((?:\\.|[^"])*)"', answer.body.decode()))) if answer.status == 200 else answer.status

    for name in "ab", 'b",queue="ab', "c":
        Client(side).declare(name)
    return list(map(scrape, ["queue=b", "queue=%5Ea", "queue=x", "queue=(", "queue=a&queue=b"]))


@returns(("4.3.", True))
def tools_see_the_version_and_its_feature_flag(side):
    return side.api.get("/overview").json["rabbitmq_version"][:4], "rabbitmq_4.3.0" in [flag["name"] for flag in side.api.get("/feature-flags").json]


@pytest.mark.parametrize(("case", "expected"), CASES)
def test_leveret(leveret, case, expected):
    with brokers.virtual_host("leveret", leveret, case.__name__) as side:
        assert case(side) == expected


def test_spared_consumer_is_listed_without_a_timeout(leveret):
    with brokers.virtual_host("leveret", leveret, "spared") as side:
        client = consuming(side, {"x-consumer-timeout": 600_000})
        client.declare("classic")
        client.call("basic.consume", queue="classic")
        consumers = side.api.eventually(f"/consumers/{side.vhost}", lambda consumers: len(consumers) == 2)
        assert {consumer["queue"]["name"]: consumer["consumer_timeout"] for consumer in consumers} == {"q": 600_000, "classic": 0}


def test_dynamic_queue_keeps_the_name_that_permissions_allow(leveret):
    with brokers.virtual_host("leveret", leveret, "generated") as side:
        permit(side, configure=".*", read=r"^amq\.gen-")
        assert dynamic_prefix(side) == "/queues/amq.gen-"


@pytest.mark.parametrize(("case", "expected"), CASES)
def test_rabbitmq(rabbitmq, case, expected):
    with brokers.virtual_host("rabbitmq", rabbitmq, case.__name__) as side:
        assert case(side) == expected


def test_documented_differences(both):
    def kept_under_a_byte_limit(client):
        client.declare("limited", QUORUM | {"x-max-length-bytes": 20})
        client.publish("", "limited", b"x", headers={"long": "h" * 30})
        return len(client.drain("limited")) - 1

    def flag_of_a_dead_letter(client):
        client.declare("dead")
        client.declare("q", {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
        client.publish("", "q")
        client.call("basic.reject", delivery_tag=client.get("q", no_ack=False)["delivery_tag"])
        client.call("basic.consume", queue="dead")
        return client.receive()[0]["redelivered"]

    def refusals(client):
        declares = [{"arguments": {"x-consumer-timeout": 1000}}, {"arguments": QUORUM | {"x-max-priority": 5}}]
        return ["code" in client.declare(f"q{at}", **fields) for at, fields in enumerate(declares)]

    clients = both.each(Client)
    assert list(clients.each(kept_under_a_byte_limit)) == [0, 1]
    assert list(clients.each(flag_of_a_dead_letter)) == [True, False]
    assert list(clients.each(refusals)) == [[True] * 2, [False] * 2]


class Scenario(queue_scenario.Scenario):
    """Avoids the differences of the test above."""

    policies = tuple(policy for policy in queue_scenario.Scenario.policies if "max-length-bytes" not in policy)

    def get_dead(self):
        excuses = {"amqp091.first-delivery-of-a-dead-letter": ["/redelivered"]}
        self.total -= "body" in self.clients.same("get dead", lambda client: client.get("dead"), excuses)


@pytest.mark.seeds(gate=3, long=60)
def test_random_operations_on_one_queue(both, seed):
    Scenario(both, seed).run(120)
