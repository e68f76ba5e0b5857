"""A rolling upgrade from release 0.6.0 turns on the encryption between nodes."""

import os
import subprocess

import pika
import pytest
import upgrade_steps
from harness.authority import Authority
from harness.cluster import Cluster, ctl, equal_mirrors, name_of
from harness.wiretap import wiretap
from previous_release import OLDEST_PEER
from test_rolling_upgrade import closing, new, restart_with, until  # noqa: F401

# ruff: noqa: F811
pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(3600)]


@pytest.fixture
def old():
    return str(OLDEST_PEER.binary())


def replicate(cluster, body):
    with pika.BlockingConnection(pika.URLParameters(cluster.nodes[0].url())) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("q", durable=True)
        channel.basic_publish("", "q", body, pika.BasicProperties(delivery_mode=2))
    assert equal_mirrors(cluster.nodes)
    return body


def test_upgraded_nodes_encrypt_at_once_and_refuse_plain_peers_after_the_finalize(old, new, tmp_path, closing):
    cluster = Cluster(old, tmp_path, **{"cluster.queue_groups": 1})
    first, second, third = cluster.nodes

    def command_with_cookie(binary):
        words = ["--node", f"{name_of(first)}:{cluster.ports[0]}", "--erlang-cookie", cluster.cookie.read_text(), "list_users"]
        done = subprocess.run([binary, "ctl", *words], env=os.environ | {"SYS_PREFIX": str(tmp_path)}, capture_output=True, text=True, timeout=60, check=False)
        return done.stdout + done.stderr

    with wiretap(cluster) as tap:
        closing(cluster).start()
        assert "guest" in command_with_cookie(new)
        for node in first, second:
            restart_with(node, new)
        assert tap.has_seen(replicate(cluster, b"for the old release"))
        assert "guest" in command_with_cookie(old) and "TLS: not required until" in ctl(first, "status")
        restart_with(third, new)
        assert not tap.has_seen(replicate(cluster, b"before the finalize"))
        restart_with(third, old)
        assert tap.has_seen(replicate(cluster, b"after a rollback"))
        restart_with(third, new)
        assert not any("rejected an inter-node connection: hello" in node.log() for node in cluster.nodes)

        until(lambda: "finalize_upgrade" in ctl(first, "doctor", code=None), "the finalize is due")
        upgrade_steps.run(first, upgrade_steps.FINALIZE)
        restart_with(first, new)
        assert not tap.has_seen(replicate(cluster, b"after the finalize"))
        assert "guest" in command_with_cookie(new) and "TLS: enabled" in ctl(first, "status")
        assert "plain connections are refused" in command_with_cookie(old)
        until(lambda: "plain connections are refused" in first.log(), "the node logs the refusal")


def test_nodes_with_certificates_connect_to_the_old_release(old, new, tmp_path, closing):
    authority = Authority(tmp_path / "authority", "between nodes")
    files = zip(("cacertfile", "certfile", "keyfile"), (authority.pem, *authority.server()), strict=True)
    cluster = closing(Cluster(old, tmp_path, **{f"cluster.ssl_options.{name}": path for name, path in files})).start()
    for node in cluster.nodes:
        restart_with(node, new)
        replicate(cluster, b"m")
