"""What is reported is measured: each figure of the HTTP API, the CLI and Prometheus follows what clients do.

tests/judge/test_reports.py compares the same figures with RabbitMQ's.
"""

import contextlib
import socket
import ssl
from collections import defaultdict

import pika
import pytest
from harness.authority import Authority
from harness.cluster import balance_leaders, ctl, rows
from harness.federation import until
from harness.management import q, start
from harness.scrape import OF_NODE, OF_OBJECTS, detailed, scrape, total
from harness.servers import free_port

pytestmark = pytest.mark.leveret_only
AS_4 = {"leveret.compatibility": "rabbitmq-4"}

# The metric of each field of a queue, and the fields that `list_queues` lacks.
METRICS = {
    "consumer_capacity": "consumer_capacity",
    "consumer_utilisation": "consumer_utilisation",
    "head_message_timestamp": "head_message_timestamp",
    "memory": "process_memory_bytes",
    "message_bytes_persistent": "messages_persistent_bytes",
    "message_bytes_ram": "messages_ram_bytes",
    "message_bytes_paged_out": "messages_paged_out_bytes",
    "messages_paged_out": "messages_paged_out",
    "messages_ram": "messages_ram",
    "messages_unacknowledged_ram": "messages_unacked_ram",
    "disk_reads": "disk_reads_total",
    "disk_writes": "disk_writes_total",
}
NO_COLUMN = {"idle_since", "single_active_consumer_tag", "messages_paged_out", "message_bytes_paged_out", "message_bytes_dlx"}


def matches(value, wanted):
    return wanted(value) if callable(wanted) else value == wanted


def expect_queue(nodes, name, **wanted):
    """Waits until the queue's page, its list, the CLI and the metrics all have these values."""

    def has(item):
        return all(matches(item.get(field), value) for field, value in wanted.items())

    for node in nodes:
        node.api.eventually(f"/queues/%2F/{q(name)}", has)
    nodes[-1].api.eventually("/queues/%2F", lambda items: any(it["name"] == name and has(it) for it in items))
    columns = [field for field in wanted if field not in NO_COLUMN]
    [row] = [it for it in rows(nodes[-1].server, "list_queues", "name", *columns) if it["name"] == name]
    series = [it for node in nodes for it in scrape(node.metrics, detailed("queue_metrics"))]
    for field, value in wanted.items():
        assert field not in columns or matches(None if row[field] == "" else row[field], value), (field, row)
        assert field not in METRICS or matches(total(series, f"rabbitmq_detailed_queue_{METRICS[field]}", queue=name), value), field


def publish(channel, queue, count, size=100, first=1000):
    for at in range(count):
        channel.basic_publish("", queue, b"x" * size, pika.BasicProperties(delivery_mode=2, timestamp=first + at))


def check_queues_and_consumers(nodes, name):
    with nodes[0].connect() as connection:
        channel, tags = connection.channel(), []
        channel.confirm_delivery()
        channel.queue_declare(name, durable=True, arguments={"x-consumer-timeout": 900_000})
        channel.queue_declare(single := f"{name}-single", durable=True, arguments={"x-single-active-consumer": True})

        def received(count):
            until(lambda: connection.process_data_events(0.01) or len(tags) == count, f"{count} deliveries")

        def stall():
            channel.basic_qos(prefetch_count=2)
            channel.basic_consume(name, lambda _, it, *__: tags.append(it.delivery_tag), exclusive=True, consumer_tag="slow", arguments={"team": "a"})
            received(2)

        def ack():
            count = min(len(tags) + 2, 6)
            channel.basic_ack(tags[-1], multiple=True)
            received(count)

        def is_low(value):
            return value < 0.8

        def is_high(value):
            return value > 0.8

        steps = [
            (lambda: None, {"head_message_timestamp": None, "consumer_capacity": 0, "disk_writes": 0, "memory": lambda it: 0 < it < 60_000}),
            (
                lambda: publish(channel, name, 6, size=10_000),
                {"head_message_timestamp": 1000, "message_bytes_persistent": 60_000, "message_bytes_ram": 60_000, "disk_writes": 6},
            ),
            (lambda: None, {"memory": lambda it: it > 60_000, "messages_ram": 6, "exclusive_consumer_tag": None, "idle_since": bool}),
            (stall, {"consumer_capacity": is_low, "consumer_utilisation": is_low, "exclusive_consumer_tag": "slow", "messages_unacknowledged_ram": 2}),
            (ack, {"head_message_timestamp": 1002, "message_bytes_persistent": 40_000, "messages_ram": 4}),
            (ack, {"head_message_timestamp": 1004, "consumer_capacity": is_high, "consumer_utilisation": is_high}),
        ]
        for step, wanted in steps:
            step()
            expect_queue(nodes, name, **wanted)

        for tag in ("first", "second"):
            channel.basic_consume(single, print, consumer_tag=tag)
        expect_queue(nodes, single, single_active_consumer_tag="first", exclusive_consumer_tag=None)
        consumers = {it["consumer_tag"]: it for it in nodes[-1].api.get("/consumers").json if it["queue"]["name"] in (name, single)}
        listed = {it["consumer_tag"]: it for it in rows(nodes[-1].server, "list_consumers", "consumer_tag", "activity_status", "arguments")}
        for found in (consumers, listed):
            assert [found[tag]["activity_status"] for tag in ("slow", "first", "second")] == ["up", "single_active", "waiting"]
        assert (consumers["slow"]["arguments"], listed["slow"]["arguments"]) == ({"team": "a"}, [["team", "longstr", "a"]])
        assert [consumers[tag]["consumer_timeout"] for tag in ("slow", "first")] == [900_000, 1_800_000]
        channel.basic_cancel("first")
        expect_queue(nodes, single, single_active_consumer_tag="second")
        for queue in (name, single):
            channel.queue_delete(queue)


def test_figures_of_queues_and_consumers(managed, name):
    check_queues_and_consumers([managed], name)


def test_figures_of_queues_and_consumers_in_a_cluster(three, name):
    nodes = [three.managed(at) for at in range(3)]
    # A queue's counters restart with a new leader.
    balance_leaders(three.nodes)
    # The consumer is on each node once, and so is beside the leader and away from it.
    for at in range(3):
        check_queues_and_consumers(nodes[at:] + nodes[:at], f"{name}-{at}")
    for node in three.apis[0].get("/nodes").json:
        assert len(node["cluster_links"]) == 2 and all(it["peer_port"] in three.ports for it in node["cluster_links"])
        assert node["io_sync_count"] > 0 and node["io_sync_avg_time"] > 0


def test_cluster_counts_each_created_and_deleted_queue_once(three, name):
    def totals():
        series = [it for at in range(3) for it in scrape(three.managed(at).metrics)]
        return [total(series, f"rabbitmq_queues_{what}_total") for what in ("created", "deleted")]

    before = totals()
    for number in range(21):
        assert three.apis[number % 3].put(f"/queues/%2F/{name}", {"durable": True}).status == 201
        assert three.apis[0].delete(f"/queues/%2F/{name}").status == 204
    # Temporary queues of earlier tests may still come and go.
    assert [21 <= after - first < 42 for first, after in zip(before, totals(), strict=True)] == [True, True]


def test_figures_of_a_restored_backlog(launch):
    node = start(launch, "restored")
    with node.connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("q", durable=True)
        publish(channel, "q", 50)
    node.server.restart()
    expect_queue([node], "q", head_message_timestamp=1000, disk_writes=0, messages_paged_out=lambda it: it >= 49, message_bytes_persistent=5000)
    with node.connect() as connection:
        channel = connection.channel()
        for _ in range(50):
            assert channel.basic_get("q", auto_ack=True)[0]
    expect_queue([node], "q", head_message_timestamp=None, disk_reads=50, message_bytes_paged_out=0, message_bytes_persistent=0)
    assert node.api.get("/overview").json["message_stats"]["disk_reads"] == 50


def test_tls_session_and_settings_of_a_node(launch, tmp_path):
    authority, port = Authority(tmp_path, "root"), free_port()
    certificate, key = authority.server()
    files = {"cacertfile": authority.pem, "certfile": certificate, "keyfile": key, "verify": "verify_peer"}
    settings = {"listeners.ssl.default": port, "node_tags.zone": "a", "cluster_tags.site": "b", "auth_mechanisms.1": "PLAIN", "log.file": tmp_path / "node.log"}
    node = start(launch, "tls", **settings, **{f"ssl_options.{name}": value for name, value in files.items()})
    context = authority.trust(authority.sign("/O=shop/CN=till"))
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("ECDHE-ECDSA-AES128-GCM-SHA256")
    wanted = {"ssl_protocol": "tlsv1.2", "ssl_key_exchange": "ecdhe_ecdsa", "ssl_cipher": "aes_128_gcm", "ssl_hash": "aead"}
    wanted |= {"peer_cert_subject": "CN=till,O=shop", "peer_cert_issuer": "CN=root"}
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, ssl_options=pika.SSLOptions(context, "127.0.0.1"))), node.connect():
        for listed, missing in ((node.api.get("/connections").json, None), (rows(node.server, "list_connections", "ssl", "peer_cert_validity", *wanted), "")):
            plain, secure = sorted(listed, key=lambda it: it["ssl"])
            assert wanted.items() <= secure.items() and "Z - " in secure["peer_cert_validity"]
            assert {plain[field] for field in wanted} == {missing}
    overview, [own] = node.api.get("/overview").json, node.api.get("/nodes").json
    assert (overview["node_tags"], overview["cluster_tags"]) == ({"zone": "a"}, {"site": "b"})
    assert [it["protocol"] for it in overview["listeners"] if it["tls"]] == ["amqp/ssl"]
    assert [it["name"] for it in own["auth_mechanisms"]] == ["PLAIN"]
    assert str(tmp_path / "node.log") in own["log_files"]


REFUSED = [
    ("/queues/@/q", {"exclusive": True}),
    ("/queues/@/q", {"type": "durable"}),
    ("/queues/@/q", {"type": 1}),
    ("/queues/@/q", {"node": 1}),
    ("/users/@", {"password": "p", "tags": "", "limits": 3}),
    ("/users/@", {"password": "p", "tags": "", "hashing_algorithm": 512}),
    ("/users/@", {"password": "p", "tags": "", "permissions": "all"}),
]


@pytest.mark.parametrize(("path", "body"), REFUSED, ids=str)
def test_field_that_cannot_be_applied_is_refused(api, vhost, path, body):
    path = path.replace("@", vhost)
    assert (api.put(path, body).status, api.get(path).status) == (400, 404)


def test_replica_without_a_vote_is_refused(api, vhost):
    assert api.put(f"/queues/{vhost}/q", {"durable": True, "type": "quorum"}).status == 201
    body = {"node": api.get("/overview").json["node"], "membership": "non_voter"}
    assert "every replica becomes a voter" in api.post(f"/queues/quorum/{vhost}/q/replicas/add", body).json["reason"]


def test_retry_of_a_half_done_put_grants_the_permissions(api, vhost, name):
    user = {"password": "p", "tags": ""}
    # A request that fails after its first command leaves this state.
    assert api.put(f"/users/{vhost}", user).status == 201
    assert api.put(f"/users/{vhost}", {**user, "permissions": {name: dict.fromkeys(("configure", "write", "read"), "^a")}}).status == 204
    assert [(it["vhost"], it["read"]) for it in api.get(f"/users/{vhost}/permissions").json] == [(name, "^a")]
    api.delete(f"/users/{vhost}")


class Figures:
    """All values that each number, flag and null of the API, and each metric, has had."""

    def __init__(self):
        self.seen = defaultdict(set)

    def add(self, path, value):
        if isinstance(value, dict):
            for name, it in value.items():
                if name not in ("arguments", "client_properties", "effective_policy_definition", "message_account", "lags", "readers"):
                    self.add(f"{path}.{name}", it)
        elif isinstance(value, list):
            for it in value:
                self.add(path, it)
        else:
            self.seen[path].add(value)

    def read(self, node):
        for kind in ("overview", "nodes", "vhosts", "queues", "exchanges", "connections", "channels", "consumers"):
            self.add(kind, node.api.get(f"/{kind}").json)
        for path in ("", "/per-object", "/memory-breakdown", detailed(*OF_NODE, *OF_OBJECTS)):
            for it in scrape(node.metrics, path):
                if it.name.startswith("rabbitmq_"):
                    # The stream protocol's errors are one table of counters.
                    name = "rabbitmq_global_stream_error_total" if "_stream_error_" in it.name else it.name
                    self.seen[name.replace("rabbitmq_detailed_", "rabbitmq_")].add(it.value)

    def constants(self):
        """The figures that have had one value. A rate changes with its counter, and a text is no reading."""
        one = {path: next(iter(values)) for path, values in self.seen.items() if len(values) == 1}
        return {path for path, value in one.items() if not isinstance(value, str) and "_details.rate" not in path}


# The figures that this test does not change, by the reason.
UNCHANGED = {
    "they are labels or settings": """
        rabbitmq_build_info rabbitmq_identity_info rabbitmq_queue_info rabbitmq_cluster_exchange_name rabbitmq_cluster_vhost_status
        nodes.auth_mechanisms.enabled nodes.exchange_types.enabled overview.exchange_types.enabled nodes.processors
        nodes.fd_total nodes.proc_total nodes.sockets_total rabbitmq_process_max_fds rabbitmq_process_max_tcp_sockets
    """,
    "statistics are read on request, so none wait": "overview.statistics_db_event_queue",
    "they last for a moment": "nodes.run_queue rabbitmq_erlang_scheduler_run_queue nodes.entries_behind",
    "they change with the next checkpoint": "nodes.raft_groups.snapshot_index rabbitmq_raft_log_snapshot_index rabbitmq_raft_snapshot_index",
    "the test of TLS above changes them": """
        connections.peer_cert_issuer connections.peer_cert_subject connections.peer_cert_validity connections.ssl connections.ssl_cipher
        connections.ssl_hash connections.ssl_key_exchange connections.ssl_protocol nodes.listeners.tls overview.listeners.tls
    """,
    "the tests of their features change them": """
        channels.messages_unconfirmed rabbitmq_channel_messages_unconfirmed nodes.being_drained nodes.being_in_minority nodes.silent
        nodes.replicas_paused nodes.slow_disk nodes.slow_link overview.is_op_policy_updating_enabled queues.delivery_limit queues.paused
        exchanges.messages_delayed rabbitmq_alarms_file_descriptor_limit rabbitmq_federation_links
        rabbitmq_stream_consumer_max_offset_lag rabbitmq_global_stream_error_total
    """,
}


def work(node, stack, figures):
    """Uses a node in every way that has a figure, and reads the figures between the steps."""
    figures.read(node)
    connection = stack.enter_context(node.connect())
    channel, worker, banker = (connection.channel() for _ in range(3))
    channel.confirm_delivery()
    policy = {"pattern": "^classic$", "definition": {"max-length": 50}}
    for kind in ("policies", "operator-policies"):
        node.api.put(f"/{kind}/%2F/p", policy)
    node.api.put("/vhosts/other", {"tracing": True, "protected_from_deletion": True})
    channel.exchange_declare("inner", internal=True, auto_delete=True)
    channel.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "direct"})
    stuck = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "target", "x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
    queues = {"classic": {}, "quorum": {"x-delivery-limit": 1, **stuck}, "stream": {}}
    for kind, arguments in queues.items():
        channel.queue_declare(kind, durable=True, arguments={"x-queue-type": kind, **arguments})
        channel.queue_bind(kind, "amq.fanout")
    channel.queue_declare("own", exclusive=True, auto_delete=True, arguments={"x-single-active-consumer": True, "x-consumer-timeout": 900_000})
    channel.queue_declare("brief", durable=True, arguments={"x-message-ttl": 0})
    channel.basic_get("own")
    figures.read(node)
    for at in range(60):
        channel.basic_publish("amq.fanout", "", b"x" * 200, pika.BasicProperties(delivery_mode=2, timestamp=at, priority=9 * (at > 30)))
    publish(channel, "brief", 1)
    publish(channel, "nowhere", 1)
    with contextlib.suppress(pika.exceptions.UnroutableError):
        channel.basic_publish("", "nowhere", b"", mandatory=True)
    channel.basic_get("classic", auto_ack=True)
    for requeue in (False, True, True, True):
        channel.basic_reject(channel.basic_get("quorum")[0].delivery_tag, requeue=requeue)
    figures.read(node)
    channel.queue_declare("target", durable=True)
    node.api.eventually("/queues/%2F/target", lambda it: it.get("messages") == 2)
    worker.basic_qos(prefetch_count=3)
    worker.basic_qos(prefetch_count=9, global_qos=True)
    worker.basic_consume("classic", lambda *_: None, exclusive=True)
    channel.basic_consume("own", lambda *_: None, auto_ack=True)
    worker.basic_consume("own", lambda *_: None)
    publish(channel, "own", 1)
    publish(worker, "own", 1)
    banker.tx_select()
    banker.basic_ack(banker.basic_get("classic")[0].delivery_tag)
    banker.tx_commit()
    banker.basic_ack(banker.basic_get("classic")[0].delivery_tag)
    publish(banker, "classic", 1)
    banker.queue_delete("brief")
    node.api.user("guest", "wrong").get("/whoami")
    node.connect().close()
    figures.read(node)
    # A consumer that does not read its socket.
    deaf = pika.BlockingConnection(pika.URLParameters(node.server.url() + "?heartbeat=600&frame_max=8192&channel_max=5"))
    stack.callback(deaf._impl._transport._sock.shutdown, socket.SHUT_RDWR)
    deaf.channel().basic_consume("target", print, auto_ack=True)
    publish(channel, "target", 30, size=1 << 20)
    node.api.eventually("/connections", lambda items: any(it["send_pend"] for it in items))
    figures.read(node)


def test_every_figure_changes(launch, three):
    settings = {"disk_free_limit.absolute": "1MB", "vm_memory_high_watermark.absolute": "1GB", "cluster.silence_ms": 3000}
    figures, alone = Figures(), start(launch, "sweep", **AS_4, **settings)
    for node in (alone, three.managed(0)):
        with contextlib.ExitStack() as stack:
            work(node, stack, figures)
    for node in (three.managed(1), three.managed(2)):
        figures.read(node)
    three.nodes[2].kill()
    three.apis[0].eventually("/nodes", lambda it: not it[2]["running"])
    until(lambda: total(scrape(three.metrics[0]), "rabbitmq_unreachable_cluster_peers_count"), "an unreachable peer")
    figures.read(three.managed(0))
    figures.add("overview", alone.api.get("/overview?disable_stats=true&enable_queue_totals=true").json)
    alone.server.restart()
    alone.api.eventually("/queues/%2F/classic", lambda it: "messages" in it)
    figures.read(alone)
    assert alone.api.post("/queues/%2F/classic/get", {"count": 9, "ackmode": "ack_requeue_false", "encoding": "auto"}).json
    for limit in (("set_disk_free_limit", "1000000GB"), ("set_vm_memory_high_watermark", "absolute", "1")):
        ctl(alone.server, *limit)
    alone.api.eventually("/nodes", lambda it: it[0]["mem_alarm"] and it[0]["disk_free_alarm"])
    figures.read(alone)
    listed = {path for paths in UNCHANGED.values() for path in paths.split()}
    assert len(figures.seen) > 500
    assert not figures.constants() - listed, " ".join(sorted(figures.constants() - listed))
