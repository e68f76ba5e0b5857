"""The deliveries in flight between distant nodes."""

import time

import pytest
from harness.cluster import Cluster, balance_leaders, equal_mirrors
from harness.distance import at_distance
from test_peer_bytes import declare
from test_total_bounds import ONE_GROUP, channel_of, number_of, send

pytestmark = pytest.mark.leveret_only

DEADLINE_S = 60
POOL_BYTES = 512 << 10
# A larger message would be read from the replica of the consumer's node.
COUNT, SIZE = 1000, 7000


@pytest.fixture(scope="module")
def distant(pytestconfig, tmp_path_factory):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("distance"), **ONE_GROUP)
    with at_distance(cluster, 0.04) as proxies:
        balance_leaders(cluster.nodes)
        yield cluster, proxies


@pytest.mark.parametrize("consumers", [1, 8])
def test_fast_connection_gets_more_than_its_pool_in_one_round_trip(distant, name, consumers):
    cluster, proxies = distant
    leader, follower, _ = declare(cluster, [name])
    send(channel_of(leader), "", name, COUNT, SIZE)
    equal_mirrors(cluster.nodes)
    channel, deadline = channel_of(follower), time.monotonic() + DEADLINE_S
    proxies.most_bytes = 0
    for number in range(consumers):
        channel.send("basic.consume", queue=name, consumer_tag=str(number), nowait=True)
    while True:
        assert sorted(number_of(channel.next(DEADLINE_S)) for _ in range(COUNT)) == list(range(COUNT))
        # The margin covers the messages that cross the limit.
        if proxies.most_bytes > 1.5 * POOL_BYTES:
            channel.wire.sock.close()
            return
        assert time.monotonic() < deadline, f"at most {proxies.most_bytes} bytes were in flight"
        channel.send("basic.nack", multiple=True, requeue=True)
