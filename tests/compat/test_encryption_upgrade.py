"""Nodes and CLIs of this release and of the previous one encrypt their connections to each other."""

import os
import subprocess

import pika
import pytest
from harness.authority import Authority
from harness.cluster import Cluster, ctl, equal_mirrors, name_of
from harness.wiretap import wiretap
from test_rolling_upgrade import closing, new, old, restart_with  # noqa: F401

# ruff: noqa: F811
pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(3600)]


def replicate(cluster, body):
    with pika.BlockingConnection(pika.URLParameters(cluster.nodes[0].url())) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("q", durable=True)
        channel.basic_publish("", "q", body, pika.BasicProperties(delivery_mode=2))
    assert equal_mirrors(cluster.nodes)
    return body


def test_nodes_and_clis_with_generated_keys_connect_to_the_old_release(old, new, tmp_path, closing):
    cluster = Cluster(old, tmp_path, **{"cluster.queue_groups": 1})
    first = cluster.nodes[0]

    def command_with_cookie(binary):
        words = ["--node", f"{name_of(first)}:{cluster.ports[0]}", "--erlang-cookie", cluster.cookie.read_text(), "list_users"]
        done = subprocess.run([binary, "ctl", *words], env=os.environ | {"SYS_PREFIX": str(tmp_path)}, capture_output=True, text=True, timeout=60, check=False)
        return done.stdout + done.stderr

    with wiretap(cluster) as tap:
        closing(cluster).start()
        assert "guest" in command_with_cookie(new)
        for node in cluster.nodes:
            restart_with(node, new)
            assert not tap.has_seen(replicate(cluster, b"a private token"))
        assert "guest" in command_with_cookie(old) and "TLS: enabled" in ctl(first, "status")
        assert not tap.has_seen(b"list_users")


def test_nodes_with_certificates_connect_to_the_old_release(old, new, tmp_path, closing):
    authority = Authority(tmp_path / "authority", "between nodes")
    files = zip(("cacertfile", "certfile", "keyfile"), (authority.pem, *authority.server()), strict=True)
    cluster = closing(Cluster(old, tmp_path, **{f"cluster.ssl_options.{name}": path for name, path in files})).start()
    for node in cluster.nodes:
        restart_with(node, new)
        replicate(cluster, b"m")
