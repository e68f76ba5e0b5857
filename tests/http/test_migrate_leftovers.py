"""`leveret migrate` fails, and names the queues, while messages stay at the source."""

from contextlib import closing

import pika
import pytest
from harness.bridge import Bridge, rabbitmq_source, until
from harness.management import start
from test_migrate_live import Consumer, names, pair, publish, run  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.leveret_only

QUORUM = {"x-queue-type": "quorum"}
RETRY = {**QUORUM, "x-delayed-retry-type": "all", "x-delayed-retry-min": 3_600_000}
OWING = {**QUORUM, "x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish", "x-dead-letter-exchange": "missing"}


def take(connection, queue, arguments=None, requeue=None):
    """Puts three messages into a queue and gets them. They stay unacked unless `requeue` is given."""
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare(queue, durable=True, arguments=arguments)
    for number in range(3):
        channel.basic_publish("", queue, b"%d" % number)
        tag = channel.basic_get(queue)[0].delivery_tag
        if requeue is not None:
            channel.basic_reject(tag, requeue=requeue)
    channel.queue_declare(queue, passive=True)
    return channel


def test_messages_that_are_not_ready_fail_the_migration_and_its_dry_run(pair):
    old, _, bridge = pair
    with old.connect() as connection:
        take(connection, "retry", RETRY, requeue=True)
        take(connection, "owing", OWING, requeue=False)
        channel = take(connection, "held")
        channel.exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
        channel.queue_bind("held", "later")
        channel.basic_publish("later", "", b"", pika.BasicProperties(headers={"x-delay": 3_600_000}))
        stuck = ["/retry: 3 messages wait", "/owing: 3 messages wait", "/amq.delayed.later: 1 messages are delayed"]
        for options, code, lines in (
            ([], 1, [*stuck, "/held: 3 messages are unacked"]),
            (["--dry-run"], 1, [*stuck, "/held has 3 unacked"]),
            (["--dry-run", "--live"], 0, stuck),
        ):
            done = run(*bridge.migrate, *options)
            assert done.returncode == code, done
            assert [line for line in lines if line not in done.stdout] == [], done.stdout


def test_rerun_moves_messages_that_were_paused_or_unacked(pair):
    old, new, bridge = pair
    with old.connect() as connection:
        take(connection, "held").queue_declare("paused", durable=True, auto_delete=True)
        publish(old, "", "paused", range(3))
        assert old.api.put("/queues/%2F/paused/pause").status < 300
        done = run(*bridge.migrate)
        assert done.returncode == 1
        assert "/paused: 3 messages are in a paused queue" in done.stdout
    old.api.delete("/queues/%2F/paused/pause")
    assert run(*bridge.migrate).returncode == 0
    assert [queue["messages"] for queue in new.api.get("/queues").json] == [3, 3]


def test_messages_of_skipped_queues_fail_the_migration_unless_they_may_stay(pair):
    old, _, bridge = pair
    reply = "reply_" + "a" * 32
    with old.connect() as connection:
        for queue, arguments in ("log", {"x-queue-type": "stream"}), (reply, None):
            connection.channel().queue_declare(queue, durable=True, arguments=arguments)
            publish(old, "", queue, range(20))
    done = run(*bridge.migrate)
    assert done.returncode == 1, done
    assert f"/{reply}: 20 messages are left out" in done.stdout
    assert "/log: 20 messages are left out" in done.stdout
    assert [run(*bridge.migrate, *words).returncode for words in (["--dry-run"], ["--leave-skipped"])] == [1, 0]


@pytest.mark.parametrize("limit", ["max-length", "max-length-bytes"])
def test_limit_of_the_destination_drops_messages_only_if_that_is_allowed(pair, limit):
    old, new, bridge = pair
    Consumer(old, "jobs").connection.close()
    publish(old, "", "jobs", range(10))
    new.api.put("/policies/%2F/short", {"pattern": "jobs", "definition": {limit: 4}})
    done = run(*bridge.migrate)
    assert done.returncode == 1, done
    assert f"its {limit} of 4 would drop" in done.stdout
    assert old.api.get("/queues/%2F/jobs").json["messages"] == 10
    assert run(*bridge.migrate, "--allow-drops").returncode == 0


def test_finish_keeps_a_twin_that_has_retries(pair):
    old, new, bridge = pair
    Consumer(new, "retry", arguments=RETRY).connection.close()
    with old.connect() as connection:
        bridge.start("--finish")
        until(lambda: "retry" in names(old, "queues"))
        take(connection, "retry", RETRY, requeue=True)
    assert bridge.wait() == 1
    bridge.expect("/retry: 3 messages wait")
    assert old.api.get("/queues/%2F/retry").json["messages"] == 3


@pytest.mark.timeout(900)
def test_late_statistics_of_rabbitmq_hide_no_message(launch, tmp_path):
    new = start(launch, "new")
    source = rabbitmq_source(tmp_path / "rabbitmq", collect_statistics_interval=600_000)
    with new.server, source as old, closing(Bridge(new.server.binary, old, new, tmp_path)) as bridge:
        for queue, arguments, requeue in ("classic", None, None), ("quorum", QUORUM, None), ("owing", OWING, False):
            assert run(*bridge.migrate).returncode == 0
            with old.connect() as connection:
                take(connection, queue, arguments, requeue).queue_declare("mine", exclusive=True)
                publish(old, "", "mine", [0])
                done = run(*bridge.migrate)
            assert done.returncode == 1, done
            assert f"/{queue}: 3 messages" in done.stdout
            assert "/mine: 1 messages are left out" in done.stdout
