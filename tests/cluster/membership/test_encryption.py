"""Nodes that have only a list and a cookie encrypt their traffic."""

import contextlib
import json
import os
import subprocess

import pytest
from harness.cluster import Cluster, ctl, equal_mirrors, name_of
from harness.federation import PERSISTENT, channel_to, take
from harness.servers import StartFailed
from harness.wiretap import wiretap
from test_tls import authority, settings  # noqa: F401

pytestmark = pytest.mark.leveret_only


@pytest.fixture
def tapped(pytestconfig, tmp_path):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path, **{"cluster.queue_groups": 1})
    with wiretap(cluster) as tap, contextlib.closing(cluster):
        yield cluster.start(), tap
        print(cluster.report(20))


def send(cluster, body):
    """Passes a replicated message from the first node to the last."""
    channel = channel_to(cluster.nodes[0].url())
    channel.queue_declare("q", durable=True)
    channel.basic_publish("", "q", body, PERSISTENT)
    assert take(channel_to(cluster.nodes[-1].url()), "q")[2] == body
    assert equal_mirrors(cluster.nodes)


def requires_tls(node):
    return json.loads(ctl(node, "status", "--formatter", "json"))["inter_node_tls"]


def test_network_sees_neither_messages_nor_commands(tapped):
    cluster, tap = tapped
    send(cluster, b"a private token")
    first = cluster.nodes[0]
    remote = [first.binary, "ctl", "--node", f"{name_of(first)}:{cluster.ports[0]}", "--erlang-cookie", cluster.cookie.read_text()]
    subprocess.run([*remote, "add_user", "private-user", "private-password"], env=os.environ | {"SYS_PREFIX": str(cluster.base)}, check=True, timeout=60)
    assert "private-user" in ctl(cluster.nodes[2], "list_users")
    assert tap.has_seen(b"leveret-peer") and not tap.has_seen(b"private")
    assert requires_tls(first) and "TLS: enabled, with generated keys" in ctl(first, "status")


def test_each_change_of_the_protection_needs_only_rolling_restarts(tapped, authority):  # noqa: F811
    """The procedures of docs/operate/tls-nodes.md. A restarted node serves only once it has a majority."""
    cluster, tap = tapped
    certificates, off = settings(authority), {"cluster.encryption": "false"}
    optional = certificates | {"cluster.ssl_options.require_certificate": "false"}
    for number, step in enumerate([off, {}, optional, certificates, optional, {}]):
        for at, node in enumerate(cluster.nodes):
            assert node.stop() == 0
            node.settings = {key: value for key, value in node.settings.items() if key not in optional | off} | step
            node.start()
            send(cluster, body := b"private %d %d" % (number, at))
        assert tap.has_seen(body) == (step == off) != requires_tls(node)
    node.stop()
    node.settings |= certificates | off
    with pytest.raises(StartFailed, match="contradicts the certificate"):
        node.start()
