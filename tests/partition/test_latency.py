"""Long round trips between all nodes slow the cluster down and cause no election."""

import os
import time

import pytest
from harness.benchmark import report_figure
from harness.confirms import await_balance, confirm_waits, declare, terms

ROUND_TRIP_S = 0.2


@pytest.mark.timeout(600)
def test_round_trips_of_200_ms_cause_no_election_and_a_confirm_takes_four(make, peer):
    if peer:
        pytest.skip("a promise of Leveret only")
    if not os.path.exists("/dev/net/tun"):
        pytest.skip("the kernel has no TAP devices, which the slow link is made of")
    nodes = make(slow=True)
    urls = [nodes[at].url() for at in range(3)]
    queues = declare(urls[0], 8)
    before = await_balance(nodes[0])
    # A round trip passes four relays between nodes, and two between a client and a node.
    for relay in nodes.network.relays:
        relay.set(ROUND_TRIP_S * 1000 / 4)
    time.sleep(8)
    assert terms(nodes[0]) == before, "idle groups held elections"
    waits = confirm_waits(urls, queues, 240, 10)
    p99_s = waits[len(waits) * 99 // 100] + ROUND_TRIP_S / 2
    median_s = waits[len(waits) // 2] + ROUND_TRIP_S / 2
    print(f"p99 of {len(waits)} confirms, for a client as far away as the nodes: {p99_s:.3f} s; median {median_s:.3f} s")
    assert terms(nodes[0]) == before
    assert waits[0] > ROUND_TRIP_S, "the links were not slow"
    report_figure("p99 of confirms", p99_s, 4 * ROUND_TRIP_S)
    assert "round trips to the other nodes are long" in nodes[0].all_log()

    nodes.kill(0)
    waits = confirm_waits(urls[1:], queues, 16, 1)
    print(f"the longest confirm after a kill: {waits[-1]:.2f} s")
    for relay in nodes.network.relays:
        relay.set()
    nodes.start()
