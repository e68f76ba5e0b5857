"""The condition of a queue's delete holds at the moment of the deletion, on one node and on three."""

from contextlib import closing, nullcontext, suppress

import pytest
from harness.cluster import Cluster, ctl
from wire import Broker, Refused, Wire

pytestmark = pytest.mark.leveret_only


@pytest.fixture(scope="module", params=["one", "three"])
def nodes(request, launch, pytestconfig, tmp_path_factory):
    if request.param == "one":
        with launch("deletes", **{"leveret.worker_threads": 8}) as server:
            yield [server.start()]
    else:
        with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("deletes"))) as cluster:
            yield cluster.start().nodes


def channel_of(node):
    return Wire.opened(Broker.parse(node.url())).channel()


def test_publish_that_meets_the_delete_is_stored_returned_or_nacked(nodes, name):
    publisher, cleaner = channel_of(nodes[0]), channel_of(nodes[-1])
    publisher.confirm()
    for number in range(40):
        queue = publisher.declare(f"{name}-{number}", durable=True).queue
        channel = cleaner.wire.channel()
        channel.send("queue.delete", queue=queue, if_empty=True)
        publisher.publish("", queue, b"work", mandatory=True, delivery_mode=2)
        answer = publisher.next().name
        if answer == "basic.return":
            publisher.expect("basic.ack")
        with pytest.raises(Refused, match="not empty") if answer == "basic.ack" else nullcontext():
            channel.expect("queue.delete-ok")


def test_unacked_message_counts(nodes, name):
    worker = channel_of(nodes[0])
    worker.confirm()
    worker.declare(name, durable=True)
    worker.put(name, b"work")
    worker.get(name, no_ack=False)
    with pytest.raises(Refused, match="not empty"):
        channel_of(nodes[-1]).delete(name, if_empty=True)
    for flags in [], ["--dry-run"]:
        assert "not empty" in ctl(nodes[-1], "delete_queue", name, "--if-empty", *flags, code=1 if flags else 64)
    worker.ack(1)
    worker.delete(name, if_empty=True)


def test_transaction_that_meets_the_delete_is_stored_returned_or_fails(nodes, name):
    publisher, cleaner = channel_of(nodes[0]), channel_of(nodes[-1])
    for number in range(20):
        queue = publisher.declare(f"{name}-{number}", durable=True).queue
        worker, channel = publisher.wire.channel(), cleaner.wire.channel()
        worker.call("tx.select")
        worker.publish("", queue, b"work", mandatory=True, delivery_mode=2)
        channel.send("queue.delete", queue=queue, if_empty=True)
        worker.send("tx.commit")
        is_stored = False
        with suppress(Refused):
            is_stored = worker.next().name == "tx.commit-ok"
        with pytest.raises(Refused, match="not empty") if is_stored else nullcontext():
            channel.expect("queue.delete-ok")
