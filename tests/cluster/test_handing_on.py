"""A message stays at its source until its destination has it: refused transactions, queues that end, and `reject-publish-dlx`."""

import pytest
from wire import Refused

from test_dead_letters import channel_of, send

pytestmark = pytest.mark.leveret_only

FULL = {"x-max-length": 0, "x-overflow": "reject-publish"}


@pytest.fixture(params=["standalone", "cluster"])
def node(request, launch, cluster_of):
    if request.param == "cluster":
        yield cluster_of({"cluster.queue_groups": 2}).nodes[0]
    else:
        with launch("node").start() as node:
            yield node


def test_refused_transaction_settles_nothing(node):
    channel = channel_of(node)
    channel.declare("rejected", durable=True)
    # New queues take the groups in turn, so the source shares its group with some of the targets.
    targets = {f"full{at}": FULL for at in range(4)} | {"dlx": FULL | {"x-overflow": "reject-publish-dlx"}, "seen": {"x-message-deduplication": True}}
    for target, arguments in {"source": {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "rejected"}, **targets}.items():
        channel.declare(target, durable=True, arguments=arguments)
    headers = {"x-deduplication-header": "same"}
    send(channel, "", "seen", [0], headers=headers)
    send(channel, "", "source", range(3))
    for target in targets:
        worker = channel.wire.channel()
        worker.call("tx.select")
        first, second, third = (worker.get("source", no_ack=False).delivery_tag for _ in range(3))
        worker.publish("", target, b"result", delivery_mode=2, headers=headers)
        worker.ack(first)
        worker.reject(second, requeue=False)
        worker.nack(third, requeue=False)
        with pytest.raises(Refused, match="partial tx completion"):
            worker.call("tx.commit")
        assert channel.declare("source", passive=True).message_count == 3, target
    node.kill()
    node.start()
    assert channel_of(node).bodies("source") == [b"0 ", b"1 ", b"2 "]
    assert channel_of(node).bodies("rejected") == []
