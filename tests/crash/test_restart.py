"""Users, permissions and policies outlive a kill, as queues and exchanges do (test_kill.py)."""

import json
import socket
import subprocess
import time

import pytest
from harness.benchmark import report_figure
from harness.cluster import ctl
from harness.options import address
from harness.servers import StartFailed
from wire import Refused, Silence, Wire

pytestmark = pytest.mark.leveret_only

DEFINITIONS = {
    "users": [
        {
            "name": "worker",
            # "test12", salted, as RabbitMQ's rabbit_password_hashing_sha256 has it.
            "password_hash": "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR",
            "hashing_algorithm": "rabbit_password_hashing_sha256",
            "tags": "",
        }
    ],
    "vhosts": [{"name": "/"}, {"name": "side"}],
    "permissions": [{"user": "worker", "vhost": "side", "configure": ".*", "write": ".*", "read": "^mine"}],
    "policies": [
        {
            "vhost": "side",
            "name": "short",
            "pattern": "^mine",
            "apply-to": "queues",
            "definition": {"max-length": 2},
            "priority": 1,
        }
    ],
    "queues": [{"name": "mine", "vhost": "side", "durable": True, "auto_delete": False, "arguments": {}}],
    "exchanges": [],
    "bindings": [],
}


def test_imported_definitions_outlive_a_kill(launch, tmp_path):
    """Loaded once from a file; after a kill a start without the file has all of it."""
    file = tmp_path / "definitions.json"
    file.write_text(json.dumps(DEFINITIONS))
    server = launch("definitions", load_definitions=file).start()
    worker = address(server)._replace(user="worker", password="test12", vhost="side")
    check(worker)
    server.kill()
    del server.settings["load_definitions"]
    file.unlink()
    server.start()
    check(worker)
    server.close()


def check(worker):
    wire = Wire.opened(worker)
    channel = wire.channel()
    channel.declare("mine", passive=True)
    channel.confirm()
    channel.put("mine", b"1", b"2", b"3")
    assert channel.bodies("mine") == [b"2", b"3"]
    channel.declare("other", durable=True)
    with pytest.raises(Refused) as caught:
        channel.get("other")
    assert caught.value.code == 403
    wire.close()


def test_transient_things_are_gone_after_a_kill(launch):
    """What was not promised does not come back: transient queues and exchanges, exclusive queues, transient messages."""
    server = launch("transient").start()
    wire = Wire.opened(address(server))
    channel = wire.channel()
    channel.confirm()
    channel.declare("durable", durable=True)
    channel.declare("transient")
    channel.declare("exclusive", durable=True, exclusive=True)
    channel.exchange("transient")
    channel.put("durable", b"transient", delivery_mode=1)
    channel.put("durable", b"persistent", delivery_mode=2)
    server.kill()
    server.start()
    wire = Wire.opened(address(server))
    assert wire.channel().bodies("durable") == [b"persistent"]
    for gone in ("transient", "exclusive"):
        with pytest.raises(Refused) as caught:
            wire.channel().declare(gone, passive=True)
        assert caught.value.code == 404
    with pytest.raises(Refused) as caught:
        wire.channel().exchange("transient", passive=True)
    assert caught.value.code == 404
    wire.close()
    server.close()


def test_quorum_queue_keeps_transient_messages_through_a_kill(launch):
    with launch("quorum").start() as server:
        channel = Wire.opened(address(server)).channel()
        channel.confirm()
        channel.declare("q", durable=True, arguments={"x-queue-type": "quorum"})
        channel.put("q", b"transient", delivery_mode=1)
        channel.put("q", b"without a mode")
        server.kill()
        server.start()
        channel = Wire.opened(address(server)).channel()
        kept = [channel.get("q") for _ in range(2)]
        assert [it and (it.body, it.properties.get("delivery_mode")) for it in kept] == [(b"transient", 1), (b"without a mode", None)]


def test_firehose_stays_on_after_a_kill_and_its_copies_are_transient(launch):
    with launch("firehose").start() as server:
        ctl(server, "trace_on")
        for body in b"before", b"after":
            server.kill()
            server.start()
            channel = Wire.opened(address(server)).channel()
            channel.confirm()
            for queue in "q", "copies":
                channel.declare(queue, durable=True)
            channel.call("queue.bind", queue="copies", exchange="amq.rabbitmq.trace", routing_key="publish.#")
            channel.put("q", body, delivery_mode=2)
        assert (channel.bodies("q"), channel.bodies("copies")) == ([b"before", b"after"], [b"after"])


def test_restored_transient_message_survives_a_kill_in_a_durable_queue(launch, tmp_path):
    with launch("saved").start() as source, launch("restored").start() as target:
        channel = Wire.opened(address(source)).channel()
        channel.confirm()
        channel.declare("q", durable=True)
        channel.put("q", b"transient", delivery_mode=1)
        for command, server in ("backup", source), ("restore", target):
            subprocess.run([server.binary, command, tmp_path / "file", "--data-dir", server.data_dir], check=True)
        target.kill()
        target.start()
        assert Wire.opened(address(target)).channel().bodies("q") == [b"transient"]


def test_acks_before_an_orderly_stop_are_kept(launch):
    server = launch("acks").start()
    wire = Wire.opened(address(server))
    channel = wire.channel()
    channel.confirm()
    channel.declare("q", durable=True)
    channel.put("q", *(b"%d" % number for number in range(100)), delivery_mode=2)
    channel.qos(100)
    channel.consume("q")
    for delivery in channel.deliveries(100)[:50]:
        channel.ack(delivery.delivery_tag)
    channel.call("basic.qos", prefetch_count=100)
    server.stop()
    server.start()
    wire = Wire.opened(address(server))
    channel = wire.channel()
    assert channel.bodies("q") == [b"%d" % number for number in range(50, 100)]
    wire.close()
    server.close()


def test_a_start_that_fails_is_no_crash(launch):
    """Whatever waits would be marked as redelivered."""
    server = launch("taken").start()
    wire = Wire.opened(address(server))
    channel = wire.channel()
    channel.confirm()
    channel.declare("q", durable=True)
    channel.put("q", b"new", delivery_mode=2)
    server.stop()
    with socket.create_server((server.host, server.port)), pytest.raises(StartFailed):
        server.start()
    # In the place of the control socket, which is the last to be made.
    folder = server.data_dir / "ctl.sock"
    folder.mkdir()
    with pytest.raises(StartFailed):
        server.start()
    folder.rmdir()
    server.start()
    wire = Wire.opened(address(server))
    message = wire.channel().get("q")
    assert (message.body, message.redelivered) == (b"new", False)
    wire.close()
    server.close()


def test_a_new_ttl_is_not_for_what_waits_over_restarts(launch):
    """A message keeps the one that its queue had when it came, as in RabbitMQ."""
    server = launch("ttl").start()
    wire = Wire.opened(address(server))
    channel = wire.channel()
    channel.confirm()
    channel.declare("q", durable=True)
    channel.put("q", b"old", delivery_mode=2)
    ctl(server, "set_policy", "short", "^q$", '{"message-ttl": 1}')
    channel.put("q", b"new", delivery_mode=2)
    server.kill()
    server.start()
    server.stop()
    server.start()
    wire = Wire.opened(address(server))
    assert wire.channel().bodies("q") == [b"old"]
    wire.close()
    server.close()


def test_a_stream_outlives_a_kill(launch):
    """Transient messages too. A consumer that goes on behind one that was lost, as no publisher had a confirm, gets what comes then."""
    server = launch("stream").start()
    wire = Wire.opened(address(server))
    channel = wire.channel()
    channel.confirm()
    channel.declare("s", durable=True, arguments={"x-queue-type": "stream"})
    channel.put("s", b"0", b"1", delivery_mode=1)
    channel.put("s", b"2", delivery_mode=2)
    server.kill()
    server.start()
    wire = Wire.opened(address(server))
    publisher, first, behind = (wire.channel() for _ in range(3))
    for reader, offset in ((first, "first"), (behind, 7)):
        reader.qos(10)
        reader.consume("s", arguments={"x-stream-offset": offset})
    got = [(int(message.body), message.headers["x-stream-offset"]) for message in first.deliveries(3)]
    assert got == [(0, 0), (1, 1), (2, 2)]
    publisher.confirm()
    publisher.put("s", b"3")
    for reader in (first, behind):
        message = reader.expect("basic.deliver")
        assert (message.body, message.headers["x-stream-offset"] > 7) == (b"3", True)
    wire.close()
    server.close()


def test_orderly_restart_warns_of_nothing(launch):
    """Also where the journal ends in a recycled segment, whose past lies behind the end."""
    settings = {"journal.segment_size_bytes": 1024 * 1024, "journal.checkpoint_interval_ms": 100}
    server = launch("orderly", **settings).start()
    wire = Wire.opened(address(server))
    channel = wire.channel()
    channel.declare("q", durable=True)
    channel.confirm()
    channel.consume("q", no_ack=True)
    deadline = time.monotonic() + 30

    def numbers():
        return [int(name.stem) for name in (server.data_dir / "journal").glob("*.journal")]

    newest = None
    while newest is None or max(numbers()) < newest + 3:
        assert time.monotonic() < deadline, "the journal does not go on"
        if newest is None and min(numbers()) > 10:
            newest = max(numbers())
        for _ in range(10):
            channel.publish("", "q", b"x" * 20000, delivery_mode=2)
        done = {"basic.deliver": 0, "basic.ack": 0}
        while done["basic.deliver"] < 10 or not done["basic.ack"]:
            done[channel.next().name] += 1
    wire.close()
    server.stop()
    server.start()
    # A slow step is a wall-clock bound, which a busy machine can exceed.
    assert "WARN" not in server.log().replace("WARN one step of an operation took", ""), server.log()
    server.close()


def test_stop_with_open_connections_is_quick_and_says_320(launch):
    """50 connections, half of them with unacknowledged messages, are closed with 320 and the process exits with 0."""
    server = launch("stop").start()
    wires = []
    for number in range(50):
        wire = Wire.opened(address(server))
        channel = wire.channel()
        channel.declare(f"q{number}", durable=True)
        if number % 2:
            channel.publish("", f"q{number}", b"x", delivery_mode=2)
            channel.consume(f"q{number}")
            channel.deliveries(1)
        wires.append(wire)
    started = time.monotonic()
    server.terminate()
    for wire in wires:
        with pytest.raises(Refused) as caught:
            while True:
                try:
                    wire.next(0, 20)
                except Silence:
                    pytest.fail("no connection.close")
        assert (caught.value.scope, caught.value.code) == ("connection", 320)
        assert caught.value.text.startswith("CONNECTION_FORCED")
    assert server.wait() == 0
    report_figure("stop", time.monotonic() - started, 15)
    server.close()
