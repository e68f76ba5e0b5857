"""An exchange link of a cluster keeps its queue and its bindings on the upstream while nodes are paused or removed."""

import contextlib
import signal

import pytest
from harness.cluster import ctl, name_of
from harness.federation import PERSISTENT, bound, channel_to, federate, running, take
from harness.management import Three, start

pytestmark = pytest.mark.leveret_only


@pytest.fixture
def linked(launch, pytestconfig, tmp_path):
    """A cluster, and the upstream of its exchange `fed`, to which `inbox` is bound with the key `k`."""
    upstream = start(launch, "upstream")
    with upstream.server, contextlib.closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as three:
        three.start().whole()
        channel = channel_to(three.nodes[0].url())
        channel.exchange_declare("fed", "direct", durable=True)
        channel.queue_declare("inbox", durable=True)
        channel.queue_bind("inbox", "fed", "k")
        channel.connection.close()
        federate(three.apis[0], "%2F", upstream.server.url())
        running(three.apis[0], "%2F")
        yield three, upstream


def test_link_keeps_its_queue_when_the_node_that_named_the_cluster_is_removed(linked):
    three, upstream = linked
    name = three.apis[0].get("/cluster-name").json["name"]
    three.apis[0].eventually("/global-parameters/internal_default_cluster_name", bool)
    first = [name_of(node) for node in three.nodes].index(name)
    survivor = three.managed(first - 1)
    three.nodes[first].stop()
    ctl(survivor.server, "forget_cluster_node", name)
    survivor.api.eventually("/nodes", lambda nodes: len(nodes) == 2)
    assert survivor.api.get("/cluster-name").json["name"] == name
    running(survivor.api, "%2F")
    channel_to(upstream.server.url()).basic_publish("fed", "k", b"after", PERSISTENT)
    assert take(channel_to(survivor.server.url()), "inbox")[2] == b"after"
    upstream.api.eventually("/queues", lambda queues: [queue["name"] for queue in queues] == [f"federation: fed -> {name}"])


def test_paused_node_does_not_undo_what_changed_meanwhile(linked):
    three, upstream = linked
    (link,) = running(three.apis[0], "%2F")
    paused = [name_of(node) for node in three.nodes].index(link["node"])
    other = three.managed(paused - 1)
    three.nodes[paused].signal(signal.SIGSTOP)
    try:
        other.api.eventually("/federation-links", lambda links: [each["node"] != link["node"] for each in links] == [True])
        channel = channel_to(other.server.url())
        assert other.api.delete("/policies/%2F/fed").status == 204
        for n in range(200):
            channel.exchange_declare(f"unrelated-{n}")
        federate(other.api, "%2F", upstream.server.url())
        channel.queue_bind("inbox", "fed", "new")
        bound(upstream.api, "%2F", "fed", ["k", "new"])
    finally:
        three.nodes[paused].signal(signal.SIGCONT)

    source, sent = channel_to(upstream.server.url()), set()

    def publish_until_back(links):
        for key in ("k", "new"):
            body = b"%d" % len(sent)
            source.basic_publish("fed", key, body, PERSISTENT, mandatory=True)
            sent.add(body)
        return [(each["node"], each["status"]) for each in links] == [(link["node"], "running")]

    other.api.eventually("/federation-links", publish_until_back)
    while sent:
        sent.discard(take(channel, "inbox")[2])
