"""`leveret check-upgrade` beside the binary of the previous release. Collected as `test_rolling_upgrade.py` is."""

import json
import subprocess

import pika
import pytest
from harness.authority import Authority
from harness.cluster import Cluster, ctl, name_of, rows
from harness.federation import channel_to, until
from harness.servers import Leveret, free_port
from test_rolling_upgrade import closing, new, old  # noqa: F401

pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(3600)]


@pytest.fixture
def check(new):  # noqa: F811
    def run(node, code, settings=None, data_dir=None):
        sets = [f"--set={key}={value}" for key, value in (settings or node.settings).items()]
        words = [new, "check-upgrade", "--data-dir", data_dir or node.data_dir, *sets]
        done = subprocess.run(words, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    return run


def shovel(node, name, **keys):
    ctl(node, "set_parameter", "shovel", name, json.dumps({"src-uri": "amqp://guest@", "src-queue": name, **keys}))


def test_cluster_is_told_what_to_change_and_then_passes(old, check, tmp_path, closing):  # noqa: F811
    nodes = closing(Cluster(old, tmp_path, **{"cluster.queue_groups": 1})).start().nodes
    first = nodes[0]
    assert "cannot detect" in check(first, code=0)

    ctl(first, "add_user", "ann", "secret")
    ctl(first, "set_permissions", "ann", ".*", ".*", ".*")
    channel = channel_to(first.url().replace("guest:guest", "ann:secret"))
    channel.queue_declare("jobs", durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "amq.fanout"})
    channel.queue_declare("held", durable=True)
    for queue in "jobs", "held":
        channel.basic_publish("", queue, b"x", pika.BasicProperties(delivery_mode=2))
    ctl(first, "set_permissions", "ann", ".*", "^jobs$", ".*")
    remote = f"127.0.0.1:{free_port()}"
    shovel(first, "held", **{"dest-uri": "amqp://", "dest-exchange": "amq.direct"})
    shovel(first, "plain", **{"dest-uri": f"amqp://u:s3cret@{remote}?verify=verify_peer", "dest-queue": "q"})
    ctl(first, "set_parameter", "federation-upstream", "far", json.dumps({"uri": f"amqps://u:s3cret@{remote}?depth=1"}))
    until(lambda: any(row["messages_dlx"] for row in rows(first, "list_queues", "messages_dlx")), "the letter is stuck")
    until(lambda: "blocked" in ctl(first, "shovel_status"), "the shovel is blocked")

    said = check(nodes[1], code=1)
    restart, finalize, later = said.split("\n\n")[1:4]
    assert "queue 'jobs' in vhost '/' has stuck dead letters (1)" in restart
    assert "shovel 'plain' in vhost '/' will stop connecting" in restart
    assert "federation-upstream 'far' in vhost '/' will obey `depth`" in restart
    assert "user 'ann' in vhost '/': It has built the dead-letter route from queue 'jobs'" in finalize
    assert "shovel 'held' in vhost '/' keeps messages" in finalize
    assert "shovel 'held' in vhost '/' connects as the broker" in later
    assert "s3cret" not in said and "Not checked" not in said

    ctl(first, "set_permissions", "ann", ".*", ".*", ".*")
    for exchange, key in ("amq.fanout", ""), ("amq.direct", "held"):
        channel.queue_declare("target", durable=True)
        channel.queue_bind("target", exchange, key)
    ctl(first, "clear_parameter", "shovel", "plain")
    ctl(first, "clear_parameter", "federation-upstream", "far")
    until(lambda: not any(row["messages_dlx"] for row in rows(first, "list_queues", "messages_dlx")), "the letter has moved")
    until(lambda: "blocked" not in ctl(first, "shovel_status"), "the shovel runs")
    assert "At any time" in check(first, code=0)

    nodes[2].stop()
    until(lambda: name_of(nodes[2]) not in json.loads(ctl(first, "cluster_status", "--formatter", "json"))["running_nodes"], "the node is down")
    assert f"{name_of(nodes[2])} does not run" in check(first, code=1)
    assert "The check is incomplete" in check(nodes[2], code=69)


def test_settings_of_a_host_are_named(old, check, tmp_path, closing):  # noqa: F811
    port = free_port()
    ignored = {"ssl_options.reuse_sessions": "false", "log.syslog.ssl_options.depth": 1}
    node = closing(Leveret(old, tmp_path / "node", settings=ignored | {"management.tcp.port": port})).start()
    said = check(node, code=1)
    assert all(f"`{key}` had no effect" in said for key in ignored)
    assert "would not start: " in check(node, code=1, settings={"amqp10_client.ssl_options.depth": 1})

    certificate, key = Authority(tmp_path, "authority").server()
    secure = {"management.ssl.certfile": certificate, "management.ssl.keyfile": key}
    assert f"`management` will close its plain port {port}, and serve TLS on 15671" in check(node, code=1, settings=secure)

    (tmp_path / "empty/mnesia/rabbit@host/msg_stores").mkdir(parents=True)
    assert "RabbitMQ's data" in check(node, code=1, data_dir=tmp_path / "empty")
