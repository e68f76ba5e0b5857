"""Federation between a Leveret cluster and another broker, in both directions: with `on-confirm`, cuts and kills lose nothing."""

import collections
import contextlib
import json

import pika
import pytest
from harness.cluster import ctl, name_of
from harness.federation import PERSISTENT, PLUGINS, Cable, bound, channel_to, federate, running, take, until
from harness.management import DEADLINE_S, Api, Managed, Three, q, start
from harness.options import kind
from harness.servers import RabbitMQ, free_port, have
from harness.switches import missing_tool

# RabbitMQ with plugins takes minutes to start on a busy machine.
pytestmark = [pytest.mark.timeout(900), pytest.mark.leveret_only]

BATCH = 100


@pytest.fixture(scope="module")
def three(pytestconfig, tmp_path_factory):
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a cluster is made of the leveret binary")
    with contextlib.closing(Three(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("cluster"))) as made:
        made.start().whole()
        yield made


def start_rabbitmq(folder, plugins):
    if not have("epmd"):
        missing_tool("RabbitMQ is not installed")
    api = Api(free_port())
    server = RabbitMQ(folder / "rabbitmq", settings={"management.tcp.port": api.port, "management.tcp.ip": "127.0.0.1"})
    server.plugins = plugins
    with server:
        server.start()
        api.eventually("/whoami", bool)
        yield Managed(server, api, None)


@pytest.fixture(scope="module")
def rabbitmq(tmp_path_factory):
    yield from start_rabbitmq(tmp_path_factory.mktemp("peer"), PLUGINS)


@pytest.fixture
def plain_rabbitmq(tmp_path):
    yield from start_rabbitmq(tmp_path, ("rabbitmq_management",))


@pytest.fixture(scope="module")
def leveret(launch):
    managed = start(launch, "peer")
    with managed.server:
        yield managed


@pytest.fixture
def vhost_on(name):
    """Creates the test's virtual host on some brokers, and returns its name in a path."""
    apis = []

    def create(*brokers):
        for broker in brokers:
            assert broker.api.put(f"/vhosts/{q(name)}").status == 201
            apis.append(broker.api)
        return q(name)

    yield create
    for api in apis:
        api.delete(f"/vhosts/{q(name)}")


def declare(downstream, vhost, what):
    """Declares the federated exchange or queue. Returns the exchange to publish to on the upstream, and the queue to consume from."""
    channel = channel_to(downstream.server.url(vhost))
    queue = "fed" if what == "queue" else "inbox"
    channel.queue_declare(queue, durable=True)
    if what == "exchange":
        channel.exchange_declare("fed", "direct", durable=True)
        channel.queue_bind(queue, "fed", "fed")
    channel.connection.close()
    return ("" if what == "queue" else "fed"), queue


class Traffic:
    """Numbered messages from an upstream to a consumer on the downstream."""

    def __init__(self, vhost, exchange, queue):
        self.vhost, self.exchange, self.queue = vhost, exchange, queue
        self.confirmed = 0
        self.received = set()

    def publish(self, server, meanwhile=lambda: None):
        """Publishes a batch, and calls `meanwhile` in the middle of it."""
        channel = channel_to(server.url(self.vhost))
        for n in range(BATCH):
            channel.basic_publish(self.exchange, "fed", b"%d" % self.confirmed, PERSISTENT, mandatory=True)
            self.confirmed += 1
            if n == BATCH // 2:
                meanwhile()
        channel.connection.close()

    def consume_on(self, server):
        self.consumer = channel_to(server.url(self.vhost))
        self.consumer.basic_consume(self.queue, lambda _, __, ___, body: self.received.add(int(body)), auto_ack=True)

    def await_all(self):
        def is_complete():
            self.consumer.connection.process_data_events(0.1)
            return self.received == set(range(self.confirmed))

        until(is_complete, f"all {self.confirmed} confirmed messages have arrived")


def lose_data_and_cut(cables, traffic, upstream):
    """The upstream delivers messages that never arrive, and then the connection breaks."""
    for cable in cables:
        cable.muted = True
    traffic.publish(upstream)
    until(lambda: sum(cable.discarded_bytes for cable in cables) > 1000, "deliveries are lost")
    for cable in cables:
        cable.cut()
    traffic.await_all()


@pytest.mark.parametrize("what", ["exchange", "queue"])
@pytest.mark.parametrize("peer", ["rabbitmq", "leveret"])
def test_cluster_as_downstream_loses_nothing(request, three, vhost_on, peer, what):
    upstream = request.getfixturevalue(peer)
    vhost = vhost_on(upstream, three.managed(0))
    traffic = Traffic(vhost, *declare(three.managed(0), vhost, what))
    with contextlib.closing(Cable(upstream.server.port)) as cable:
        federate(three.apis[0], vhost, f"amqp://guest:guest@127.0.0.1:{cable.port}")
        (link,) = running(three.apis[1], vhost)
        traffic.consume_on(three.nodes[0])
        traffic.publish(upstream.server)
        traffic.await_all()
        lose_data_and_cut([cable], traffic, upstream.server)

        for _ in range(2):
            traffic.consumer.connection.close()
            (link,) = running(three.apis[0], vhost)
            victim = [name_of(node) for node in three.nodes].index(link["node"])
            survivor = three.managed(victim - 1)
            traffic.consume_on(survivor.server)
            traffic.publish(upstream.server, three.nodes[victim].kill)
            traffic.await_all()
            (moved,) = running(survivor.api, vhost)
            assert moved["id"] == link["id"] and moved["node"] != link["node"]
            traffic.publish(upstream.server, three.start)
            traffic.await_all()
            three.whole()

        # Messages wait on the upstream while the link is down, and survive its crash.
        cable.muted = True
        traffic.publish(upstream.server)
        upstream.server.kill()
        cable.cut()
        upstream.server.start()
        traffic.await_all()
        traffic.consumer.connection.close()
        upstream.api.eventually("/whoami", bool)


@pytest.mark.parametrize("what", ["exchange", "queue"])
@pytest.mark.parametrize("peer", ["rabbitmq", "leveret"])
def test_cluster_as_upstream_loses_nothing(request, three, vhost_on, peer, what):
    downstream = request.getfixturevalue(peer)
    vhost = vhost_on(downstream, three.managed(0))
    traffic = Traffic(vhost, *declare(downstream, vhost, what))
    with contextlib.ExitStack() as stack:
        cables = [stack.enter_context(contextlib.closing(Cable(node.port))) for node in three.nodes]
        # RabbitMQ deletes the link's queue, with its messages, when some failures restart the link.
        uris = [f"amqp://guest:guest@127.0.0.1:{cable.port}" for cable in cables]
        federate(downstream.api, vhost, uris, resource_cleanup_mode="never")
        running(downstream.api, vhost)
        traffic.consume_on(downstream.server)
        traffic.publish(three.nodes[0])
        traffic.await_all()
        lose_data_and_cut(cables, traffic, three.nodes[1])

        for _ in range(2):
            (link,) = running(downstream.api, vhost)
            victim = [cable.port for cable in cables].index(int(link["uri"].rpartition(":")[2]))
            traffic.publish(three.nodes[victim - 1], three.nodes[victim].kill)
            traffic.await_all()
            three.start().whole()
        traffic.consumer.connection.close()


def without_names(value, *brokers):
    """A value as JSON, with the brokers' ports and cluster names replaced by their positions."""
    text = json.dumps(value, sort_keys=True)
    for at, broker in enumerate(brokers):
        text = text.replace(broker.api.get("/cluster-name").json["name"], f"<name {at}>").replace(f":{broker.server.port}", f":<port {at}>")
    return text


def test_links_look_like_rabbitmqs(rabbitmq, leveret, vhost_on):
    vhost = vhost_on(rabbitmq, leveret)
    seen = []
    for upstream, downstream in ((rabbitmq, leveret), (leveret, rabbitmq)):
        source, sink = (channel_to(broker.server.url(vhost)) for broker in (upstream, downstream))
        sink.exchange_declare("fed", "headers", durable=True)
        sink.queue_declare("inbox", durable=True)
        sink.queue_declare("fed.q", durable=True)
        sink.queue_bind("inbox", "fed", "k", {"a": 1})
        federate(downstream.api, vhost, upstream.server.url(vhost), exchange="there", queue="there", max_hops=2, expires=600_000)
        links = sorted(running(downstream.api, vhost, 2), key=lambda link: link["type"])
        (copy,) = bound(upstream.api, vhost, "there", ["k"])
        internal = upstream.api.get(f"/exchanges/{vhost}/{q(copy['destination'])}").json
        queue = upstream.api.get(f"/queues/{vhost}/{q(copy['destination'][:-2])}").json
        source.basic_publish("there", "k", b"", pika.BasicProperties(headers={"a": 1}))
        source.basic_publish("", "there", b"", pika.BasicProperties(headers={"CC": ["other"]}))
        described = {
            "links": [{key: link.get(key) for key in ("type", "exchange", "queue", "upstream", "upstream_exchange", "upstream_queue", "uri")} for link in links],
            "binding": [copy["destination"], copy["arguments"]],
            "exchange": [internal[key] for key in ("type", "durable", "auto_delete", "internal", "arguments")],
            "queue": [queue["durable"], queue["arguments"]["x-expires"], queue["arguments"]["x-internal-purpose"]],
            "headers": [take(sink, "inbox")[1].headers, next(sink.consume("fed.q", True, inactivity_timeout=DEADLINE_S))[1].headers],
        }
        seen.append(without_names(described, upstream, downstream))
        assert downstream.api.delete(f"/policies/{vhost}/fed").status == 204
        upstream.api.eventually(f"/queues/{vhost}", lambda queues, name=queue["name"]: name not in [queue["name"] for queue in queues])
        for channel in (source, sink):
            channel.connection.close()
    assert seen[0] == seen[1]


def test_link_applies_max_hops_itself_if_the_upstream_lacks_the_plugin(plain_rabbitmq, leveret, name):
    vhost = q(name)
    for broker in (plain_rabbitmq, leveret):
        assert broker.api.put(f"/vhosts/{vhost}").status == 201
    declare(leveret, vhost, "exchange")
    federate(leveret.api, vhost, plain_rabbitmq.server.url(vhost), prefetch_count=1)
    running(leveret.api, vhost)
    source, sink = (channel_to(broker.server.url(vhost)) for broker in (plain_rabbitmq, leveret))
    source.basic_publish("fed", "fed", b"too far", pika.BasicProperties(headers={"x-received-from": [{"cluster-name": "other"}]}))
    source.basic_publish("fed", "fed", b"near")
    assert take(sink, "inbox")[2] == b"near"
    (link,) = running(leveret.api, vhost)
    exchange_type = plain_rabbitmq.api.get(f"/exchanges/{vhost}/fed").json["type"]
    source.exchange_delete("fed")
    source.exchange_declare("fed", exchange_type, durable=True)
    until(lambda: source.basic_publish("fed", "fed", b"again") or sink.basic_get("inbox")[0], "the link has renewed its bindings")
    assert running(leveret.api, vhost)[0]["timestamp"] == link["timestamp"]
    sink.connection.close()
    leveret.api.delete(f"/vhosts/{vhost}")


def test_links_and_shovels_are_spread_and_leave_a_drained_node(three, vhost_on):
    count = 40
    api = three.apis[0]
    vhost = vhost_on(three.managed(0))
    for n in range(count):
        assert api.put(f"/exchanges/{vhost}/fed-{n}", {"type": "fanout", "durable": True}).status == 201
        shovel = {"src-uri": f"amqp:///{vhost}", "src-queue": "from", "dest-uri": f"amqp:///{vhost}", "dest-queue": "to"}
        assert api.put(f"/parameters/shovel/{vhost}/s{n}", {"value": shovel}).status == 201
    federate(api, vhost, "amqp://", exchange="amq.fanout")

    def run_once_on(nodes):
        for path, state in (("federation-links", "status"), ("shovels", "state")):
            wanted = ({name_of(node) for node in nodes}, collections.Counter(running=count))
            api.eventually(f"/{path}/{vhost}", lambda jobs, state=state, wanted=wanted: ({job["node"] for job in jobs}, collections.Counter(job[state] for job in jobs)) == wanted)

    run_once_on(three.nodes)
    ctl(three.nodes[2], "drain")
    run_once_on(three.nodes[:2])
    ctl(three.nodes[2], "revive")
    run_once_on(three.nodes)
