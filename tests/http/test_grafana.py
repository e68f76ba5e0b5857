"""What Grafana shows: every query of RabbitMQ's dashboards, and of our own, asked of a Prometheus that scrapes a cluster of three."""

import json
import re
import subprocess
import time
import urllib.parse
import urllib.request

import pika
import pytest
from harness.management import DEADLINE_S
from harness.servers import free_port, have
from harness.switches import missing_tool
from test_http_metrics import DASHBOARD

# The queries of RabbitMQ-Overview and RabbitMQ-Quorum-Queues-Raft, of RabbitMQ 3.13 and 4.3, in short: `~` is `rabbitmq_`, and `@` joins a series
# with the cluster's name and the node's, as they do with each.
OVERVIEW = """
sum(~queue_messages_ready@)
sum(~queue_messages_unacked@)
sum(rate(~global_messages_received_total[60s])@)
sum(irate(~global_messages_received_total[60s])@)
sum(irate(~global_messages_delivered_total[60s])@)
sum(rate(~global_messages_redelivered_total[60s])@) + sum(rate(~global_messages_delivered_consume_auto_ack_total[60s])@)
sum(~global_publishers@)
sum(~global_consumers@)
sum(~consumers@)
sum(~connections@)
sum(~channels@)
sum(~queues@)
sum(~build_info@)
count(~identity_info)
~build_info@
~erlang_uptime_seconds * on(instance,job) group_left(~version, erlang_version) ~build_info@
(~resident_memory_limit_bytes@) - (~process_resident_memory_bytes@)
(~disk_space_available_bytes - ~disk_space_available_limit_bytes)@
~disk_space_available_bytes@
(~process_max_fds@) - (~process_open_fds@)
(~process_max_fds - ~process_open_fds)@
(~process_max_tcp_sockets@) - (~process_open_tcp_sockets@)
~queues@
~channels@
~connections@
sum(~queue_messages_ready@) by(~node)
sum(~queue_messages_unacked@) by(~node)
sum(rate(~global_messages_received_confirm_total[60s])@ - rate(~global_messages_confirmed_total[60s])@) by(~node)
sum((rate(~global_messages_delivered_consume_auto_ack_total[60s])@) + (rate(~global_messages_delivered_consume_manual_ack_total[60s])@)) by(~node)
sum(increase(~message_size_bytes_sum[1h])@) / sum(increase(~message_size_bytes_count[1h])@)
""".strip().splitlines()
RAFT = """
~raft_entry_commit_latency_seconds@
~raft_commit_latency_seconds@
sum((~raft_log_last_written_index@) - (~raft_log_commit_index@)) by(~node)
sum((~raft_last_written_index@) - (~raft_commit_index@)) by(~node)
sum((~raft_log_last_written_index@) - (~raft_log_snapshot_index@)) by(queue, ~node)
sum((~raft_last_written_index@) - (~raft_snapshot_index@)) by(queue, ~node)
""".strip().splitlines()
# `sum(rate(...)) by(~node)` of each.
RATES = """
global_messages_received_total global_messages_confirmed_total global_messages_routed_total global_messages_unroutable_dropped_total
global_messages_unroutable_returned_total global_messages_redelivered_total global_messages_delivered_consume_manual_ack_total
global_messages_delivered_consume_auto_ack_total global_messages_acknowledged_total global_messages_delivered_get_auto_ack_total
global_messages_get_empty_total global_messages_delivered_get_manual_ack_total queues_declared_total queues_created_total queues_deleted_total
channels_opened_total channels_closed_total connections_opened_total connections_closed_total raft_log_commit_index raft_commit_index
""".split()
# What changes with leaders only.
SLOW_RATES = ("raft_term_total", "raft_term")
# Parts of the messages, by size, as the dashboard of 4.3 draws them: with the bounds as Prometheus writes them since its version 3.
BOUNDS = ("100.0", "1000.0", "10000.0", "100000.0", "1e+06", "1e+07", "5e+07", "1e+08", "+Inf")


class Prometheus:
    """One that scrapes these ports each second."""

    def __init__(self, folder, ports):
        self.port = free_port()
        targets = json.dumps([f"127.0.0.1:{port}" for port in ports])
        job = f"{{job_name: rabbitmq-server, static_configs: [{{targets: {targets}}}]}}"
        config = folder / "prometheus.yml"
        config.write_text(f"global: {{scrape_interval: 1s}}\nscrape_configs: [{job}]\n")
        command = ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={folder / 'data'}"]
        self.log = open(folder / "log", "wb")
        self.process = subprocess.Popen([*command, f"--web.listen-address=127.0.0.1:{self.port}"], stdout=self.log, stderr=self.log)

    def ask(self, expression):
        """The series that a query gives, as labels and a value."""
        url = f"http://127.0.0.1:{self.port}/api/v1/query?" + urllib.parse.urlencode({"query": expression})
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as answer:
            found = json.load(answer)["data"]["result"]
        return [(series["metric"], float(series["value"][1])) for series in found]

    def close(self):
        self.process.kill()
        self.process.wait()
        self.log.close()


@pytest.fixture(scope="module")
def prometheus(three, tmp_path_factory):
    if not have("prometheus"):
        missing_tool("prometheus is not installed")
    three.whole()
    made = Prometheus(tmp_path_factory.mktemp("prometheus"), [metrics.port for metrics in three.metrics])
    yield made
    made.close()


def work(node, name):
    """Something of everything that is counted."""
    with pika.BlockingConnection(pika.URLParameters(node.url())) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        # One that stays, so that nothing is 0 that is not to be.
        channel.queue_declare(name, durable=True, arguments={"x-queue-type": "quorum"})
        channel.queue_declare(f"{name}-gone")
        channel.queue_delete(f"{name}-gone")
        for size in (10, 500, 5_000, 50_000):
            channel.basic_publish("", name, b"x" * size)
        channel.basic_publish("", "nowhere", b"dropped", pika.BasicProperties(reply_to="caller", correlation_id="1"))
        with pytest.raises(pika.exceptions.UnroutableError):
            channel.basic_publish("", "nowhere", b"returned", mandatory=True)
        channel.basic_nack(channel.basic_get(name)[0].delivery_tag)
        channel.basic_ack(channel.basic_get(name)[0].delivery_tag)
        assert channel.basic_get(name, auto_ack=True)[0]
        for auto in (False, True):
            method, _, _ = next(channel.consume(name, auto_ack=auto, inactivity_timeout=DEADLINE_S))
            if not auto:
                channel.basic_ack(method.delivery_tag)
            channel.cancel()
        channel.queue_purge(name)
        assert channel.basic_get(name)[0] is None


def expanded(query, cluster):
    labels = f'rabbitmq_cluster="{cluster}", namespace="", rabbitmq_endpoint="aggregated"'
    join = f" * on(instance, job) group_left(~cluster, ~node) ~identity_info{{{labels}}}"
    return query.replace("@", join).replace("~", "rabbitmq_")


@pytest.fixture(scope="module")
def busy(three, prometheus):
    """Prometheus, once it has seen each node do everything."""
    name = "grafana"
    three.apis[0].put("/calls/%2F")
    for node in three.nodes:
        work(node, name)
    deadline = time.monotonic() + DEADLINE_S
    # Rates need two samples of what grew. The first may be from the middle of a piece of work: a whole one lies between two ends.
    closed = "max_over_time(~connections_closed_total[60s]) - min_over_time(~connections_closed_total[60s])"
    seen = expanded(f"count(sum(({closed})@) by(~node) >= 2)", three.apis[0].get("/cluster-name").json["name"])
    while True:
        for node in three.nodes:
            work(node, name)
        try:
            if [value for _, value in prometheus.ask(seen)] == [3]:
                break
        except OSError as error:
            assert prometheus.process.poll() is None, error
        assert time.monotonic() < deadline
        time.sleep(0.5)
    yield prometheus
    assert three.apis[0].delete(f"/queues/%2F/{name}").status == 204


def asked(prometheus, cluster, query):
    """What it gives; one series of each node where it is by node."""
    expression = expanded(query, cluster)
    found = prometheus.ask(expression)
    by_node = query.endswith("by(~node)") or not re.match(r"(sum|count|min|max)\b", query)
    nodes = {labels.get("rabbitmq_node") for labels, _ in found}
    assert len(nodes) == len(found) == (3 if by_node else 1), (expression, found)
    assert all(value == value for _, value in found), (expression, found)
    return [value for _, value in found]


def test_rabbitmqs_dashboards_have_data(three, busy):
    cluster = three.apis[0].get("/cluster-name").json["name"]
    for query in (*OVERVIEW, *(query for query in RAFT if "queue," not in query)):
        asked(busy, cluster, query)
    for query in RAFT:
        # `queue` is a label of RabbitMQ's per-object metrics only, so it is the same by node.
        assert len(busy.ask(expanded(query, cluster))) == 3, query
    for name in SLOW_RATES:
        asked(busy, cluster, f"sum(rate(~{name}[60s])@) by(~node)")
    for name in RATES:
        rates = asked(busy, cluster, f"sum(rate(~{name}[60s])@) by(~node)")
        assert min(rates) > 0 or name.startswith("queues"), (name, rates)
    assert asked(busy, cluster, "sum(~build_info@)") == [3]


def test_sizes_of_messages_are_in_the_buckets_that_the_dashboard_names(three, busy):
    cluster = three.apis[0].get("/cluster-name").json["name"]
    # In one query, as a scrape may come between two.
    parts = {labels["le"]: value for labels, value in busy.ask(expanded("sum(~message_size_bytes_bucket@) by(le)", cluster))}
    below = [parts[bound] for bound in BOUNDS]
    assert below == sorted(below)
    # Of 10, 500, 5,000 and 50,000 bytes.
    assert 0 < below[0] < below[1] < below[2] < below[3] == below[-1]


def test_the_own_dashboard_has_data(three, busy):
    cluster = three.apis[0].get("/cluster-name").json["name"]
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        for target in panel.get("targets", []):
            expression = target["expr"].replace("$rabbitmq_cluster", cluster).replace("$__rate_interval", "60s")
            assert busy.ask(expression), (panel["title"], expression)
