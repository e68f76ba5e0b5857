"""Outages of a small OpenStack cloud on real nodes, each with the noise of a healthy day.

broker/operate/doctor/src/outages.rs has the whole table. Here the facts come from running brokers.
"""

import json
import signal
import time
import uuid
from contextlib import closing

import pytest
from harness.cluster import ctl, name_of, rows, status
from harness.doctor import flattened
from harness.federation import until
from harness.management import DEADLINE_S, Three, start
from harness.quiet import OF_THE_MACHINE
from wire import CAPABILITIES, PROTOCOL_HEADER, Broker, Refused, Wire

pytestmark = pytest.mark.leveret_only

COMPUTES = ("host1", "host2", "host3")
TRUSTED = {"leveret.proxy_protocol.trusted.1": "127.0.0.1"}
# A service takes its call well within this time, also on a loaded machine.
TIMEOUT_MS = 4000


def connect(node, vhost, program, host="127.0.0.1"):
    """A channel in confirm mode, of a connection that oslo.messaging has opened through a proxy."""
    broker = Broker("127.0.0.1", node.port, "guest", "guest", vhost)
    wire = Wire.dialled(broker)
    wire.send_raw(f"PROXY TCP4 {host} 127.0.0.1 {wire.sock.getsockname()[1]} 5670\r\n".encode() + PROTOCOL_HEADER)
    wire.expect(0, "connection.start")
    properties = {"connection_name": f"{program}:7:{uuid.uuid4()}", "capabilities": CAPABILITIES}
    wire.send(0, "connection.start-ok", client_properties=properties, mechanism="PLAIN", response="\0guest\0guest", locale="en_US")
    wire.tune = wire.expect(0, "connection.tune")
    wire.tune_ok()
    wire.send(0, "connection.open", virtual_host=vhost)
    wire.expect(0, "connection.open-ok")
    channel = wire.channel()
    channel.confirm()
    return channel


class Service:
    """An RPC server with the queues that oslo.messaging declares. It handles a call only when the test says so."""

    def __init__(self, node, vhost, topic, name, host):
        self.listener, self.sender, self.replies = (connect(node, vhost, f"nova-{topic}", host) for _ in range(3))
        self.reply_queue = f"reply_{uuid.uuid4().hex}"
        fanout = f"{topic}_fanout_{uuid.uuid4().hex}"
        self.listener.exchange(f"{topic}_fanout", "fanout", auto_delete=True)
        for channel, queue in ((self.listener, topic), (self.listener, f"{topic}.{name}"), (self.listener, fanout), (self.replies, self.reply_queue)):
            channel.declare(queue)
            channel.consume(queue, no_ack=True)
        self.listener.bind(fanout, f"{topic}_fanout")

    def send(self, exchange, key, properties=None, **members):
        body = json.dumps({"oslo.version": "2.0", "oslo.message": json.dumps(members)}).encode()
        self.sender.publish(exchange, key, body, **properties or {})
        self.sender.settled()

    def call(self, queue, request_id):
        members = {"_msg_id": uuid.uuid4().hex, "_reply_q": self.reply_queue, "_context_request_id": request_id}
        self.send("", queue, {"expiration": str(TIMEOUT_MS)}, method="work", args={}, **members)

    def take(self):
        return json.loads(json.loads(self.listener.deliveries(1)[0].body)["oslo.message"])

    def answer(self, request, error=None):
        self.send("", request["_reply_q"], result=None, failure=error and {"class": error}, ending=True, _msg_id=request["_msg_id"])

    def stop(self):
        for channel in (self.listener, self.sender, self.replies):
            channel.wire.close()


class Cloud:
    """One controller and three computes in a virtual host of their own. The conductor connects to `second`."""

    def __init__(self, managed, vhost, second=None):
        node, self.http, self.vhost = managed.server, managed.api, vhost
        self.http.put(f"/vhosts/{vhost}")
        self.http.put(f"/permissions/{vhost}/guest", {"configure": ".*", "write": ".*", "read": ".*"})
        self.http.put(f"/calls/{vhost}")
        self.api = Service(node, vhost, "api", "ctl1", "127.0.0.21")
        self.conductor = Service(second or node, vhost, "conductor", "ctl1", "127.0.0.21")
        self.computes = {name: Service(node, vhost, "compute", name, f"127.0.0.{31 + at}") for at, name in enumerate(COMPUTES)}
        # The noise: a scheduler sends notifications and casts that nothing reads, and is restarted.
        former = Service(node, vhost, "scheduler", "ctl1", "127.0.0.21")
        former.sender.exchange("neutron-vo-Port-1.9_fanout", "fanout", auto_delete=True)
        for queue in ("notifications.info", "notifications.error", "versioned_notifications.info"):
            former.sender.declare(queue)
            for _ in range(20):
                former.send("", queue, event_type="compute.instance.update")
                former.send("neutron-vo-Port-1.9_fanout", "", method="push")
        former.stop()
        self.scheduler = Service(node, vhost, "scheduler", "ctl1", "127.0.0.21")
        self.api.send("scheduler_fanout", "", method="update")
        self.scheduler.take()
        for at in range(10):
            self.api.call("conductor", f"req-routine-{at}")
            self.conductor.answer(self.conductor.take(), "InstanceNotFound")

    def computes_call_the_conductor(self):
        """Returns each compute with the request that it handles."""
        handled = []
        for name, compute in self.computes.items():
            self.api.call(f"compute.{name}", f"req-{name}")
            handled.append((compute, compute.take()))
            compute.call("conductor", f"req-{name}")
        return handled

    def findings(self):
        found = self.http.get(f"/doctor/{self.vhost}?window=600").json["findings"]
        return [finding for finding in found if finding["kind"] not in OF_THE_MACHINE]

    def check(self, first, parts, count, faulty):
        """Waits for the first finding. Beside the noise there are `count`, and advice is only about the `faulty`."""
        deadline = time.monotonic() + DEADLINE_S
        while (found := self.findings()) and not all(part in json.dumps(found[0]) for part in parts):
            assert time.monotonic() < deadline, (parts, found)
            time.sleep(0.2)
        noise = {finding["kind"] for finding in found[count:] if finding["severity"] == "notice"}
        assert (found[0]["kind"], len(found)) == (first, count + len(noise)), found
        assert {"unread_notifications", "unroutable"} <= noise <= {"unread_notifications", "unroutable", "stale_queue"}, found
        advised = {finding.get("queue") or finding["node"] for finding in flattened(found[:count]) if finding["command"] or "start" in finding["advice"].lower()}
        assert all(party.startswith(faulty) for party in advised), found


def healthy_day(cloud):
    for compute, request in cloud.computes_call_the_conductor():
        cloud.conductor.answer(cloud.conductor.take())
        compute.answer(request)


def conductor_is_down(cloud):
    cloud.conductor.stop()
    cloud.computes_call_the_conductor()


def scheduler_hangs(cloud):
    cloud.computes_call_the_conductor()
    for _ in COMPUTES:
        cloud.conductor.call("scheduler", cloud.conductor.take()["_context_request_id"])


def database_is_down(cloud):
    for _ in range(10):
        for compute, request in cloud.computes_call_the_conductor():
            cloud.conductor.answer(cloud.conductor.take(), "DBConnectionError")
            compute.answer(request, "RemoteError")


def compute_hangs(cloud):
    for at in range(3):
        cloud.api.call("compute.host2", f"req-{at}")


def compute_is_off(cloud):
    cloud.computes["host2"].stop()
    compute_hangs(cloud)


WAITING = "need no restart: 'compute.host1', 'compute.host2', 'compute.host3'"
# Each outage with the kind of its first finding, parts of that finding, the number of findings beside the noise, and the faulty party.
OUTAGES = {
    healthy_day: ("stale_queue", ['"notice"'], 0, ()),
    conductor_is_down: ("no_consumer", ['"serious"', "ran on 'ctl1'", f"wait for 'conductor', and {WAITING}"], 1, "conductor"),
    Cloud.computes_call_the_conductor: ("calls_unanswered", ["takes calls and does not answer", "runs on '127.0.0.21'", WAITING], 1, "conductor"),
    scheduler_hangs: ("calls_unanswered", ["takes calls and does not answer", f"wait for 'scheduler', and {WAITING}, 'conductor'"], 1, "scheduler"),
    database_is_down: ("calls_failing", ["DBConnectionError", WAITING], 1, "conductor"),
    compute_hangs: ("calls_unanswered", ["3 calls timed out after delivery", '"host": "127.0.0.32"'], 1, "compute.host2"),
    compute_is_off: ("agent_departed", ["3 calls to 'compute.host2' timed out unread", '"host": "host2"'], 1, "compute.host2"),
}


def test_first_finding_of_each_outage_is_its_cause(launch):
    managed = start(launch, "outages", **TRUSTED)
    with managed.server:
        # All outages run at the same time, so that the test waits for the timeouts only once.
        clouds = {cause: Cloud(managed, cause.__name__) for cause in OUTAGES}
        for cause, cloud in clouds.items():
            cause(cloud)
        for cause, expected in reversed(OUTAGES.items()):
            clouds[cause].check(*expected)
        assert [row["queue"] for row in managed.api.get("/calls/compute_hangs").json[:2]] == ["compute.host2", "conductor"]


def test_node_that_hangs_or_dies_is_the_finding(pytestconfig, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path / "cluster")) as cluster:
        for node in cluster.nodes:
            node.settings |= {"cluster.queue_groups": 1, **TRUSTED}
        asked, hung, _ = cluster.start().nodes
        until(lambda: all(len(status(node)["running_nodes"]) == 3 for node in cluster.nodes), "all nodes are connected")
        cloud = Cloud(cluster.managed(0), "cloud", second=hung)
        hung.signal(signal.SIGSTOP)
        until(lambda: cloud.http.get("/queues/cloud/conductor").json.get("consumers") == 0, "the conductor's consumer is removed")
        cloud.computes_call_the_conductor()
        cloud.check("node_down", [f"{name_of(hung)} does not answer", "Agents on 'ctl1' left"], 1, name_of(hung))
        assert ctl(asked, "cluster_status").splitlines()[1] == f"Node {name_of(hung)} is down or unreachable"

        hung.kill()
        until(lambda: status(asked)["down_nodes"] == [name_of(hung)], "the exit is noticed")
        text = ctl(asked, "cluster_status")
        assert text.splitlines()[1] == f"Node {name_of(hung)} is down" and f"{name_of(hung)}, down" in text
        assert ctl(asked, "--quiet", "cluster_status").startswith("Basics")
        # The last node has no majority, so it cannot mark the other one down.
        cluster.nodes[2].kill()
        until(lambda: len(status(asked)["down_nodes"]) == 2, "the second exit is noticed")
        assert status(asked)["partitions"] == {}
        assert cloud.findings()[0]["kind"] == "node_down"


@pytest.mark.parametrize(("settings", "host"), [({}, "127.0.0.1"), ({"leveret.proxy_protocol.trusted.1": "192.0.2.0/24"}, "127.0.0.1"), (TRUSTED, "127.0.0.9")])
def test_proxy_header_is_believed_only_from_a_trusted_address(launch, settings, host):
    unconfined = {} if settings is TRUSTED else {"loopback_users": "none"}
    with launch("proxied", **settings, **unconfined).start() as node:
        channel = connect(node, "/", "nova-api", "127.0.0.9")
        direct = Wire.opened(Broker("127.0.0.1", node.port, "guest", "guest", "/"))
        assert sorted(row["peer_host"] for row in rows(node, "list_connections", "peer_host")) == ["127.0.0.1", host]
        channel.wire.close()
        direct.close()
        if settings is TRUSTED:
            with pytest.raises(Refused, match="ACCESS_REFUSED"):
                connect(node, "/", "nova-api", "192.0.2.9")
        else:
            until(lambda: "ignoring the PROXY headers" in node.log(), "the node warns")
