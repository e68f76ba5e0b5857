"""A firewall that refuses connections makes a running node look as if it had exited. That guess must destroy nothing."""

import contextlib
import subprocess

import pytest
from harness.cluster import ctl, name_of
from harness.servers import have
from harness.switches import missing_tool
from pauses import until
from wire import Broker, Wire

REFUSE_INCOMING = "tcp dport 25672 reject with tcp reset"
DROP_REPLIES = "tcp sport 25672 drop"


@contextlib.contextmanager
def firewall(nodes, at, *rules):
    """Applies rules to the packets that arrive at a node."""
    if not have("nft"):
        missing_tool("a firewall needs nft (Debian: nftables)")

    def nft(text):
        subprocess.run(["ip", "netns", "exec", nodes.network.namespaces[at], "nft", "-f", "-"], input=text, text=True, check=True)

    nft("table ip wall {\nchain in {\ntype filter hook input priority 0;\n" + "\n".join(rules) + "\n}\n}\n")
    try:
        yield
    finally:
        nft("delete table ip wall\n")


@contextlib.contextmanager
def refusing(nodes, at):
    """Resets and refuses the connections that the peers open to a node. Its own connections stay."""
    marks = {node: node.logged() for node in nodes if node is not nodes[at] and node.process}
    with firewall(nodes, at, REFUSE_INCOMING):
        until(lambda: all("node is gone" in node.all_log()[mark:] for node, mark in marks.items()), "the peers notice no refusal")
        yield


def confirming(node):
    channel = Wire.opened(Broker.parse(node.url())).channel()
    channel.confirm()
    return channel


def test_refused_node_keeps_its_lease_and_its_exclusive_queues(make, peer):
    if peer:
        pytest.skip("a promise of Leveret only")
    nodes = make(**{"cluster.minority_grace_ms": 8000, "cluster.queue_groups": 8})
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


def test_old_leader_answers_no_read_after_its_peers_have_elected_another(make, peer):
    if peer:
        pytest.skip("a promise of Leveret only")
    nodes = make(**{"cluster.minority_grace_ms": 8000})
    confirming(nodes[0]).declare("jobs", durable=True)
    name = ctl(nodes[0], "list_queues", "leader").split()[-1]
    leader = [name_of(node) for node in nodes].index(name)
    publisher, getter, counter = (confirming(nodes[at]) for at in ((leader + 1) % 3, leader, leader))
    publisher.put("jobs", b"first")
    assert getter.bodies("jobs") == [b"first"]
    # The old leader gets no packet from its peers, so its lease runs on.
    with firewall(nodes, leader, REFUSE_INCOMING, DROP_REPLIES):
        publisher.put("jobs", b"confirmed", b"confirmed")
        getter.send("basic.get", queue="jobs", no_ack=True)
        counter.send("queue.declare", queue="jobs", passive=True)
        getter.nothing()
        counter.nothing()
    assert getter.expect("basic.get-ok").body == b"confirmed"
    assert counter.expect("queue.declare-ok").message_count >= 1


def test_clients_continue_if_the_only_peer_cannot_connect_to_the_metadata_leader(make, peer):
    if peer:
        pytest.skip("a promise of Leveret only")
    nodes = make(**{"cluster.minority_grace_ms": 8000})
    leader = nodes.leader(0)
    follower, stopped = (at for at in range(3) if at != leader)
    here, there = confirming(nodes[leader]), confirming(nodes[follower])
    nodes.kill(stopped)
    with refusing(nodes, leader):
        here.declare("jobs", durable=True)
        here.put("jobs", b"from the leader")
        there.put("jobs", b"from the follower")
        here.consume("jobs", no_ack=True)
        assert [delivery.body for delivery in here.deliveries(2)] == [b"from the leader", b"from the follower"]
        until(lambda: "a peer cannot connect to this node" in nodes[leader].all_log(), "the leader does not warn")
    nodes.start()
