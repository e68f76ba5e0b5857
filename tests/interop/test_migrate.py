"""`leveret migrate` from a live RabbitMQ 3.10: definitions with password hashes, messages in order, and nothing lost when it is killed."""

import base64
import json
import os
import signal
import subprocess
import time

import pika
import pytest
from harness.management import DEADLINE_S, Api, Managed, q, start
from harness.options import kind
from harness.servers import RabbitMQ, free_port, have
from harness.switches import missing_tool

# RabbitMQ with plugins takes minutes to start on a busy machine.
pytestmark = pytest.mark.timeout(900)

AGAIN = "x-leveret-migrated-again"
REPLY = "reply_0123456789abcdef0123456789abcdef"
WINDOW = 500


@pytest.fixture(scope="module")
def old(pytestconfig, tmp_path_factory):
    """A RabbitMQ with its HTTP API."""
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("it is Leveret that is migrated to")
    if not have("epmd"):
        missing_tool("RabbitMQ is not installed")
    ports = free_port(), free_port()
    settings = {
        "management.tcp.port": ports[0],
        "management.tcp.ip": "127.0.0.1",
        "stream.listeners.tcp.1": f"127.0.0.1:{ports[1]}",
    }
    server = RabbitMQ(tmp_path_factory.mktemp("old") / "rabbitmq", settings=settings)
    server.plugins = ("rabbitmq_management", "rabbitmq_stream", "rabbitmq_shovel", "rabbitmq_federation")
    with server:
        server.start()
        api = Api(ports[0])
        api.eventually("/whoami", lambda _: True)
        yield Managed(server, api, None)


@pytest.fixture
def new(launch):
    """A node to migrate to."""
    managed = start(launch, "migrated")
    yield managed
    managed.server.close()


def address(managed, login="guest:guest", vhost=""):
    return f"amqp+http://{login}@127.0.0.1:{managed.api.port}{vhost}"


def command(old, new, state, *words):
    return [new.server.binary, "migrate", "--from", address(old), "--to", address(new), "--state", str(state), *words]


def migrate(old, new, state, *words, code=0):
    """With the addresses where other users of the machine do not see them."""
    environment = os.environ | {"LEVERET_MIGRATE_FROM": address(old), "LEVERET_MIGRATE_TO": address(new)}
    line = [new.server.binary, "migrate", "--state", str(state), *words]
    done = subprocess.run(line, env=environment, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


def channel_of(managed, vhost):
    url = f"{managed.server.url(q(vhost))}?heartbeat=0"
    connection = pika.BlockingConnection(pika.URLParameters(url))
    return connection.channel()


def publish(channel, queue, bodies, **properties):
    channel.confirm_delivery()
    for body in bodies:
        channel.basic_publish("", queue, body, pika.BasicProperties(**properties), mandatory=True)


def depth(channel, queue):
    return channel.queue_declare(queue, passive=True).method.message_count


def drain(channel, queue):
    got = []
    while (message := channel.basic_get(queue, auto_ack=True))[0] is not None:
        got.append(message)
    return got


@pytest.fixture
def vhost(old, name):
    """A virtual host of the test's own at the source."""
    assert old.api.put(f"/vhosts/{q(name)}").status == 201
    everything = {"configure": ".*", "write": ".*", "read": ".*"}
    assert old.api.put(f"/permissions/{q(name)}/guest", everything).status in (201, 204)
    yield name
    old.api.delete(f"/vhosts/{q(name)}")


def test_everything_that_can_be_here_comes(old, new, vhost, name, tmp_path):
    v = q(vhost)
    assert old.api.put(f"/users/{q(name)}", {"password": "their own", "tags": "monitoring"}).status == 201
    assert old.api.put(f"/permissions/{v}/{q(name)}", {"configure": "", "write": "^plain$", "read": ".*"}).status == 201
    channel = channel_of(old, vhost)
    channel.queue_declare("plain", durable=True, arguments={"x-max-length": 10000, "x-odd": "kept"})
    channel.queue_declare("quorum", durable=True, arguments={"x-queue-type": "quorum"})
    channel.queue_declare("history", durable=True, arguments={"x-queue-type": "stream"})
    channel.queue_declare("priorities", arguments={"x-max-priority": 5})
    channel.queue_declare("going", auto_delete=True)
    channel.queue_declare("mine", exclusive=True)
    channel.queue_declare(REPLY, arguments={"x-expires": 1800000})
    channel.exchange_declare("x", "topic", durable=True)
    channel.queue_bind("plain", "x", "a.#")
    channel.queue_bind("history", "x", "a.#")
    policy = {"pattern": "^plain$", "definition": {"ha-mode": "all", "message-ttl": 86400000}, "apply-to": "queues", "priority": 3}
    assert old.api.put(f"/policies/{v}/p", policy).status == 201
    value = {"src-uri": "amqp://", "dest-uri": "amqp://u:s3cret@127.0.0.1:1", "src-queue": "s", "dest-queue": "t"}
    assert old.api.put(f"/parameters/shovel/{v}/sh", {"value": value}).status == 201
    assert old.api.put(f"/parameters/federation-upstream/{v}/up", {"value": {"uri": "amqp://u:s3cret@127.0.0.1:1"}}).status == 201
    assert old.api.put(f"/parameters/federation-upstream-set/{v}/set", {"value": [{"upstream": "up"}]}).status == 201
    bodies = [os.urandom(200) for _ in range(1200)]
    publish(channel, "plain", bodies, delivery_mode=2, headers={"deep": {"list": [1, "x", True]}}, correlation_id="c", timestamp=9)
    publish(channel, "quorum", [b"%d" % n for n in range(300)], delivery_mode=2)
    for priority in (1, 5, 3):
        publish(channel, "priorities", [b"%d" % priority], priority=priority)
    publish(channel, "going", [b"a", b"b", b"c"])
    publish(channel, "history", [b"of old"])
    publish(channel, REPLY, [b"late"])
    publish(channel, "quorum", [b"signed"], user_id="guest", delivery_mode=2)
    publish(channel, "quorum", [b"twice routed"], headers={"CC": ["plain"]}, delivery_mode=2)
    bodies.append(b"twice routed")
    old.api.eventually(f"/queues/{v}/plain", lambda queue: queue.get("messages") == len(bodies))
    state = tmp_path / "state"

    said = migrate(old, new, state, "--vhost", name, "--dry-run", "--leave-skipped")
    assert "Nothing was changed" in said
    assert new.api.get(f"/vhosts/{v}").status == 404
    assert depth(channel, "plain") == len(bodies)
    assert not state.exists()

    # Users are of no virtual host, so they come with all of them.
    said = migrate(old, new, state, "--leave-skipped")
    assert "s3cret" not in said + state.read_text()
    for words in (
        f"{vhost}/history is left out, with",
        "it is a stream",
        f"{vhost}/{REPLY} is left out",
        f"{vhost}/mine is left out",
        "exclusive",
        "argument x-odd is kept and has no effect",
        f"shovel {vhost}/sh is left out",
        f"federation upstream {vhost}/up is left out",
        f"{vhost}/plain: {len(bodies)} messages moved",
    ):
        assert words in said, (words, said)
    assert [parameter["name"] for parameter in new.api.get("/parameters").json if parameter["vhost"] == vhost] == ["set"]
    here = channel_of(new, vhost)
    assert [name for name in ("history", REPLY, "mine") if new.api.get(f"/queues/{v}/{name}").status != 404] == []
    got = drain(here, "plain")
    assert [body for _, _, body in got] == bodies
    properties = got[0][1]
    assert (properties.correlation_id, properties.timestamp, properties.delivery_mode) == ("c", 9, 2)
    assert properties.headers == {"deep": {"list": [1, "x", True]}}
    got = drain(here, "quorum")
    assert [body for _, _, body in got] == [b"%d" % n for n in range(300)] + [b"signed", b"twice routed"]
    assert (got[300][1].user_id, got[301][1].headers) == ("guest", {"x-leveret-original-cc": ["plain"]})
    assert [body for _, _, body in drain(here, "priorities")] == [b"5", b"3", b"1"]
    assert [body for _, _, body in drain(here, "going")] == [b"a", b"b", b"c"]
    for queue in ("plain", "quorum", "priorities", "going"):
        assert depth(channel, queue) == 0
    assert depth(channel, REPLY) == 1
    # What hangs on queues, and who may do what.
    (binding,) = [b for b in new.api.get(f"/queues/{v}/plain/bindings").json if b["source"] == "x"]
    assert binding["routing_key"] == "a.#"
    assert new.api.get(f"/policies/{v}/p").json["definition"] == policy["definition"]
    assert new.api.get(f"/queues/{v}/plain").json["arguments"]["x-odd"] == "kept"
    assert new.api.user(name, "their own").get("/whoami").json["name"] == name
    assert new.api.get(f"/permissions/{v}/{q(name)}").json["write"] == "^plain$"
    assert old.api.get(f"/users/{q(name)}").json["password_hash"] == new.api.get(f"/users/{q(name)}").json["password_hash"]

    # It may be called again: what was published since comes too, also to queues that were made since.
    publish(channel, "plain", [b"one more"], delivery_mode=2)
    channel.queue_declare("since", durable=True)
    channel.queue_bind("since", "x", "b.#")
    publish(channel, "since", [b"new"], delivery_mode=2)
    said = migrate(old, new, state, "--leave-skipped")
    assert "imported by the run before" in said
    assert [(body, properties.headers) for _, properties, body in drain(here, "plain")] == [(b"one more", None)]
    assert [body for _, _, body in drain(here, "since")] == [b"new"]
    assert "b.#" in [b["routing_key"] for b in new.api.get(f"/queues/{v}/since/bindings").json]
    old.api.delete(f"/users/{q(name)}")


def killed_in_the_middle(old, new, state, channel, vhost):
    """Starts a migration and kills it while messages are on their way."""
    process = subprocess.Popen(command(old, new, state, "--vhost", vhost), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    try:
        before = depth(channel, "many")
        deadline = time.monotonic() + DEADLINE_S
        while before - depth(channel, "many") < 3 * WINDOW:
            assert process.poll() is None, process.stderr.read()
            assert time.monotonic() < deadline
    finally:
        process.send_signal(signal.SIGKILL)
        process.communicate()
    assert process.returncode == -signal.SIGKILL


def test_killed_again_and_again_it_loses_nothing(old, new, vhost, tmp_path):
    count = 60_000
    channel = channel_of(old, vhost)
    channel.queue_declare("many", durable=True)
    filler = base64.b64encode(os.urandom(150))
    for n in range(count):
        channel.basic_publish("", "many", b"%d %s" % (n, filler), pika.BasicProperties(delivery_mode=2, headers={"n": n}))
    deadline = time.monotonic() + DEADLINE_S
    while depth(channel, "many") < count:
        assert time.monotonic() < deadline
    state = tmp_path / "state"
    kills = 2
    for _ in range(kills):
        killed_in_the_middle(old, new, state, channel, vhost)
    said = migrate(old, new, state, "--vhost", vhost)
    assert AGAIN in said
    assert depth(channel, "many") == 0
    here = channel_of(new, vhost)
    seen, twice = {}, 0
    order = []
    for method, properties, body in here.consume("many", auto_ack=True, inactivity_timeout=5):
        if method is None:
            break
        number = int(body.split()[0])
        assert body == b"%d %s" % (number, filler)
        if number in seen:
            twice += 1
            # The second one says that it may be one.
            assert properties.headers.get(AGAIN) is True
        else:
            order.append(number)
        assert properties.headers["n"] == number
        seen[number] = True
    here.cancel()
    assert len(seen) == count
    assert order == list(range(count))
    assert twice <= kills * WINDOW
    assert json.loads(state.read_text())["queues"][0]["open"] is False


def test_what_it_cannot_do_it_says_at_once(old, new, tmp_path):
    state = tmp_path / "state"

    def fails(*words):
        line = [new.server.binary, "migrate", "--state", str(state), *words]
        done = subprocess.run(line, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert done.returncode == 1, done
        assert "s3cret" not in done.stdout + done.stderr
        return done.stderr

    assert "401" in fails("--from", address(old, "guest:s3cret"), "--to", address(new))
    assert "--from: an address begins with" in fails("--from", "http://guest:s3cret@old", "--to", address(new))
    assert "refused" in fails("--from", f"amqp+http://u:s3cret@127.0.0.1:{free_port()}", "--to", address(new))
    # One broker by two names.
    channel = channel_of(new, "/")
    channel.queue_declare("here")
    publish(channel, "here", [b"stays"])
    assert "lead to the same broker" in fails("--from", address(new), "--to", address(new).replace("127.0.0.1", "localhost"))
    assert depth(channel, "here") == 1
    state.write_text(json.dumps({"version": 1, "from": "x", "to": "y", "definitions": True, "queues": []}))
    assert "belongs to a migration from x to y" in fails("--from", address(old), "--to", address(new))
    # All virtual hosts were migrated, so nothing is known of one alone.
    whole, here = (f"127.0.0.1:{managed.api.port}" for managed in (old, new))
    state.write_text(json.dumps({"version": 1, "from": whole, "to": here, "definitions": True, "queues": []}))
    assert f"belongs to a migration from {whole} to" in fails("--from", address(old, vhost="/v"), "--to", address(new))
