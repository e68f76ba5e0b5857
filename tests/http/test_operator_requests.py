"""The requests of RabbitMQ's Messaging Topology Operator, and the series of the Cluster Operator's ServiceMonitor and alerts."""

import base64
import contextlib
import hashlib
import re
import resource
import socket

import pika
import pytest
from harness.federation import until
from harness.management import q, start

pytestmark = pytest.mark.leveret_only
EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}


def test_topology_operator_reconciles_and_deletes_each_resource(managed, api, name):
    vhost, uri = q(name), [f"amqp://{name}:secret@/{name}"]
    hashed = base64.b64encode(b"salt" + hashlib.sha512(b"salt" + b"secret").digest()).decode()
    policy = {"vhost": name, "name": "p", "pattern": "^q", "apply-to": "queues", "priority": 0, "definition": {"max-length": 9}}

    def queue(kind):
        return {"type": kind, "durable": True} | ({"arguments": {"x-queue-type": kind}} if kind else {})

    # The Go client sends its zero values, tags as one text, and URIs as lists.
    resources = {
        f"/vhosts/{vhost}": {"description": "", "tags": "a,b", "default_queue_type": "classic", "tracing": False},
        f"/vhost-limits/{vhost}/max-queues": {"value": 20},
        f"/users/{vhost}": {"name": name, "tags": "", "password_hash": hashed, "hashing_algorithm": "rabbit_password_hashing_sha512"},
        f"/user-limits/{vhost}/max-channels": {"value": 30},
        f"/permissions/{vhost}/{vhost}": EVERYTHING,
        f"/topic-permissions/{vhost}/{vhost}/amq.topic": {"exchange": "amq.topic", "write": "", "read": ".*"},
        f"/exchanges/{vhost}/x": {"type": "direct", "durable": False},
        **{f"/queues/{vhost}/q{kind}": queue(kind) for kind in ("", "classic", "quorum", "stream")},
        f"/policies/{vhost}/p": policy,
        f"/operator-policies/{vhost}/p": policy,
        f"/parameters/federation-upstream/{vhost}/u": {"value": {"uri": uri, "reconnect-delay": 0, "trust-user-id": False}},
        f"/parameters/shovel/{vhost}/s": {"value": {"src-uri": uri, "dest-uri": uri, "src-queue": "qclassic", "dest-queue": "qquorum", "src-delete-after": "never"}},
        f"/global-parameters/{vhost}": {"name": name, "value": {"username": "u", "password": "p", "endpoints": ["127.0.0.1:1"]}},
    }
    assert api.get(f"/user-limits/{vhost}").status == 404
    for _ in range(2):
        for path, body in resources.items():
            answer = api.put(path.removesuffix("/amq.topic"), body)
            assert answer.status in (201, 204), (path, answer.body)
    assert api.get(f"/vhost-limits/{vhost}").json[0]["value"] == {"max-queues": 20}
    assert api.get(f"/user-limits/{vhost}").json[0]["value"] == {"max-channels": 30}
    assert api.get(f"/queues/{vhost}/q").json["type"] == "classic"

    login = pika.PlainCredentials(name, "secret")
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", managed.server.port, name, login)) as connection:
        connection.channel().basic_publish("", "qclassic", b"shovelled")
        # The operator reads these two before it deletes a quorum queue.
        api.eventually(f"/queues/{vhost}/qquorum", lambda it: it.get("messages", 0) > 0 and it["consumers"] == 0)

    # It computes the key of a binding without arguments, and looks up that of any other.
    for kind, target in ("queue", "qstream"), ("exchange", "amq.fanout"):
        pair = f"/bindings/{vhost}/e/x/{kind[0]}/{target}"
        for key, arguments, known in ("", {}, "~"), ("a~b.#", {}, "a%7Eb.#"), ("0", {"x-stream-partition-order": 0}, None):
            body = {"source": "x", "vhost": name, "destination": target, "destination_type": kind, "routing_key": key, "arguments": arguments}
            assert [api.post(pair, body).status for _ in range(2)] == [201, 201]
            (found,) = api.get(pair).json
            assert found["arguments"] == arguments
            assert api.delete(f"{pair}/{q(known or found['properties_key'])}").status == 204

    for path in reversed(resources):
        assert api.delete(path + "?if-empty=true&if-unused=true" * path.endswith("/q")).status == 204, path
        assert api.delete(path).status in (204, 404), path


def test_new_user_gets_its_permissions_and_limits_or_is_not_created(api, vhost, name):
    path, user = f"/users/{q(name)}", {"password": "secret", "tags": ""}
    for bad in {"missing": EVERYTHING}, {name: {"read": ".*"}}, {name: EVERYTHING | {"read": "("}}, [name]:
        assert api.put(path, user | {"permissions": bad}).status == 400
    assert api.put(path, user | {"limits": {"max-queues": 1}}).status == 400
    assert api.get(path).status == 404
    assert api.put(path, user | {"permissions": {name: EVERYTHING}, "limits": {"max-channels": 3}}).status == 201
    # An update keeps the permissions that it does not name.
    assert api.put(path, user | {"permissions": {"/": EVERYTHING}}).status == 204
    assert api.get(f"{path}/permissions").json == [{"user": name, "vhost": it, **EVERYTHING} for it in ("/", name)]
    assert api.get(path).json["limits"] == {"max-channels": 3}
    # An update keeps the limits that it does not name.
    for limits in {"max-connections": 2}, {}:
        assert api.put(path, user | {"limits": limits}).status == 204
        assert api.get(path).json["limits"] == {"max-channels": 3, "max-connections": 2}
    api.delete(path)


def test_bindings_have_rabbitmqs_keys(api, vhost):
    # The values of `erlang:phash2` in OTP 27, for the argument `a`.
    hashes = {
        "ElVmZA": -1, "rEKsPQ": 2**27 - 1, "b_w2HQ": 2**27, "qcwLvg": -(2**27), "VfHuLA": -(2**27) - 1, "vTONBA": 2**63 - 1,
        "yo4NAg": 1.5, "a2lJKQ": True, "ZkKYww": "", "xyqvDw": "twelve bytes", "xDhGXQ": "twenty-three bytes long",
        "GYAGwg": [1, "b"], "jkxtaQ": [], "Z4KPYg": {"c": 2, "b": False},
    }  # fmt: skip
    pair = f"/bindings/{vhost}/e/amq.headers/e/amq.fanout"
    for expected, value in hashes.items():
        assert api.post(pair, {"routing_key": "", "arguments": {"a": value}}).status == 201
        assert [it["properties_key"] for it in api.get(pair).json] == [f"~{expected}"], value
        assert api.delete(f"{pair}/~{expected}").status == 204


def scrape(metrics, *families):
    """The samples of one endpoint, as (name, labels, value). Prometheus refuses a series that appears twice."""
    path = "/metrics/detailed?" + "&".join(f"family={it}" for it in families) if families else "/metrics"
    lines = re.findall(r"(?m)^(\w+)(?:{(.*)})? (\S+)$", metrics.send("GET", path).body.decode())
    assert len({line[:2] for line in lines}) == len(lines)
    return [(name, dict(re.findall(r'(\w+)="([^"]*)"', labels)), float(value)) for name, labels, value in lines]


def values(samples, metric, **labels):
    return sorted(value for name, own, value in samples if name == metric and labels.items() <= own.items())


def test_service_monitor_gets_the_series_of_the_alert_rules(three, name):
    def everywhere(*families):
        return [sample for metrics in three.metrics for sample in scrape(metrics, *families)]

    with three.managed(1).connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.exchange_declare(name)
        channel.queue_declare(name, durable=True, arguments={"x-queue-type": "quorum"})
        channel.queue_bind(name, name, "k")
        for key in "kkkkkx":
            channel.basic_publish(name, key, b"")
        with pytest.raises(pika.exceptions.UnroutableError):
            channel.basic_publish(name, "x", b"", mandatory=True)
        for _ in range(3):
            channel.basic_ack(channel.basic_get(name)[0].delivery_tag)

    def has_queue_series():
        samples = everywhere("queue_coarse_metrics", "queue_metrics")
        found = [values(samples, f"rabbitmq_detailed_queue_{it}", vhost="/", queue=name) for it in ("consumers", "messages")]
        roles = [values(samples, "rabbitmq_detailed_queue_info", queue=name, queue_type="rabbit_quorum_queue", membership=it) for it in ("leader", "follower")]
        return [*found, *roles] == [[0], [2], [1], [1, 1]]

    until(has_queue_series, "one node reports the queue")
    counters = {"published": 7, "unroutable_dropped": 1, "unroutable_returned": 1, "confirmed": 7}
    expected = {f"exchange_messages_{it}_total": [count] for it, count in counters.items()} | {"queue_exchange_messages_published_total": [5]}

    def counted():
        samples = everywhere("exchange_metrics", "queue_exchange_metrics")
        return {it: values(samples, f"rabbitmq_detailed_{it}", vhost="/", exchange=name) for it in expected}

    until(lambda: counted() == expected, "the publishes are counted")
    samples = everywhere()
    for positive in "process_open_fds", "process_max_fds", "disk_space_available_bytes", "disk_space_available_limit_bytes", "build_info", "identity_info":
        assert min(found := values(samples, f"rabbitmq_{positive}")) > 0 and len(found) == 3, positive
    for counter in "connections_opened", "connections_closed", "channel_messages_unroutable_dropped", "channel_messages_unroutable_returned":
        until(lambda counter=counter: max(values(everywhere(), f"rabbitmq_{counter}_total")) > 0, counter)
    for alarm in "memory_used_watermark", "free_disk_space_watermark", "file_descriptor_limit":
        assert values(samples, f"rabbitmq_alarms_{alarm}") == [0, 0, 0]
    until(lambda: values(everywhere(), "erlang_vm_dist_node_state") == [3] * 6, "all links are up")
    three.nodes[2].kill()
    until(lambda: values(scrape(three.metrics[0]), "erlang_vm_dist_node_state") == [1, 3], "a link is down")


def test_queue_counts_its_deliveries_after_the_client_has_gone(managed, name):
    with managed.connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare(name)
        for _ in range(3):
            channel.basic_publish("", name, b"")
        for _ in range(2):
            channel.basic_ack(channel.basic_get(name)[0].delivery_tag)
        channel.basic_get(name, auto_ack=True)

    def counted():
        samples = scrape(managed.metrics, "queue_delivery_metrics", "queue_metrics", "queue_consumer_count")
        return [values(samples, f"rabbitmq_detailed_queue_{it}_total", queue=name) for it in ("get_ack", "messages_acked", "get")]

    until(lambda: counted() == [[2], [2], [1]], "the deliveries are counted")


def test_descriptor_alarm_is_raised_while_the_node_refuses_clients(launch):
    node, _, metrics = start(launch, "descriptors")

    def alarm():
        return values(scrape(metrics), "rabbitmq_alarms_file_descriptor_limit")

    with node:
        resource.prlimit(node.pid(), resource.RLIMIT_NOFILE, (200, 2048))
        with contextlib.ExitStack() as clients:

            def is_raised_by_more_clients():
                for _ in range(20):
                    clients.enter_context(socket.create_connection((node.host, node.port)))
                return alarm() == [1]

            until(is_raised_by_more_clients, "the alarm is raised")
        until(lambda: alarm() == [0], "the alarm ends")
