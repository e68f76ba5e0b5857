"""One tenant cannot use up a limit of a node or a cluster. See docs/reference/shared-limits.md."""

import base64
import http.client
import itertools
import resource
from contextlib import ExitStack, closing, contextmanager

import pytest
from harness.cluster import ctl
from harness.management import DEADLINE_S, Three
from harness.mqtt_wire import MqttWire
from harness.protocols import start_with_protocols
from harness.stomp_wire import StompError, StompWire
from wire import Broker, Refused, Wire

pytestmark = pytest.mark.leveret_only
# The administrator works in the virtual host of the first tenant.
VHOSTS = {"first": "first", "second": "second", "guest": "first"}
QUOTA_EXCEEDED = 0x97
NUMBERS = itertools.count()


def add_tenants(api):
    for name in "first", "second":
        api.put(f"/vhosts/{name}")
        api.put(f"/users/{name}", {"password": name, "tags": "policymaker"})
        api.put(f"/permissions/{name}/{name}", dict.fromkeys(("configure", "write", "read"), ".*"))


@contextmanager
def tenants(launch, settings):
    with (node := start_with_protocols(launch, settings)).server, ExitStack() as stack:
        add_tenants(node.api)
        yield node, stack


def connect(node, stack, user):
    wire = Wire.opened(Broker("127.0.0.1", node.server.port, user, user, VHOSTS[user]))
    stack.callback(wire.sock.close)
    return wire


def shares(take, most=100):
    """How often each user in turn can call `take` before it returns false or is refused for its share."""

    def is_taken(user):
        try:
            return take(user)
        except (Refused, StompError) as refusal:
            assert "has used its share of" in str(refusal)
            return False

    return [next((taken for taken in range(most if user != "guest" else 1) if not is_taken(user)), "in") for user in VHOSTS]


def test_connections(launch):
    with tenants(launch, {"connection_max": 40}) as (node, stack):
        assert shares(lambda user: connect(node, stack, user)) == [34, 4, "in"]


def test_connections_of_one_protocol(launch):
    with tenants(launch, {"stomp.max_connections": 40}) as (node, stack):
        def take(user):
            return stack.enter_context(StompWire(node.server.ports["stomp"])).connect(login=user, passcode=user, host=VHOSTS[user])

        # The refused sockets stay open.
        assert shares(take) == [34, 4, "in"]


def test_file_descriptors(launch):
    with tenants(launch, {}) as (node, stack):
        resource.prlimit(node.server.process.pid, resource.RLIMIT_NOFILE, (400, 400))
        first, second, administrator = shares(lambda user: connect(node, stack, user), 300)
        assert first > 100 and second > 20 and administrator == "in"


def test_channels(launch):
    with tenants(launch, {"channel_max_per_node": 20}) as (node, stack):
        assert shares(lambda user: connect(node, stack, user).channel()) == [17, 2, "in"]


def test_queues_and_exchanges_of_a_cluster(pytestconfig, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as cluster, ExitStack() as stack:
        for member in cluster.nodes:
            member.settings |= {"cluster_queue_limit": 20, "cluster_exchange_limit": 100}
        add_tenants(cluster.start().apis[0])
        channels = {user: connect(cluster.managed(at), stack, user) for at, user in enumerate(VHOSTS)}
        assert shares(lambda user: channels[user].channel().declare(f"q{next(NUMBERS)}")) == [17, 2, "in"]
        # Each of the three virtual hosts starts with seven exchanges.
        assert shares(lambda user: channels[user].channel().exchange(f"x{next(NUMBERS)}")) == [85 - 21, 10 - 7, "in"]


def test_parameters_and_jobs(launch):
    with tenants(launch, {"runtime_parameters.limits.federation-upstream": 20}) as (node, _):
        def set_parameter(user):
            path = f"/parameters/federation-upstream/{VHOSTS[user]}/u{next(NUMBERS)}"
            return node.api.user(user, user).put(path, {"value": {"uri": "amqp://"}}).status == 201

        def start_job(user):
            order = {"action": "copy", "rate": 1, "destination": {"queue": "copies"}}
            return node.api.user(user, user).post(f"/queues/{VHOSTS[user]}/q/messages/jobs", order).status == 202

        assert shares(set_parameter) == [17, 2, "in"]
        for vhost in "first", "second":
            node.api.put(f"/queues/{vhost}/q")
            node.api.put(f"/queues/{vhost}/copies")
            node.api.post(f"/queues/{vhost}/q/messages/import", {"lines": '{"payload": "m"}\n' * 500})
        assert shares(start_job) == [6, 1, "in"]


def test_connections_to_the_http_api(launch):
    with tenants(launch, {"management.tcp.max_connections": 60}) as (node, stack):
        def ask(user):
            link = stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", node.api.port, timeout=DEADLINE_S)))
            link.request("GET", "/api/whoami", headers={"Authorization": "Basic " + base64.b64encode(f"{user}:{user}".encode()).decode()})
            return link.getresponse().status == 200

        assert shares(ask) == [51, 6, "in"]


def test_retained_messages(launch):
    with tenants(launch, {"mqtt.retained_message_store.max_messages": 20}) as (node, _):
        def device(user):
            return MqttWire(node.server, "", login=(f"{VHOSTS[user]}:{user}", user))

        def retain(user, topic=None, body=b"m"):
            device(user).publish(topic := topic or f"t{next(NUMBERS)}", body, retain=True)
            reader = device(user).subscribe(topic)
            reader.publish(topic, b"live")
            return reader.receive().body == body

        assert retain("first", "old")
        assert shares(retain) == [16, 2, "in"]
        assert retain("first", "old", b"n"), "a message can still be replaced"


def test_retained_message_grows_beyond_the_share(launch):
    with tenants(launch, {"mqtt.retained_message_store.max_size_bytes": 100_000}) as (node, _):
        def retain(topic, size):
            device = MqttWire(node.server, "", login=("first:first", "first"))
            device.publish(topic, bytes(size), retain=True)
            device.subscribe(topic).publish(topic, b"live")
            return device.receive().body == bytes(size)

        assert retain("old", 84_000)
        assert not retain("new", 2000)
        assert retain("old", 94_000)
        assert not retain("old", 96_000)


def test_open_transactions(launch):
    with tenants(launch, {"vm_memory_high_watermark.absolute": "400MiB"}) as (node, stack):
        def hold(user):
            channel = connect(node, stack, user).channel()
            channel.call("tx.select")
            channel.publish("", "missing", bytes(8 << 20), mandatory=True)
            channel.qos(0)
            return True

        # The limit is 250 MiB.
        assert shares(hold) == [26, 3, "in"]


def test_stored_sessions(launch):
    with tenants(launch, {}) as (node, _):
        def store(user):
            device = MqttWire(node.server, f"{next(NUMBERS):060000}", 3600, login=(f"{VHOSTS[user]}:{user}", user))
            assert device.code in (0, QUOTA_EXCEEDED)
            if device.code == 0:
                device.leave()
            return device.code == 0

        # The limit of 128 MiB has room for about 2,220 of these sessions.
        first, second, administrator = shares(store, 3000)
        assert 1850 < first < 1900 and 200 < second < 230 and administrator == "in"


def test_full_key_index_leaves_other_tenants_their_share(launch):
    with tenants(launch, {}) as (node, stack):
        channels = [connect(node, stack, user).channel() for user in ("first", "second")]
        for channel, keys in zip(channels, ([f"{n:0255}" for n in range(45_000)], ["blocked"] * 10_000 + ["free"]), strict=True):
            channel.declare("q", durable=True)
            channel.bind("q", "amq.fanout")
            for key in keys:
                channel.publish("amq.fanout", key)
            channel.call("basic.qos")
        # The budget falls to its minimum of 16 MiB.
        ctl(node.server, "set_vm_memory_high_watermark", "0")
        node.api.eventually("/nodes", lambda nodes: nodes[0]["mem_alarm"])
        policy = {"pattern": "q", "definition": {"message-key": "routing-key", "key-concurrency": 1}}
        node.api.put("/policies/first/keys", policy)
        node.api.eventually("/queues/first/q/keys", lambda keys: keys.get("index_full"))
        node.api.put("/policies/second/keys", policy)
        channels[1].consume("q")
        assert [delivery.routing_key for delivery in channels[1].deliveries(2)] == ["blocked", "free"]
