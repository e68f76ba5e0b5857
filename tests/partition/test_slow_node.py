"""A node whose link is slow leads nothing until the link is well, and busy nodes still find a relay."""

import os
import subprocess
import time
from pathlib import Path

import pytest
from harness.benchmark import report_figure
from harness.cluster import name_of, status
from harness.servers import have
from harness.switches import missing_tool
from pauses import until


@pytest.mark.timeout(300)
def test_node_with_a_slow_link_leads_nothing_until_it_is_well(trial, peer):
    if peer:
        pytest.skip("a promise of Leveret only")
    if not os.path.exists("/dev/net/tun"):
        pytest.skip("the kernel has no TAP devices, which the slow link is made of")
    with trial(slow=True, **{"cluster.queue_groups": 2}) as run:
        slow = run.nodes.leader()
        asked, relay = run.nodes[(slow + 1) % 3], run.nodes.network.relays[slow]

        def leaders():
            return {group["leader"] for group in status(asked)["groups"]}

        with run.fault(f"50 ms each way to node {slow + 1}", slow):
            relay.set(50, 0, 0)
            begun = time.monotonic()
            run.until(lambda: not leaders() & {None, name_of(run.nodes[slow])}, "the slow node still leads")
            handover_s = time.monotonic() - begun
            report_figure("handover", handover_s, 5)
            assert "this node is much slower than its peers" in run.nodes[slow].log()
            run.load(3)
            assert name_of(run.nodes[slow]) not in leaders()
            relay.set()
        run.until(lambda: name_of(run.nodes[slow]) in leaders(), "the node gets no leadership back")
        run.accept()


@pytest.mark.timeout(300)
def test_busy_nodes_connect_through_a_relay(make, peer, tmp_path):
    if peer:
        pytest.skip("a promise of Leveret only")
    if not have("cc"):
        missing_tool("the preloaded library needs cc")
    library, late = tmp_path / "slow.so", tmp_path / "late"
    subprocess.run(["cc", "-shared", "-fPIC", Path(__file__).parents[1] / "cluster" / "slow.c", "-o", library], check=True)
    nodes = make(**{"cluster.queue_groups": 1})
    for node in nodes:
        assert node.stop() == 0
        node.start(["env", f"LD_PRELOAD={library}", f"LATE_WORKERS={late}"])
    marks = {at: nodes[at].logged() for at in (1, 2)}

    def since_relay(at):
        return nodes[at].all_log()[marks[at] :].partition("relaying through another node")[2]

    late.touch()
    nodes.network.set({(1, 2), (2, 1)})
    try:
        for at in marks:
            until(lambda at=at: f"node is up peer=node{4 - at}@" in since_relay(at), "no connection through node 1")
    finally:
        late.unlink()
        nodes.network.heal()
