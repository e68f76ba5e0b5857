"""The keys of `CC` and `BCC` count wherever the broker routes a stored message, and no consumer sees those of `BCC`."""

import base64
import json
import struct
import subprocess

import pytest
from harness.any_client import Amqp10, Stomp, Stream
from harness.federation import until
from harness.management import DEADLINE_S, Three, start
from harness.mqtt_wire import MqttWire
from harness.options import address
from harness.protocols import start_with_protocols
from wire import Refused, Wire

pytestmark = pytest.mark.leveret_only
SECRET = "blind"
BCC = {"BCC": [SECRET]}
BOTH = pytest.mark.parametrize("header", ["CC", "BCC"])


@pytest.fixture(scope="module")
def node(launch):
    with (node := start_with_protocols(launch)).server:
        yield node


@pytest.fixture
def channel(node):
    wire = Wire.opened(address(node.server))
    yield wire.channel()
    wire.sock.close()


def inlet(channel, name, kind="direct", exchange_arguments=None, **arguments):
    """Declares an exchange and a queue of this name, which only the key `SECRET` connects."""
    channel.exchange(name, kind, durable=True, arguments=exchange_arguments or {})
    channel.declare(name, durable=True, arguments={f"x-{key.replace('_', '-')}": value for key, value in arguments.items()})
    channel.bind(name, name, SECRET)
    return name


def take(channel, queue, no_ack=True):
    return until(lambda: channel.get(queue, no_ack), f"{queue} has a message")


def reject(channel, queue, requeue=False):
    channel.reject(take(channel, queue, no_ack=False).delivery_tag, requeue)


def job(api, queue, action, **order):
    """Runs a job, and returns its error."""
    path = f"/queues/%2F/{queue}/messages/jobs"
    started = api.post(path, {"action": action, **order}).json
    return api.eventually(f"{path}/{started['id']}", lambda job: job["ended_at"])["error"]


@BOTH
def test_keys_last_through_delays_retries_and_exchanges(channel, name, header):
    delayed = "x-delayed-message", {"x-delayed-type": "direct"}
    last = inlet(channel, f"{name}-last")
    channel.exchange(f"{name}-bound")
    channel.call("exchange.bind", source=f"{name}-bound", destination=last, routing_key=SECRET)
    channel.exchange(f"{name}-empty", arguments={"alternate-exchange": f"{name}-bound"})
    retry = {"delayed_retry_type": "all", "delayed_retry_min": 1, "delivery_limit": 1}
    third = inlet(channel, f"{name}-3", queue_type="quorum", dead_letter_exchange=f"{name}-empty", **retry)
    second = inlet(channel, f"{name}-2", *delayed, dead_letter_exchange=third, message_ttl=0)
    first = inlet(channel, name, dead_letter_exchange=second, message_ttl=0)
    channel.publish(first, "key", b"delayed as a dead letter", headers={header: [SECRET], "x-delay": 1})
    channel.publish(second, "key", b"delayed as a publish", headers={header: [SECRET], "x-delay": 1})
    for _ in range(4):
        reject(channel, third, requeue=True)
    for message in take(channel, last), take(channel, last):
        assert (SECRET.encode() in message.raw_properties) == (header == "CC")


@BOTH
def test_recent_history_copies_by_all_keys(channel, name, header):
    channel.exchange(f"{name}-history", "x-recent-history")
    channel.confirm()
    channel.publish(f"{name}-history", "key", b"kept", headers={header: [SECRET]})
    channel.settled()
    channel.call("exchange.bind", source=f"{name}-history", destination=inlet(channel, name))
    assert channel.bodies(name) == [b"kept"]


@BOTH
def test_message_tools_keep_and_use_the_keys(node, channel, name, header):
    last = inlet(channel, f"{name}-last")
    dead = inlet(channel, f"{name}-dead")
    work = inlet(channel, f"{name}-work", dead_letter_exchange=dead)
    channel.confirm()
    channel.put(inlet(channel, name), b"job", headers={header: [SECRET]})
    assert job(node.api, name, "copy", destination={"queue": work}) is None
    reject(channel, work)
    until(lambda: channel.declare(dead, passive=True).message_count, "the dead letter arrives")
    assert job(node.api, dead, "replay") is None
    reject(channel, work)
    until(lambda: channel.declare(dead, passive=True).message_count, "the replayed message dies again")
    assert "to no queue" in job(node.api, dead, "move", destination={"exchange": last, "routing_key": "other"})
    assert job(node.api, dead, "move", destination={"exchange": last}) is None
    assert channel.bodies(last) == [b"job"]


def test_move_needs_the_permission_for_bcc_keys_and_does_not_name_them(node, channel, name):
    node.api.put("/users/mover", {"password": "secret", "tags": "management"})
    node.api.put("/permissions/%2F/mover", dict.fromkeys(("configure", "write", "read"), ".*"))
    node.api.put("/topic-permissions/%2F/mover", {"exchange": "guarded", "write": f"^{name}$", "read": ".*"})
    inlet(channel, "guarded", "topic")
    channel.confirm()
    channel.put(inlet(channel, name), b"job", headers=BCC)
    error = job(node.api.user("mover"), name, "move", destination={"exchange": "guarded"})
    assert "refused for user 'mover'" in error and SECRET not in error
    assert channel.bodies("guarded") == []


def test_stored_form_is_not_accepted_from_a_client_or_an_import(node, channel, name):
    original = b"\x06\xc0\x08\x01\xa0\x05" + SECRET.encode()
    dead = inlet(channel, f"{name}-dead")
    inlet(channel, name, dead_letter_exchange=dead, message_ttl=0)
    lines = [
        {"payload": "forged", "original": base64.b64encode(original).decode()},
        {"payload": "header", "properties": {"headers": [["BCC", "array", [["longstr", SECRET]]]]}},
    ]
    assert node.api.post(f"/queues/%2F/{name}/messages/import", {"lines": "\n".join(map(json.dumps, lines))}).status == 200
    assert take(channel, dead).body == b"header"
    channel.publish_raw(struct.pack(">HI", 1, len(original)) + original, b"forged", routing_key=name)
    with pytest.raises(Refused, match="unknown flags"):
        channel.next()


def test_export_keeps_bcc_keys_and_an_import_hides_them(node, channel, name):
    channel.confirm()
    channel.declare(source := f"{name}-source", durable=True)
    channel.put(source, b"job", headers={"BCC": [SECRET, name]})
    dead = inlet(channel, f"{name}-dead")
    inlet(channel, work := f"{name}-work", dead_letter_exchange=dead)
    inlet(channel, name)
    lines = node.api.post(f"/queues/%2F/{source}/messages/export", {}).json["lines"]
    assert node.api.post(f"/queues/%2F/{work}/messages/import", {"lines": lines}).status == 200
    assert channel.bodies(name) == []
    got = take(channel, work, no_ack=False)
    assert SECRET.encode() not in got.raw_properties
    channel.reject(got.delivery_tag, requeue=False)
    assert take(channel, dead).body == b"job"


def test_no_consumer_or_search_sees_bcc_keys(node, channel, name):
    seen = {}
    with Amqp10(node) as amqp10, Stomp(node) as stomp, Stream(node) as stream:
        mqtt = MqttWire(node.server, name)
        for client in mqtt, amqp10, stomp, stream:
            client.subscribe("seen")
        channel.declare(name, durable=True)
        channel.bind(name, "amq.topic", "seen")
        channel.exchange(name, "x-delayed-message", arguments={"x-delayed-type": "direct"})
        channel.confirm()
        for exchange in "amq.topic", name:
            channel.publish(exchange, "seen", b"visible", headers=BCC | {"x-delay": 3_600_000})
            channel.settled()
        seen["AMQP 1.0"] = amqp10.receiver.receive(DEADLINE_S).encode()
        seen["STOMP"] = stomp.wire.receive()
        seen["stream"] = stream.wire.receive(1)
        seen["MQTT"] = mqtt.receive()
        mqtt.leave()
    for queue in name, f"amq.delayed.{name}":
        seen[f"search {queue}"] = node.api.post(f"/queues/%2F/{queue}/messages/search", {}).body
    assert b"original" not in node.api.post(f"/queues/%2F/{name}/messages/export", {}).body
    seen["HTTP"] = node.api.post(f"/queues/%2F/{name}/get", {"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"}).body
    assert [where for where, got in seen.items() if SECRET in repr(got) or "visible" not in repr(got)] == []

    plain = take(channel, f"amq.peek.{name}").raw_properties
    assert SECRET.encode() not in plain
    # A federation link gets the originals of other protocols.
    link = {"connection_name": "Federation link (upstream: a)", "capabilities": {"leveret.originals": True}}
    wire = Wire.started(address(node.server))
    wire.send(0, "connection.start-ok", client_properties=link, mechanism="PLAIN", response=b"\0guest\0guest", locale="en_US")
    wire.tune = wire.expect(0, "connection.tune")
    wire.tune_ok()
    wire.call(0, "connection.open", virtual_host="/")
    (consumer := wire.channel()).consume(name)
    assert consumer.expect("basic.deliver").raw_properties == plain
    wire.close()
    channel.publish("", "nowhere", mandatory=True, headers=BCC | {"x-delay": 3_600_000})
    assert channel.expect("basic.return").raw_properties == plain
    (transaction := channel.wire.channel()).call("tx.select")
    transaction.publish("", "nowhere", mandatory=True, headers=BCC | {"x-delay": 3_600_000})
    transaction.send("tx.commit")
    assert transaction.expect("basic.return").raw_properties == plain


def test_bcc_keys_last_through_a_queue_move_a_failover_and_a_backup(pytestconfig, launch, tmp_path):
    cluster, file = Three(pytestconfig.getoption("--binary"), tmp_path / "cluster"), tmp_path / "backup"
    try:
        api = cluster.start().apis[1]
        channel = Wire.opened(address(cluster.nodes[1])).channel()
        api.put("/policies/%2F/size", {"pattern": "^work$", "definition": {"target-group-size": 1}})
        inlet(channel, "work", queue_type="quorum", dead_letter_exchange=inlet(channel, "dead"))
        channel.call("tx.select")
        for body in b"one", b"two":
            channel.publish("work", "key", body, headers=BCC)
        channel.call("tx.commit")
        api.put("/policies/%2F/size", {"pattern": "^work$", "definition": {"target-group-size": 3}})
        work = api.eventually("/queues/%2F/work", lambda queue: len(queue["members"]) == 3 and "replica_move" not in queue)
        first = cluster.nodes[0]
        subprocess.run([first.binary, "backup", file, "--data-dir", first.data_dir], check=True, timeout=DEADLINE_S)
        leader = int(work["leader"][len("node")]) - 1
        cluster.nodes[leader].kill()
        channel = Wire.opened(address(cluster.nodes[leader - 1])).channel()
        reject(channel, "work")
        assert take(channel, "dead").body == b"one"
    finally:
        cluster.close()
    with (server := start(launch, "restored").server):
        subprocess.run([server.binary, "restore", file, "--data-dir", server.data_dir], check=True, timeout=DEADLINE_S)
        server.kill()
        channel = Wire.opened(address(server.start())).channel()
        reject(channel, "work")
        assert take(channel, "dead").body == b"one"
