"""One Prometheus watches three nodes of each broker, and the same alerts must fire.

The rules have the conditions of the Cluster Operator's alerts on the broker's own metrics, with windows of seconds instead of minutes.
"""

import json
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress

import pika
import pytest
from harness import rabbitmq4
from harness.management import DEADLINE_S, Api, q
from harness.servers import free_port, have
from harness.switches import missing_tool

from judge import brokers, differences

# `~` stands for `rabbitmq_`. `@` keeps a series only if its node has an identity, as the operator's joins do.
RULES = {
    "QueueHasNoConsumers": "(~detailed_queue_messages > 0 and ~detailed_queue_consumers == 0)@",
    "QueueIsGrowing": "(avg_over_time(~detailed_queue_messages[4s]) - avg_over_time(~detailed_queue_messages[4s] offset 2s) > 1)@",
    "MemoryAlarm": "max_over_time(~alarms_memory_used_watermark[3s])@ > 0",
    "DiskAlarm": "max_over_time(~alarms_free_disk_space_watermark[3s])@ > 0",
    "FileDescriptorAlarm": "max_over_time(~alarms_file_descriptor_limit[3s])@ > 0",
    "FileDescriptorsNearLimit": "(max_over_time(~process_open_fds[3s]) / ~process_max_fds)@ > 0.8",
    "LowDiskPredicted": "(predict_linear(~disk_space_available_bytes[10s], 1) < ~disk_space_available_limit_bytes)@",
    "ConnectionChurn": "sum by (job) ((rate(~connections_opened_total[4s]) + rate(~connections_closed_total[4s]))@) "
    "/ (sum by (job) (~connections@) >= 10) > 0.1",
    "UnroutableMessages": "(increase(~channel_messages_unroutable_dropped_total[4s]) + increase(~channel_messages_unroutable_returned_total[4s]))@ >= 1",
    "MissingLinks": "count by (job) (erlang_vm_dist_node_state@ == 3) < count by (job) (~build_info@) * (count by (job) (~build_info@) - 1)",
    # Kubernetes tells the operator's rules about a dead node. These two take its place.
    "NodeDown": 'up{endpoint="aggregated"} == 0',
    "PeerUnreachable": "~unreachable_cluster_peers_count@ > 0",
}
# The scrapes of the operator's ServiceMonitor.
ENDPOINTS = {"aggregated": ("/metrics", {}), "detailed": ("/metrics/detailed", {"family": ["queue_coarse_metrics", "queue_metrics"]})}
JOIN = " * on (job, instance) group_left (rabbitmq_cluster) max by (job, instance, rabbitmq_cluster) (rabbitmq_identity_info)"


def expanded(expression):
    return expression.replace("~build_info", '~build_info{endpoint="aggregated"}').replace("~", "rabbitmq_").replace("@", JOIN)


@contextmanager
def prometheus(folder, clusters):
    """Gives the API of a Prometheus that scrapes the clusters and evaluates the rules."""
    jobs = [
        {
            "job_name": f"{name}-{endpoint}",
            "metrics_path": path,
            "params": params,
            "static_configs": [{"targets": [f"127.0.0.1:{it.metrics.port}" for it in nodes], "labels": {"job": name, "endpoint": endpoint}}],
        }
        for name, nodes in clusters.items()
        for endpoint, (path, params) in ENDPOINTS.items()
    ]
    rules = [{"alert": name, "expr": expanded(expression)} for name, expression in RULES.items()]
    (folder / "rules.yml").write_text(json.dumps({"groups": [{"name": "brokers", "rules": rules}]}))
    config = {"global": {"scrape_interval": "1s", "evaluation_interval": "1s"}, "rule_files": ["rules.yml"], "scrape_configs": jobs}
    (folder / "prometheus.yml").write_text(json.dumps(config))
    api = Api(free_port(), None)
    command = ["prometheus", f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data", f"--web.listen-address=127.0.0.1:{api.port}"]
    with (folder / "prometheus.log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            api.eventually("/v1/query?query=up", lambda it: len(it["data"]["result"]) == 12)
            yield api
        finally:
            process.kill()


@contextmanager
def rabbitmq_cluster(folder):
    """Three nodes that share a cookie and an epmd."""
    rabbitmq4.install()
    with ExitStack() as stack:
        servers = [stack.enter_context(rabbitmq4.RabbitMQ4(folder / f"rabbitmq{at}", settings=dict(brokers.RABBITMQ_SETTINGS))) for at in range(3)]
        nodes = [brokers.Node(server) for server in servers]
        for node, server in zip(nodes, servers, strict=True):
            server.plugins = ("rabbitmq_management", "rabbitmq_prometheus")
            server.settings = {key: value for key, value in server.settings.items() if not key.startswith(("mqtt", "stomp", "stream"))}
            server.epmd_port, server.epmd = servers[0].epmd_port, servers[0].epmd
            server.data_dir.mkdir()
            (server.data_dir / ".erlang.cookie").write_text("alerts")
            (server.data_dir / ".erlang.cookie").chmod(0o600)
            server.start(wait=False)
            node.wait_serving()
            if server is not servers[0]:
                joined = node.ctl("join_cluster", f"test{servers[0].port}@localhost")
                assert joined.returncode == 0, joined
                node.wait_serving()
        yield nodes


class Cluster:
    """One broker, with the clients of the test."""

    def __init__(self, nodes, stack):
        self.nodes, self.stack = nodes, stack
        self.channel = self.connect(0).channel()
        self.channel.confirm_delivery()

    def connect(self, at):
        connection = pika.BlockingConnection(pika.URLParameters(self.nodes[at].server.url() + "?heartbeat=0"))
        self.stack.callback(close, connection)
        return connection

    def ctl(self, at, *words):
        done = self.nodes[at].ctl(*words)
        assert done.returncode == 0, done


def close(connection):
    with suppress(pika.exceptions.AMQPError):
        connection.close()


@pytest.mark.timeout(1200)
@pytest.mark.shows("prometheus.classic-queue-of-a-dead-node")
def test_same_alerts_fire_through_a_nodes_death(binary, tmp_path):
    if not have("prometheus"):
        missing_tool("prometheus is not installed")
    with ExitStack() as stack:
        nodes = {"rabbitmq": stack.enter_context(rabbitmq_cluster(tmp_path)), "leveret": stack.enter_context(brokers.leveret(binary, tmp_path / "leveret", 3))}
        watcher = stack.enter_context(prometheus(tmp_path, nodes))
        clusters = {name: Cluster(it, stack) for name, it in nodes.items()}

        def each(action):
            for cluster in clusters.values():
                action(cluster)

        def expect(*alerts, meanwhile=lambda cluster: None, only_leveret=()):
            """Waits until exactly these alerts fire for each broker."""
            wanted, deadline = {"rabbitmq": set(alerts), "leveret": {*alerts, *only_leveret}}, time.monotonic() + DEADLINE_S
            while True:
                each(meanwhile)
                firing = {name: set() for name in clusters}
                for it in watcher.get("/v1/alerts").json["data"]["alerts"]:
                    labels = it["labels"]
                    firing[labels["job"]].add(" ".join(labels[name] for name in ("alertname", "queue") if name in labels))
                if firing == wanted:
                    return
                assert time.monotonic() < deadline, firing
                time.sleep(0.2)

        def declare(cluster):
            # The last node leads both queues on RabbitMQ, and will die.
            with cluster.connect(2) as connection:
                for kind in ("classic", "quorum"):
                    connection.channel().queue_declare(kind, durable=True, arguments={"x-queue-type": kind})

        def publish(cluster, *keys):
            for key in keys * 3:
                cluster.channel.basic_publish("", key, b"job", pika.BasicProperties(delivery_mode=2))

        each(declare)
        expect()
        idle = ("QueueHasNoConsumers classic", "QueueHasNoConsumers quorum")
        expect(*idle, "QueueIsGrowing classic", "QueueIsGrowing quorum", meanwhile=lambda it: publish(it, "classic", "quorum"))
        expect(*idle, "UnroutableMessages", meanwhile=lambda it: publish(it, "nowhere"))
        each(lambda it: [it.connect(at % 2) for at in range(10)])
        expect(*idle)
        expect(*idle, "ConnectionChurn", meanwhile=lambda it: it.connect(1).close())

        each(lambda it: it.ctl(1, "set_vm_memory_high_watermark", "absolute", "1"))
        expect(*idle, "MemoryAlarm")
        each(lambda it: it.ctl(1, "set_vm_memory_high_watermark", "0.6"))
        each(lambda it: it.ctl(1, "set_disk_free_limit", "1000000GB"))
        expect(*idle, "DiskAlarm", "LowDiskPredicted")
        each(lambda it: it.ctl(1, "set_disk_free_limit", "1MB"))
        expect(*idle)

        each(lambda it: it.nodes[2].server.kill())
        down = ("NodeDown", "PeerUnreachable")
        expect(*down, idle[1], only_leveret=[idle[0]])
        differences.observe("prometheus.classic-queue-of-a-dead-node")
        expect(*down, idle[1], "QueueIsGrowing quorum", meanwhile=lambda it: publish(it, "quorum"), only_leveret=[idle[0]])

        each(lambda it: it.nodes[2].server.start())
        expect(*idle)
        each(lambda it: [it.channel.basic_consume(queue, print) for queue in ("classic", "quorum")])
        expect()
        # A rule without data would be silent on both brokers.
        for probe in ("(~process_open_fds / ~process_max_fds)@", "~alarms_file_descriptor_limit@", "erlang_vm_dist_node_state@ == 3"):
            series = watcher.get("/v1/query?query=" + q(f"count by (job) ({expanded(probe)})")).json["data"]["result"]
            assert [it["value"][1] for it in series] == ["6" if "dist" in probe else "3"] * 2, (probe, series)
        assert {it["health"] for it in watcher.get("/v1/rules").json["data"]["groups"][0]["rules"]} == {"ok"}
