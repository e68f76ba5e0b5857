"""`leveret.compatibility`, and the settings and parameters that come from RabbitMQ 4."""

import json
import os
import subprocess
import time
from pathlib import Path

import kombu
import pytest
from harness import management
from harness.cluster import Cluster, equal_mirrors
from harness.exports import assert_imported
from harness.options import address
from support import count, wait_count, wait_until
from wire import Wire

pytestmark = pytest.mark.leveret_only

FOUR = {"leveret.compatibility": "rabbitmq-4"}
# The priorities of published messages, and the order in which RabbitMQ 4.2 delivers them.
PRIORITIES, ORDER = [0, 4, 1, 5, 9, 5, 200, 7], b"34056172"


@pytest.fixture(scope="module")
def four(launch):
    return management.start(launch, **FOUR)


@pytest.fixture(scope="module")
def three(launch):
    return management.start(launch)


def channel_of(server):
    channel = Wire.opened(address(server)).channel()
    channel.confirm()
    return channel


def quorum(server, name, **arguments):
    channel = channel_of(server)
    channel.declare(name, durable=True, arguments={"x-queue-type": "quorum", **arguments})
    return channel


def fill(channel, name):
    for number, priority in enumerate(PRIORITIES):
        channel.put(name, b"%d" % number, priority=priority, delivery_mode=2)


def deliveries_until_dropped(channel, name):
    channel.put(name, b"x")
    for deliveries in range(30):
        if (message := channel.get(name, no_ack=False)) is None:
            return deliveries
        channel.reject(message.delivery_tag)
    channel.get(name)
    return None


def test_priorities_limit_and_version_need_the_setting(three, four, name):
    for node, version, order, limit in (three, "3.13.7", b"01234567", None), (four, "4.2.5", ORDER, 20):
        channel = quorum(node.server, name)
        fill(channel, name)
        assert b"".join(channel.bodies(name)) == order
        assert deliveries_until_dropped(channel, name) == (limit and limit + 1)
        assert channel.wire.server_properties["version"] == node.api.get("/overview").json["rabbitmq_version"] == version
        queue = node.api.get(f"/queues/%2F/{name}").json
        assert (queue["arguments"], queue.get("delivery_limit", "absent")) == ({"x-queue-type": "quorum"}, limit or "absent")


def test_prefetch_mode_that_kombu_chooses_by_the_version_holds(three, four, name):
    for node in three, four:
        channel = quorum(node.server, name)
        channel.put(name, *[b"x"] * 5)
        with kombu.Connection(node.server.url()) as connection:
            consumer = connection.channel()
            consumer.basic_qos(0, 2, not connection.qos_semantics_matches_spec)
            consumer.basic_consume(name, callback=lambda _message: None)
            wait_count(channel, name, 3)


def test_policy_lifts_the_default_limit(four, name):
    channel = quorum(four.server, name)
    definition = {"delivery-limit": -1, "consumer-disconnected-timeout": 5, "member-placement-tag": "zone"}
    assert four.api.post("/definitions/%2F", {"policies": [{"name": name, "pattern": name, "definition": definition}]}).status < 300
    assert four.api.get(f"/queues/%2F/{name}").json["delivery_limit"] == "unlimited"
    assert deliveries_until_dropped(channel, name) is None


@pytest.mark.parametrize("messages", [5, 4500])
def test_requeued_messages_go_first_in_the_order_of_their_requeues(four, name, messages):
    """Beyond 4096 unacked messages, the bodies have to be read from disk."""
    channel = quorum(four.server, name)
    channel.put(name, *(b"%d" % number for number in range(messages)), delivery_mode=2)
    tag = channel.consume(name)
    held = sorted(channel.deliveries(messages), key=lambda it: it.delivery_tag * 1237 % messages)
    channel.call("basic.cancel", consumer_tag=tag)
    channel.put(name, b"urgent", priority=9)
    for message in held:
        channel.reject(message.delivery_tag)
    channel.consume(name, no_ack=True)
    assert [it.body for it in channel.deliveries(messages + 1)] == [it.body for it in held] + [b"urgent"]


def check_takeover(publisher, low, high, name):
    low.consume(name)
    publisher.put(name, b"1")
    held = low.expect("basic.deliver")
    high.consume(name, arguments={"x-priority": 9})
    publisher.put(name, b"2")
    assert count(publisher, name) == 1
    low.ack(held.delivery_tag)
    assert high.expect("basic.deliver").body == b"2"
    high.close()
    assert low.expect("basic.deliver").body == b"2"


def test_higher_priority_takes_over_once_the_active_consumer_has_settled(four, name):
    check_takeover(*(quorum(four.server, name, **{"x-single-active-consumer": True}) for _ in range(3)), name)


def test_queue_keeps_its_behaviour_through_setting_changes_and_a_restore(launch, pytestconfig, tmp_path):
    server = launch("changed", **FOUR).start()
    fill(quorum(server, "four"), "four")
    server.kill()
    server.settings["leveret.compatibility"] = "rabbitmq-3"
    fill(quorum(server.start(), "three"), "three")
    server.stop()
    server.settings.update(FOUR)
    restored = launch("restored", **FOUR).start()
    for verb, node in ("backup", server.start()), ("restore", restored):
        subprocess.run([pytestconfig.getoption("--binary"), verb, "--data-dir", node.data_dir, tmp_path / "file"], check=True)
    for channel in map(channel_of, (server, restored)):
        assert [b"".join(channel.bodies(name)) for name in ("four", "three")] == [ORDER, b"01234567"]
        assert [deliveries_until_dropped(channel, name) for name in ("four", "three")] == [21, None]


def test_nodes_without_the_setting_follow_the_declaring_node(pytestconfig, tmp_path):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path, **{"leveret.worker_threads": 8})
    try:
        first, second, third = cluster.nodes
        first.settings.update(FOUR)
        cluster.start()
        names = [f"q{number}" for number in range(4)]
        for name in names:
            fill(quorum(first, name), name)
        quorum(first, "single", **{"x-single-active-consumer": True})
        equal_mirrors(cluster.nodes)
        first.kill()
        channel = channel_of(second)
        for name in names:
            held = [channel.get(name, no_ack=False) for _ in ORDER]
            assert b"".join(it.body for it in held) == ORDER
            for message in reversed(held):
                channel.reject(message.delivery_tag)
            assert b"".join(channel.bodies(name)) == ORDER[::-1]
            assert deliveries_until_dropped(channel, name) == 21
        check_takeover(channel, channel_of(second), channel_of(third), "single")
    finally:
        cluster.close()


def test_default_queue_type(launch):
    api = management.start(launch, default_queue_type="quorum").api
    api.put("/vhosts/own", {"default_queue_type": "classic"})
    for path, durable, expected in ("%2F/a", True, "quorum"), ("%2F/b", False, "classic"), ("own/c", True, "classic"):
        assert [api.put(f"/queues/{path}", {"durable": durable}).status for _ in range(2)] == [201, 204]
        assert api.get(f"/queues/{path}").json["type"] == expected


@pytest.mark.parametrize("overwrite", ["true", "false"])
def test_interceptors(launch, overwrite):
    keys = (f"message_interceptors.incoming.set_header_{kind}.overwrite" for kind in ("timestamp", "routing_node"))
    channel, before = quorum(launch("stamps", **dict.fromkeys(keys, overwrite)).start(), "q"), int(time.time())
    channel.put("q", b"")
    channel.put("q", b"", timestamp=1, headers={"timestamp_in_ms": 1000, "x-routed-by": "me"})
    for is_stamped in True, overwrite == "true":
        message = channel.get("q")
        assert message.properties["timestamp"] == message.headers["timestamp_in_ms"] // 1000
        assert (message.properties["timestamp"] >= before) == ("@" in message.headers["x-routed-by"]) == is_stamped


def test_local_shovel_has_its_consumer_name_and_the_permissions_of_its_user(three, name):
    api, channel = three.api, quorum(three.server, name)
    api.put("/users/app", {"password": "secret", "tags": ""})
    api.put("/permissions/%2F/app", {"configure": ".*", "write": ".*", "read": "^$"})
    source = {"src-protocol": "local", "src-uri": "amqp://app@", "src-queue": name, "src-consumer-name": "mine"}
    api.put("/parameters/shovel/%2F/s", {"value": {**source, "dest-uri": "amqp://", "dest-queue": "moved", "reconnect-delay": 0.3}})
    api.eventually("/shovels", lambda shovels: shovels and "ACCESS_REFUSED - access to queue" in shovels[0].get("reason", ""))
    api.put("/permissions/%2F/app", dict.fromkeys(("configure", "write", "read"), ".*"))
    channel.put(name, b"x")
    wait_count(channel, "moved", 1)
    assert "mine" in [it["consumer_tag"] for it in api.get("/consumers").json]


def test_upstream_needs_one_usable_uri(three):
    for uris, status in ("amqp://localhost:port", 400), (["amqp://localhost:port"], 400), (["amqp://localhost:port", "amqp://"], 201):
        assert three.api.put("/parameters/federation-upstream/%2F/u", {"value": {"uri": uris}}).status == status


def test_keys_and_shapes_of_later_exports_import(four):
    """The file follows the source code of the releases after 4.2. None of them wrote it."""
    retry = {"delayed-retry-type": "failed", "delayed-retry-min": 1000, "delayed-retry-max": 9000, "member-placement-tag": "zone"}
    keys = {**retry, "consumer-disconnected-timeout": 5000}
    arguments = {"x-queue-type": "quorum", **{f"x-{key}": value for key, value in keys.items()}}
    policy = {"pattern": "", "apply-to": "quorum_queues", "priority": 0}
    export = {
        "rabbit_version": "4.3.0",
        "vhosts": [{"name": "later", "limits": {"max-queues": 9}, "metadata": {"tags": [], "default_queue_type": "quorum"}}],
        "policies": [{"vhost": "later", "name": "p", "definition": keys, **policy}],
        "parameters": [{"vhost": "later", "name": "p", "component": "operator_policy", "value": {"definition": retry, **policy}}],
        "queues": [{"vhost": "later", "name": "q", "type": "quorum", "durable": True, "auto_delete": False, "arguments": arguments}],
    }
    assert four.api.post("/definitions", export).status < 300
    assert_imported(export, four.api.get("/definitions").json)


def test_export_of_rabbitmq_4_2_loads_at_the_start(launch):
    """`judge/test_definitions.py` wrote the file."""
    file = Path(__file__).with_name("rabbitmq-4.2.json")
    api = management.start(launch, load_definitions=file, **FOUR).api
    assert_imported(json.loads(file.read_text()), api.get("/definitions").json)
    assert api.get("/vhosts/v").json["default_queue_type"] == "quorum"
    api.eventually("/shovels", lambda found: [it["state"] for it in found] == ["running"])


# A policy key, and the queue types to which RabbitMQ 4.2 applies a policy with it.
POLICY_KEYS = [
    ("max-age", "7D", ""), ("stream-max-segment-size-bytes", 1 << 20, ""), ("initial-cluster-size", 3, ""),
    ("dead-letter-strategy", "at-most-once", "quorum"), ("target-group-size", 3, "quorum"), ("max-in-memory-length", 0, "quorum"),
    ("max-in-memory-bytes", 0, "quorum"), ("queue-mode", "lazy", "classic"), ("queue-master-locator", "client-local", "classic"),
    ("ha-mode", "all", "classic"), ("queue-leader-locator", "balanced", "classic quorum"),
]


def test_policy_with_a_key_of_another_queue_type_yields_to_the_next(launch, three):
    def put(api, kind, name, definition, priority=0):
        assert api.put(f"/{kind}/%2F/{name}", {"pattern": "^typed-", "definition": definition, "priority": priority}).status in (201, 204)

    def winners(api, field="policy"):
        return [api.get(f"/queues/%2F/typed-{kind}").json[field] for kind in ("classic", "quorum")]

    four = management.start(launch, **FOUR)
    for api in four.api, three.api:
        put(api, "policies", "low", {"max-length": 9})
        put(api, "policies", "high", {"max-age": "7D", "max-length-bytes": 1}, 1)
        for kind in "classic", "quorum":
            assert api.put(f"/queues/%2F/typed-{kind}", {"durable": True, "arguments": {"x-queue-type": kind}}).status == 201
    assert (winners(four.api), winners(three.api)) == (["low"] * 2, ["high"] * 2)
    for key, value, kinds in POLICY_KEYS:
        # A policy that has applied would continue to.
        four.api.delete("/policies/%2F/high")
        put(four.api, "policies", "high", {key: value, "max-length-bytes": 1}, 1)
        assert winners(four.api) == ["high" if kind in kinds else "low" for kind in ("classic", "quorum")], key
    put(four.api, "operator-policies", "low", {"max-length": 9})
    put(four.api, "operator-policies", "high", {"target-group-size": 3, "max-length": 1}, 1)
    assert winners(four.api, "operator_policy") == ["low", "high"]
    del four.server.settings["leveret.compatibility"]
    four.server.restart()
    four.api.eventually("/queues/%2F/typed-classic", lambda queue: queue["operator_policy"] == "low")


STATIC = """[{source, [{uris, ["amqp://"]}, {queue, <<>>}, {declarations, [
    {'exchange.declare', [{exchange, <<"in">>}, {type, <<"fanout">>}, durable]},
    {'queue.declare', [{arguments, [{<<"x-max-length">>, long, 9}]}]}, {'queue.bind', [{exchange, <<"in">>}, {queue, <<>>}]}]}]},
  {destination, [{uris, ["amqp://"]}, {declarations, [{'queue.declare', [{queue, <<"out">>}]}]},
    {publish_fields, [{exchange, <<>>}, {routing_key, <<"out">>}]}, {publish_properties, [{app_id, <<"$(a)\\"#">>}]}]},
  {ack_mode, on_confirm}, {reconnect_delay, 0.2}]"""


def shovels(term):
    return f"[{{rabbitmq_shovel, [{{shovels, [{{'my.shovel', {term}}}]}}]}}]."


def test_static_shovel(launch, tmp_path):
    (tmp_path / "advanced.config").write_text(shovels(STATIC))
    (tmp_path / "rabbitmq.conf").write_text("")

    def with_files(name, **settings):
        server = launch(name, **settings)
        command = server.command
        server.command = lambda: [*command(), "--config", str(tmp_path / "rabbitmq.conf")]
        return server

    node = management.start(with_files)
    node.api.eventually("/shovels", lambda found: [(it["name"], it["type"], it["state"]) for it in found] == [("my.shovel", "static", "running")])
    channel_of(node.server).publish("in", "", b"x")
    channel = channel_of(node.server)
    assert wait_until(lambda: channel.get("out"), "the message").properties["app_id"] == '$(a)"#'
    assert node.api.delete("/exchanges/%2F/in").status == 204
    node.api.put("/exchanges/%2F/in", {"type": "fanout", "durable": True})
    node.api.eventually("/exchanges/%2F/in/bindings/source", bool)
    channel_of(node.server).publish("in", "", b"after")
    assert wait_until(lambda: channel.get("out"), "the message").body == b"after"


def test_static_shovels_of_two_nodes_keep_their_own_stream_positions(pytestconfig, tmp_path):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path)
    try:
        for number, node in enumerate(cluster.nodes[:2]):
            (folder := tmp_path / f"etc{number}").mkdir()
            (folder / "rabbitmq.conf").write_text("")
            source = f'{{source, [{{uris, ["amqp://"]}}, {{queue, <<"log{number}">>}}]}}'
            fields = '{publish_fields, [{exchange, <<>>}, {routing_key, <<"out">>}]}'
            (folder / "advanced.config").write_text(shovels(f'[{source}, {{destination, [{{uris, ["amqp://"]}}, {fields}]}}, {{reconnect_delay, 0.2}}]'))
            node.command = lambda command=node.command, folder=folder: [*command(), "--config", str(folder / "rabbitmq.conf")]
        cluster.start()
        channel = quorum(cluster.nodes[2], "out")

        def follow(stream):
            """A shovel stores its position before it subscribes."""
            channel.declare(stream, durable=True, arguments={"x-queue-type": "stream"})
            wait_until(lambda: channel.declare(stream, passive=True).consumer_count, "the shovel")

        follow("log0")
        cluster.nodes[0].stop()
        follow("log1")
        channel.put("log0", b"missed")
        cluster.nodes[0].start()
        assert wait_until(lambda: channel.get("out"), "the message").body == b"missed"
    finally:
        cluster.close()


@pytest.mark.parametrize(
    "setting, advanced, definitions, code, text",
    [
        ("mqtt.listeners.tcp = none", shovels(STATIC), {}, 0, "Warnings: none"),
        ("", "", {"exchanges": [{"name": "e", "type": "x-delayed-message", "arguments": {"x-delayed-type": "topic"}}]}, 0, "Warnings: none"),
        ("reverse_dns_lookups = true", "", {}, 0, "will not work"),
        ("", shovels("[{source, [{protocol, amqp10}]}]"), {}, 0, "will not run"),
        ("node_tags.zone = a", "", {}, 0, "are from RabbitMQ 4"),
        ("", "", {"bindings": [{"source": "e", "destination": "q", "destination_type": "queue"}]}, 0, "skipped"),
        ("", "", {"exchanges": [{"name": "e", "type": "x-none"}]}, 1, "x-none"),
        ("", "", {"policies": [{"name": "p", "pattern": "", "definition": {"none": 1}}]}, 1, "not recognised"),
        ("", "", {"parameters": [{"component": "shovel", "name": "s", "value": {"dest-protocol": "amqp10"}}]}, 1, "dest-address"),
    ],
    ids=["valid", "delayed", "service", "static", "advice", "binding", "exchange", "policy", "shovel"],
)
def test_config_check(pytestconfig, tmp_path, setting, advanced, definitions, code, text):
    sections = {section: [{"vhost": "/", **it} for it in items] for section, items in definitions.items()}
    (tmp_path / "d.json").write_text(json.dumps({"vhosts": [{"name": "/"}], **sections}))
    (tmp_path / "advanced.config").write_text(advanced)
    (tmp_path / "rabbitmq.conf").write_text(f"load_definitions = {tmp_path}/d.json\n{setting}\n")
    options = ["--config", tmp_path / "rabbitmq.conf", "--data-dir", tmp_path / "data"]
    done = subprocess.run([pytestconfig.getoption("--binary"), "config", "check", *options], capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stderr
    assert text in (done.stderr if code else done.stdout[done.stdout.index("Warnings:") :])


def test_rabbitmqctl_knows_the_version_without_a_node(pytestconfig, tmp_path):
    (tmp_path / "rabbitmqctl").symlink_to(os.path.abspath(pytestconfig.getoption("--binary")))
    (tmp_path / "four.conf").write_text("leveret.compatibility = rabbitmq-4\n")
    environments = {}, {"RABBITMQ_CONFIG_FILE": str(tmp_path / "four.conf")}, {"LEVERET_COMPATIBILITY": "rabbitmq-4"}
    versions = [subprocess.check_output([tmp_path / "rabbitmqctl", "--version"], env=it).strip() for it in environments]
    assert versions == [b"3.13.7", b"4.2.5", b"4.2.5"]
