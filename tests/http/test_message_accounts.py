"""Message accounts: each reason on one node and on three, the totals, restarts and changes of leader."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pika
import pytest
from harness import accounts
from harness.cluster import balance_leaders, ctl
from harness.management import Three, start
from harness.page import opened
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only


def terms(account):
    """The terms of an account that are not 0. Changes of leader cancel out in `carried`."""
    carried = account["inherited"] - account["handed_over"]
    every = {"received": account["received"], "carried": carried, "waiting": account["waiting"], **account["left"]}
    return {term: count for term, count in every.items() if count}


class Client:
    """A channel with confirms, and the API of the same node."""

    def __init__(self, node):
        self.node, self.api, self.connection = node, node.api, node.connect()
        self.channel = self.connection.channel()
        self.channel.confirm_delivery()

    def close(self):
        self.connection.close()

    def fill(self, queue, count, arguments=None, durable=True, **properties):
        self.channel.queue_declare(queue, durable=durable, arguments=arguments)
        for _ in range(count):
            with suppress(pika.exceptions.NackError):
                self.channel.basic_publish("", queue, b"0123456789", pika.BasicProperties(delivery_mode=2, **properties))

    def take(self, queue):
        return self.channel.basic_get(queue)[0].delivery_tag

    def shows(self, queue, **expected):
        self.api.eventually(f"/queues/%2F/{queue}?columns=message_account", lambda it: it and terms(it["message_account"]) == expected)

    def total(self, reason):
        return self.api.get("/overview").json["message_account"]["left"][reason]

    def total_reaches(self, reason, count):
        self.api.eventually("/overview?columns=message_account", lambda it: it["message_account"]["left"][reason] == count)


@pytest.fixture(scope="module")
def single(launch):
    node = start(launch, "accounts")
    with node.server:
        yield node


@pytest.fixture(scope="module")
def member(three):
    # A change of leader can count a refusal twice.
    balance_leaders(three.nodes)
    return three.managed(0)


@pytest.fixture(params=["single", "member"])
def client(request):
    with closing(Client(request.getfixturevalue(request.param))) as made:
        made.api.eventually("/overview", lambda it: "message_account" in it)
        yield made


def test_settlements_and_purge(client, name):
    channel = client.channel
    client.fill(name, 10, {"x-queue-type": "quorum", "x-delivery-limit": 1})
    channel.basic_ack(client.take(name))
    channel.basic_get(name, auto_ack=True)
    channel.basic_reject(client.take(name), requeue=False)
    for _ in range(2):
        channel.basic_reject(client.take(name))
    client.take(name)
    channel.queue_purge(name)
    client.shows(name, received=10, waiting=1, acknowledged=2, rejected=1, delivery_limit=1, purged=5)


def test_totals_keep_a_deleted_queue(client, name):
    deleted, acknowledged = client.total("deleted"), client.total("acknowledged")
    client.fill(name, 3)
    tag = client.channel.basic_consume(name, lambda *_: None, auto_ack=True)
    client.shows(name, received=3, acknowledged=3)
    client.channel.basic_cancel(tag)
    client.fill(name, 4)
    client.take(name)
    client.channel.queue_delete(name)
    client.total_reaches("deleted", deleted + 4)
    assert client.total("acknowledged") == acknowledged + 3
    client.fill(name, 1)
    client.shows(name, received=1, waiting=1)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"x-message-ttl": 1}, {"expired": 5}),
        ({"x-max-length": 2}, {"waiting": 2, "maxlen": 3}),
        ({"x-max-length": 2, "x-overflow": "reject-publish"}, {"waiting": 2, "maxlen": 3}),
        ({"x-max-length": 2, "x-overflow": "reject-publish-dlx"}, {"waiting": 2, "maxlen": 3}),
        ({"x-message-deduplication": True}, {"waiting": 1, "duplicate": 4}),
        ({"x-queue-type": "stream", "x-max-length-bytes": 400}, {"waiting": 2, "maxlen": 3}),
    ],
)
def test_rules_of_a_queue(client, name, arguments, expected):
    client.fill(name, 5, arguments, headers={"x-deduplication-header": "same"})
    client.shows(name, received=5, **expected)


def test_ack_takes_nothing_out_of_a_stream(client, name):
    client.fill(name, 3, {"x-queue-type": "stream"})
    client.channel.basic_qos(prefetch_count=1)
    deliveries = client.channel.consume(name, arguments={"x-stream-offset": "first"})
    client.channel.basic_ack(next(deliveries)[0].delivery_tag)
    last = next(deliveries)[0].delivery_tag
    client.shows(name, received=3, waiting=3)
    client.channel.basic_ack(last)


def test_dead_letter_arrives_or_is_unroutable(client, name):
    unroutable, target = client.total("unroutable"), f"{name}-target"
    arguments = {"x-message-ttl": 1, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": target, "x-dead-letter-strategy": "at-most-once"}
    client.fill(name, 2, arguments)
    client.shows(name, received=2, expired=2)
    client.fill(target, 0)
    client.fill(name, 3, arguments)
    client.shows(name, received=5, expired=5)
    client.shows(target, received=3, waiting=3)
    client.channel.basic_publish("", "nowhere", b"")
    client.total_reaches("unroutable", unroutable + 3)


def test_transaction_counts_at_its_commit(client, name):
    unroutable = client.total("unroutable")
    client.fill(name, 1)
    channel = client.connection.channel()
    channel.tx_select()
    tag = channel.basic_get(name)[0].delivery_tag
    for end in (channel.tx_rollback, channel.tx_commit):
        channel.basic_ack(tag)
        for key, mandatory in ((name, False), ("nowhere", False), ("nowhere", True)):
            channel.basic_publish("", key, b"", mandatory=mandatory)
        end()
    client.shows(name, received=2, waiting=1, acknowledged=1)
    client.total_reaches("unroutable", unroutable + 2)


def test_released_delay_is_moved(client, name):
    before = {reason: client.total(reason) for reason in ("moved", "expired", "unroutable")}
    client.fill(name, 0)
    client.channel.exchange_declare(name, "x-delayed-message", arguments={"x-delayed-type": "direct"})
    client.channel.queue_bind(name, name, "bound")
    for key in ("bound", "bound", "unbound"):
        client.channel.basic_publish(name, key, b"", pika.BasicProperties(headers={"x-delay": 20}))
    client.shows(name, received=2, waiting=2)
    for reason, more in (("moved", 3), ("expired", 0), ("unroutable", 1)):
        client.total_reaches(reason, before[reason] + more)


@pytest.mark.parametrize("mode", ["on-confirm", "no-ack"])
def test_shovel_moves(client, name, mode):
    client.fill(name, 5)
    client.channel.basic_ack(client.take(name))
    shovel = {"src-uri": "amqp://", "src-queue": name, "dest-uri": "amqp://", "dest-queue": f"{name}-to", "ack-mode": mode}
    assert client.api.put(f"/parameters/shovel/%2F/{name}", {"value": shovel}).status == 201
    client.shows(name, received=5, acknowledged=1, moved=4)
    client.shows(f"{name}-to", received=4, waiting=4)
    client.api.delete(f"/parameters/shovel/%2F/{name}")


def test_federation_link_moves(client, name):
    client.fill(name, 3)
    upstream = {"uri": client.node.server.url(), "queue": name}
    assert client.api.put(f"/parameters/federation-upstream/%2F/{name}", {"value": upstream}).status == 201
    assert client.api.put(f"/policies/%2F/{name}", {"pattern": f"^{name}-to$", "definition": {"federation-upstream": name}}).status == 201
    client.fill(f"{name}-to", 0)
    client.channel.basic_consume(f"{name}-to", lambda *_: None, auto_ack=True)
    client.shows(name, received=3, moved=3)
    client.shows(f"{name}-to", received=3, acknowledged=3)
    client.api.delete(f"/policies/%2F/{name}")


def test_page_shows_the_reasons_and_its_own_move(single, chromium, name):
    with closing(Client(single)) as client, opened(chromium, single.api.port) as page:
        client.fill(name, 5, {"x-max-length": 3})
        page.log_in()
        page.menu("Queues")
        page.open(f"queues/%2F/{name}")
        assert single.api.put(f"/queues/%2F/{name}-to").status == 201
        page.choose("Messages")
        page.act("move", Destination=f"{name}-to")
        page.agree("Move 3 messages")
        page.choose("Overview")
        expect(page.tab.get_by_role("table", name="by reason").locator("td")).to_have_text(list("030200000"))
        assert page.problems == []


def test_total_needs_the_monitoring_tag(single):
    single.api.put("/users/plain", {"password": "secret", "tags": "management"})
    overview = single.api.user("plain").get("/overview").json
    assert "queue_totals" in overview and "message_account" not in overview


def test_metrics_command_and_restart(launch):
    node = start(launch)
    with node.server:
        with closing(Client(node)) as client:
            client.fill("q", 5, {"x-max-length": 3})
        total = {"leveret_messages_received_total 5", "leveret_messages_waiting 3", 'leveret_messages_left_total{reason="maxlen"} 2'}
        own = {'leveret_queue_messages_waiting{vhost="/",queue="q"} 3', 'leveret_queue_messages_left_total{vhost="/",queue="q",reason="maxlen"} 2'}
        for path, expected in (("", total), ("/per-object", total | own), ("/detailed?family=queue_message_account", own)):
            assert set(node.metrics.send("GET", f"/metrics{path}").body.decode().splitlines()) & (total | own) == expected
        assert "5 received, 0 inherited, 3 waiting, 0 handed over, 2 maxlen" in ctl(node.server, "check_message_accounts")
        node.server.restart()
        client.shows("q", carried=3, waiting=3)


def test_harness_notices_a_missing_message(launch, monkeypatch):
    def one_more_received(reply, judge=accounts.judge):
        if reply["node"].startswith("miscounts"):
            reply["ok"]["report"]["value"]["message_account"]["received"] += 1
        return judge(reply)

    monkeypatch.setattr(accounts, "judge", one_more_received)
    with launch("node", **{"leveret.node_name": "miscounts@localhost"}).start() as server:
        ctl(server, "await_startup")
    assert len(accounts.finish()) == 1


@pytest.fixture
def cluster(pytestconfig, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as made:
        for node in made.nodes:
            node.settings["leveret.worker_threads"] = 8
        made.start().whole()
        yield made


def test_counts_stay_exact_over_changes_of_leader_and_end_with_their_node(cluster):
    queues = [f"q{at}" for at in range(8)]

    def move_leaders():
        for node in cluster.nodes[1:]:
            ctl(node, "drain")
            ctl(node, "revive")

    with closing(Client(cluster.managed(0))) as client, ThreadPoolExecutor() as pool:
        channel, acked, rounds = client.connection.channel(), [], 0
        for queue in queues:
            client.fill(queue, 0)
            channel.basic_consume(queue, lambda _, method, *__: acked.append(channel.basic_ack(method.delivery_tag)))
        moving = pool.submit(move_leaders)
        while not moving.done() or len(acked) < rounds * len(queues):
            if not moving.done() and len(acked) > (rounds - 50) * len(queues):
                rounds += 1
                for queue in queues:
                    channel.basic_publish("", queue, b"")
            client.connection.process_data_events(0.001)
        moving.result()
        channel.close()
        for queue in queues:
            client.fill(queue, 1)
            client.shows(queue, received=rounds + 1, waiting=1, acknowledged=rounds)
    first = json.loads(ctl(cluster.nodes[0], "check_message_accounts", "--formatter", "json"))["message_account"]
    cluster.nodes[0].kill()
    total = cluster.apis[1].eventually("/overview", lambda it: it["message_account"]["waiting"] == len(queues))["message_account"]
    assert total["left"]["acknowledged"] == len(acked) - first["left"]["acknowledged"]


def test_messages_of_a_lost_group_are_damaged(cluster):
    with closing(Client(cluster.managed(2))) as client:
        client.fill("q", 4, durable=False)
    # The check also waits until the surviving replica has applied the messages.
    ctl(cluster.nodes[2], "check_mirrors")
    for node in cluster.nodes[:2]:
        node.kill()
        node.boot_id = "after the power cut"
    cluster.start()
    client.total_reaches("damaged", 4)
