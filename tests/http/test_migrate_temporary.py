"""The bridge loses no message of an auto-delete or expiring queue that has a consumer on either broker."""

from contextlib import closing

import pytest
from harness.bridge import Bridge, rabbitmq_source, until
from harness.management import start
from test_migrate_live import Consumer, bound, names, pair, publish  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.leveret_only

PINS = "leveret-migrate.pins"
SPARE = "leveret-migrate.spare."
EXPIRES_MS = 3000


def outlast_expiry(side):
    Consumer(side, "clock", arguments={"x-expires": EXPIRES_MS + 500}).connection.close()
    until(lambda: "clock" not in names(side, "queues"))


def counts(side, queue):
    with side.connect() as connection:
        return connection.channel().queue_declare(queue, passive=True).method


def test_expiring_twins_outlast_a_stopped_bridge(pair):
    old, new, bridge = pair
    old.api.put("/policies/%2F/expiry", {"pattern": "^b$", "definition": {"expires": EXPIRES_MS}})
    readers = Consumer(new, "a", arguments={"x-expires": EXPIRES_MS}), Consumer(old, "b")
    bridge.start()
    bridge.close()
    publish(old, "", "a", [0])
    publish(new, "", "b", [0])
    outlast_expiry(old)
    assert {"a", "b"} <= names(old, "queues") & names(new, "queues")
    bridge.start()
    assert [reader.wait_for([0]) for reader in readers] == [[0], [0]]
    for side in old, new:
        assert bound(side, PINS) == {"a", "b"}


def test_auto_delete_queue_ends_with_its_last_consumer_on_both_brokers(pair):
    old, new, bridge = pair
    leaving, staying = (Consumer(side, "work", auto_delete=True) for side in (new, old))
    bridge.start()
    publish(new, "", "work", range(150))
    bridge.close()
    leaving.connection.close()
    publish(new, "", "work", [150])
    assert counts(new, "work").message_count == 151
    bridge.start()
    assert staying.wait_for(range(151)) == list(range(151))
    staying.connection.close()
    until(lambda: "work" not in names(old, "queues") | names(new, "queues"))


def anchor_takes_the_backlog_of_the_last_consumer(old, new, bridge):
    leaving, staying = (Consumer(side, "work", "jobs", auto_delete=True) for side in (old, new))
    bridge.start()
    until(lambda: counts(old, "work").consumer_count == 2)
    publish(old, "", "work", range(70))
    publish(old, "jobs", "", range(70, 150))
    leaving.connection.close()
    publish(old, "", "work", [150])
    staying.wait_for(range(151))
    until(lambda: counts(old, SPARE + "work").message_count == 0)
    bridge.stop()
    publish(old, "", "work", [151])
    bridge.start()
    assert staying.wait_for([151]) == list(range(152))
    bridge.stop()
    staying.connection.close()


def spares_restore_deleted_queues(old, new, bridge):
    leaving, staying = (Consumer(side, "left", "all", auto_delete=True) for side in (old, new))
    reader = Consumer(new, "expired", "all", {"x-expires": EXPIRES_MS})
    bridge.start()
    bridge.close()
    publish(old, "all", "", range(5))
    leaving.connection.close()
    until(lambda: not {"left", "expired"} & names(old, "queues"))
    publish(old, "all", "", range(5, 10))
    with old.connect() as connection:
        connection.channel().queue_declare("left", durable=True, auto_delete=True)
    bridge.start("--finish")
    assert bridge.wait() == 0
    assert staying.wait_for(range(10)) == reader.wait_for(range(10)) == list(range(10))
    for side in old, new:
        until(lambda side=side: not any(name.startswith("leveret-migrate.") for name in names(side, "queues") | names(side, "exchanges")))


SCENARIOS = [anchor_takes_the_backlog_of_the_last_consumer, spares_restore_deleted_queues]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_source_that_ignores_pins(pair, scenario):
    # The exchange pins nothing, because it is not internal.
    pair[0].api.put(f"/exchanges/%2F/{PINS}", {"type": "fanout"})
    scenario(*pair)


@pytest.mark.timeout(900)
def test_rabbitmq_as_the_source(launch, tmp_path):
    new = start(launch, "new")
    with new.server, rabbitmq_source(tmp_path / "rabbitmq") as old, closing(Bridge(new.server.binary, old, new, tmp_path)) as bridge:
        for scenario in SCENARIOS:
            scenario(old, new, bridge)
