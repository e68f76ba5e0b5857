"""A firewall that refuses connections makes a running node look as if it had exited. That guess must destroy nothing."""

import contextlib
import subprocess

import pytest
from harness.servers import have
from harness.switches import missing_tool
from pauses import until
from wire import Broker, Wire


@contextlib.contextmanager
def refusing(nodes, at):
    """Resets and refuses the connections that the peers open to a node. Its own connections stay."""
    if not have("nft"):
        missing_tool("a firewall needs nft (Debian: nftables)")

    def nft(text):
        subprocess.run(["ip", "netns", "exec", nodes.network.namespaces[at], "nft", "-f", "-"], input=text, text=True, check=True)

    marks = {node: node.logged() for node in nodes if node is not nodes[at]}
    nft("table ip wall {\nchain in {\ntype filter hook input priority 0;\ntcp dport 25672 reject with tcp reset\n}\n}\n")
    try:
        until(lambda: all("node is gone" in node.all_log()[mark:] for node, mark in marks.items()), "the peers notice no refusal")
        yield
    finally:
        nft("delete table ip wall\n")


def test_refused_node_keeps_its_lease_and_its_exclusive_queues(make, peer):
    if peer:
        pytest.skip("a promise of Leveret only")
    nodes = make(**{"cluster.minority_grace_ms": 8000})
    healthy, refused = (Wire.opened(Broker.parse(nodes[at].url())).channel() for at in (0, 2))
    healthy.declare("audit", durable=True)
    refused.declare("mine", exclusive=True)
    refused.confirm()
    refused.put("mine", b"kept")
    with refusing(nodes, 2):
        healthy.bind("audit", "amq.fanout")
        refused.publish("amq.fanout", "", b"after bind-ok")
    refused.expect("basic.ack")
    assert healthy.bodies("audit") == [b"after bind-ok"]
    assert refused.bodies("mine") == [b"kept"]
