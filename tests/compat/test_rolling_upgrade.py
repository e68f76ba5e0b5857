"""Upgrades and rollbacks between the binary of the previous release and the one under test. Collected only with `--long`,
or if the variable of `previous_release.py` names that binary."""

import contextlib
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pika
import pytest
import upgrade_steps
from data_files import NEWEST, contents
from harness.benchmark import report_figure
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, rows, status, wait_for_voters, wipe
from harness.history import Confirm, Send
from harness.management import Three
from harness.options import address
from harness.page import opened
from harness.paths import TESTS
from harness.quiet import assert_quiet, quietly
from harness.servers import Leveret, StartFailed, free_port
from harness.traffic import traffic
from playwright.sync_api import expect
from previous_release import PREVIOUS
from wire import Wire

sys.path += [str(TESTS / "partition"), str(TESTS / "interop")]
from test_oslo import OPTIONS, Service  # noqa: E402
from workload import Publisher, Trial  # noqa: E402

# The first test builds the previous release.
pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(3600)]

PAUSE_MAX_S = 1
DEADLINE_S = 90
REFUSED_DATA = f"the data is at version {NEWEST}, and"


@pytest.fixture
def old():
    return str(PREVIOUS.binary())


@pytest.fixture
def new(pytestconfig):
    return pytestconfig.getoption("--binary")


@pytest.fixture
def closing():
    """Registers a cluster or node to be reported and closed after the test."""
    with contextlib.ExitStack() as stack:

        def register(servers):
            stack.callback(servers.close)
            stack.callback(lambda: print(servers.report(40)))
            return servers

        yield register


def until(holds, what):
    deadline = time.monotonic() + DEADLINE_S
    while not holds():
        assert time.monotonic() < deadline, f"timeout while waiting until {what}"
        time.sleep(0.05)


def check_refuses_its_data(node, old):
    """The previous release exits with both versions, and changes no file."""
    before, node.binary = contents(node), old
    with pytest.raises(StartFailed, match=REFUSED_DATA):
        node.start()
    assert contents(node) == before


def await_upgraded(cluster):
    """Waits until the first node sees this build on all nodes, and checks whether it asks for a finalize."""
    first, is_due = cluster.nodes[0], PREVIOUS.version < NEWEST
    until(lambda: PREVIOUS.name not in builds_of(first), "all nodes report the new build")
    cluster.apis[0].eventually("/cluster-version", lambda versions: versions["finalize_due"] == is_due)
    assert f"\nleveret_finalize_due {is_due:d}\n" in cluster.metrics[0].send("GET", "/metrics").body.decode()


def builds_of(node):
    """The release of each member, in the order of their names."""
    return [(version.get("build") or "").partition("+")[0] for _, version in sorted(status(node)["versions"].items())]


def restart_with(node, binary):
    assert node.stop() == 0
    node.binary = binary
    node.start()


class TrialNodes(list):
    """Nodes on loopback, with the interface that a `Trial` expects."""

    kind = "leveret"

    def __init__(self, nodes):
        super().__init__(nodes)
        for node in nodes:
            node.logged, node.slow = (lambda: 0), (lambda *_: [])


class Calls(threading.Thread):
    """One oslo.messaging service calls another without a pause, and checks every answer."""

    def __init__(self, cluster, folder):
        super().__init__(daemon=True)
        hosts = ",".join(f"guest:guest@{node.host}:{node.port}" for node in cluster.nodes)
        brokers = SimpleNamespace(url=lambda scheme: f"{scheme}://{hosts}/")
        names = ("nova", "neutron")
        self.services = [Service(brokers, name, OPTIONS["durable-ha"], folder / f"{name}.log") for name in names]
        self.answered, self.failure, self.stopping = 0, None, threading.Event()

    def run(self):
        caller, callee = self.services
        try:
            callee.ask("start_server")
            while not self.stopping.is_set():
                answers = caller.ask("call_patiently", to=callee.name, first=self.answered, count=5)
                assert answers == [[callee.name, self.answered + number] for number in range(5)]
                self.answered += 5
        except Exception as error:
            self.failure = error

    def await_progress(self):
        before = self.answered
        until(lambda: self.failure or self.answered > before, "a call is answered")
        assert self.failure is None

    def close(self):
        self.stopping.set()
        self.join(DEADLINE_S)
        for service in self.services:
            service.close()


@contextlib.contextmanager
def step(trial, calls, pauses, name, victim=None):
    """Publishes through each node but `victim` during a step, and records the longest wait for a confirm."""
    notes = trial.notes
    homes = [at for at in range(len(trial.nodes)) if at != victim]
    prefix = f"witness{len(pauses)}-"
    witnesses = [Publisher(notes, trial.brokers, at, f"{prefix}{at}", trial.queues, None, 50) for at in homes]
    for witness in witnesses:
        witness.start()
    try:
        until(lambda: all(notes.confirms[witness.name] for witness in witnesses), "the witnesses publish")
        with trial.fault(name, *({victim} - {None})):
            yield
        calls.await_progress()
    finally:
        for witness in witnesses:
            witness.stopping.set()
        for witness in witnesses:
            witness.join(DEADLINE_S)
    assert [(witness.failure, witness.incarnation) for witness in witnesses] == [(None, 1)] * len(homes), name
    sent, longest = {}, 0.0
    for when, event in zip(notes.times, notes.events, strict=False):
        if isinstance(event, Send) and event.message.producer.startswith(prefix):
            sent[event.message] = when
        elif isinstance(event, Confirm) and event.message in sent:
            longest = max(longest, when - sent[event.message])
    pauses.append((name, longest))


def test_cluster_goes_up_back_up_and_is_finalized_under_load(old, new, tmp_path, closing, capsys):
    cluster = closing(Three(old, tmp_path)).start()
    nodes = cluster.nodes
    calls, pauses = Calls(cluster, tmp_path), []

    def replace(name, at, binary):
        with step(trial, calls, pauses, f"{name} of node {at + 1}", at):
            upgrade_steps.replace_binary(nodes[at], binary)
        assert equal_mirrors(nodes)

    calls.start()
    with contextlib.closing(calls), Trial(TrialNodes(nodes), per_second=50) as trial:
        calls.await_progress()
        replace("upgrade", 0, new)
        builds = builds_of(nodes[0])
        assert builds[0] != PREVIOUS.name and builds[1:] == [PREVIOUS.name] * 2
        if PREVIOUS.version < NEWEST:
            assert f"{name_of(nodes[1])} has build {PREVIOUS.name}" in ctl(nodes[0], "finalize_upgrade", code=69)
        ctl(nodes[0], "enable_feature_flag", "all")
        # Statistics and commands cross between the releases in both directions.
        for at in (0, 1):
            cluster.apis[at].eventually("/nodes", lambda found: [n["running"] for n in found] == [True] * 3)
            cluster.apis[at].eventually("/queues", lambda found: all("messages" in queue for queue in found))
            ctl(nodes[at], "list_connections")
        replace("upgrade", 1, new)
        replace("upgrade", 2, new)
        await_upgraded(cluster)

        for at in (2, 1, 0):
            replace("rollback", at, old)

        replace("second upgrade", 0, new)
        with step(trial, calls, pauses, "kill of the upgraded node 1", 0):
            nodes[0].kill()
            nodes[0].start()
        upgrade_steps.run(nodes[1], "leveret ctl await_online_quorum_plus_one")
        with step(trial, calls, pauses, "kill and upgrade of node 2", 1):
            nodes[1].kill()
            nodes[1].binary = new
            nodes[1].start()
        replace("second upgrade", 2, new)

        await_upgraded(cluster)
        assert status(nodes[0])["cluster_version"] == PREVIOUS.version
        with step(trial, calls, pauses, "finalize"):
            upgrade_steps.run(nodes[0], upgrade_steps.FINALIZE)
        assert [status(node)["cluster_version"] for node in nodes] == [NEWEST] * 3

        if PREVIOUS.version < NEWEST:
            with step(trial, calls, pauses, "refused rollback of node 3", 2):
                assert nodes[2].stop() == 0
                check_refuses_its_data(nodes[2], old)
                nodes[2].binary = new
                nodes[2].start()
        else:
            replace("rollback after the finalize", 2, old)
        trial.accept()

    with capsys.disabled():
        print(f"\n{trial.lines[-1]}; {calls.answered} oslo.messaging calls")
        print("longest wait for a confirm on the other nodes:")
        print(*(f"  {name}: {pause:.2f} s" for name, pause in pauses), sep="\n")
    report_figure("longest confirm", max(pause for _, pause in pauses), PAUSE_MAX_S)


def test_standalone_node_goes_back_until_it_is_finalized(old, new, tmp_path, closing):
    node = closing(Leveret(old, tmp_path / "node")).start()
    for number, binary in enumerate((new, old, new)):
        channel = Wire.opened(address(node)).channel()
        channel.confirm()
        channel.declare("q", durable=True)
        channel.put("q", b"%d" % number, delivery_mode=2)
        channel.wire.close()
        restart_with(node, binary)
    ctl(node, "enable_feature_flag", "all")
    node.kill()
    if PREVIOUS.version < NEWEST:
        check_refuses_its_data(node, old)
    node.binary = new if PREVIOUS.version < NEWEST else old
    channel = Wire.opened(address(node.start())).channel()
    assert [channel.get("q").body for _ in range(3)] == [b"0", b"1", b"2"]


@pytest.mark.parametrize("old_at", [0, 2], ids=["old-creator", "new-creator"])
def test_cluster_of_mixed_initial_members_stays_at_the_older_version(old, new, tmp_path, closing, old_at):
    cluster = closing(Cluster(new, tmp_path, **{"cluster.queue_groups": 1}))
    cluster.nodes[old_at].binary = old
    cluster.start()
    assert status(cluster.nodes[1])["cluster_version"] == PREVIOUS.version
    for node in cluster.nodes:
        upgrade_steps.replace_binary(node, old)
    assert equal_mirrors(cluster.nodes)


@pytest.mark.parametrize("count", [1, 3])
def test_stuck_and_due_messages_outlast_an_upgrade_and_its_rollback(old, new, tmp_path, closing, count):
    servers = closing(Cluster(old, tmp_path, **{"cluster.queue_groups": 1}) if count == 3 else Leveret(old, tmp_path / "node"))
    servers.start()
    nodes = servers.nodes if count == 3 else [servers]

    def waiting():
        return {row["name"]: row["messages_dlx"] for row in rows(nodes[0], "list_queues", "name", "messages_dlx")}

    for number, binary in enumerate((new, old, new, None), start=1):
        channel = Wire.opened(address(nodes[0])).channel()
        channel.confirm()
        channel.declare("source", durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "amq.fanout"})
        channel.exchange("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
        channel.put("source", b"expired %d" % number, delivery_mode=2)
        channel.publish("later", "", b"due %d" % number, mandatory=True, delivery_mode=2, headers={"x-delay": 1})
        channel.settled()
        channel.wire.close()
        until(lambda: waiting() == {"source": number, "amq.delayed.later": number}, "the messages are stuck")  # noqa: B023
        if binary is None:
            ctl(nodes[0], "finalize_upgrade")
        for node in nodes:
            (upgrade_steps.replace_binary if count == 3 else restart_with)(node, binary or new)
    channel = Wire.opened(address(nodes[0])).channel()
    assert channel.call("queue.purge", queue="source").message_count == 0
    channel.declare("target", durable=True)
    channel.bind("target", "amq.fanout")
    channel.bind("target", "later")
    channel.consume("target", no_ack=True)
    bodies = sorted(delivery.body for delivery in channel.deliveries(8, timeout=DEADLINE_S))
    assert bodies == [b"%s %d" % (kind, number) for kind in (b"due", b"expired") for number in range(1, 5)]


def test_search_for_stuck_messages_asks_for_the_finalize(old, new, tmp_path, closing):
    cluster = closing(Cluster(old, tmp_path))
    asked = cluster.nodes[0]
    asked.binary = new
    cluster.start()
    Wire.opened(address(asked)).channel().declare("source", durable=True)
    words = [new, "messages", "search", "source", "--stuck", "any", "--data-dir", str(asked.data_dir)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode != 0
    assert "finalize_upgrade" in done.stderr


def test_page_works_beside_the_previous_release(old, new, tmp_path, closing, chromium):
    cluster = closing(Three(old, tmp_path))
    upgraded = cluster.nodes[0]
    upgraded.binary = new
    cluster.start().whole()
    channel = Wire.opened(address(cluster.nodes[1])).channel()
    channel.confirm()
    # Both releases lead some of these queues.
    queues = [f"work-{number}" for number in range(8)]
    for queue in queues:
        channel.declare(queue, durable=True, arguments={"x-dead-letter-exchange": "missing"})
        channel.put(queue, b"rejected", b"ready")
        channel.reject(channel.get(queue, no_ack=False).delivery_tag, requeue=False)
    with opened(chromium, cluster.apis[0].port) as page:
        page.log_in()
        page.ready("")
        expect(page.tab.get_by_text("has stuck dead letters").first).to_be_visible()
        page.menu("Queues")
        expect(page.row("1 message is stuck: no route")).to_have_count(len(queues))
        for queue in queues:
            page.open(f"queues/%2F/{queue}?tab=messages")
            expect(page.tab.get_by_role("button", name="ready", exact=True)).to_be_visible()
        for view in ("connections", "channels", "exchanges", "events", *(f"logs/{name_of(node)}" for node in cluster.nodes), "cluster"):
            page.open(view)
            expect(page.tab.locator("#outdated")).to_be_hidden()
        expect(page.row(PREVIOUS.name)).to_contain_text([name_of(node) for node in cluster.nodes[1:]])
        assert page.problems == []


def test_doctor_works_beside_the_previous_release(old, new, tmp_path, closing):
    cluster = closing(Cluster(new, tmp_path))
    asked, _, previous = cluster.nodes
    previous.binary = old
    cluster.start()
    assert "finalize_upgrade" not in ctl(asked, "doctor", code=None)
    ctl(previous, "set_vm_memory_high_watermark", "0")
    until(lambda: f"{name_of(previous)} is low on memory" in ctl(asked, "doctor", code=None), "doctor finds the alarm")
    restart_with(previous, new)
    until(lambda: "$ leveret ctl finalize_upgrade" in ctl(asked, "doctor", code=None), "doctor asks to finalize")


def test_api_shows_the_release_of_each_node(old, new, tmp_path, closing):
    cluster = closing(Three(new, tmp_path))
    cluster.nodes[2].binary = old
    cluster.start()
    own = cluster.apis[0].get("/overview").json["product_version"]
    nodes = cluster.apis[0].eventually("/nodes", lambda found: [node["running"] for node in found] == [True] * 3)
    assert [node["applications"][0]["version"] for node in nodes] == [own, own, PREVIOUS.name]


def listings(cluster, at):
    """What the CLI and the API of one node list, without the figures that change by themselves."""
    node, api = cluster.nodes[at], cluster.apis[at]

    def pick(path, *fields):
        return sorted(([row[field] for field in fields] for row in api.get(path).json), key=str)

    def table(*words):
        return sorted(rows(node, *words), key=str)

    return {
        "list_connections": table("list_connections", "pid", "name", "protocol", "client_properties"),
        "list_channels": table("list_channels", "name", "messages_unacknowledged"),
        "list_consumers": table("list_consumers"),
        "list_queues": table("list_queues", "name", "messages_ready", "messages_unacknowledged", "message_bytes", "exclusive_consumer_tag"),
        "list_users on the others": [table("--node", name_of(other), "list_users") for other in cluster.nodes],
        "connections": pick("/connections", "name", "node", "protocol", "client_properties"),
        "channels": pick("/channels", "name", "node", "messages_unacknowledged"),
        "consumers": pick("/consumers", "consumer_tag", "arguments"),
        "queues": pick("/queues", "name", "messages_ready", "messages_unacknowledged", "consumers"),
        "page": [[row["name"], row["messages"]] for row in api.get("/queues?page=1&page_size=100").json["items"]],
        "nodes": pick("/nodes", "name", "running", "os_pid", "enabled_plugins"),
    }


def check_listings(cluster):
    """Each node lists the same clients and queues, and closes the connections of all nodes."""
    for at, node in enumerate(cluster.nodes):
        connections = [cluster.managed(other).connect() for other in range(3)]
        for number, connection in enumerate(connections):
            channel, queue = connection.channel(), f"q{number}"
            channel.confirm_delivery()
            channel.queue_delete(queue)
            channel.queue_declare(queue, durable=True)
            channel.basic_qos(prefetch_count=1)
            for body in (b"held", b"ready"):
                channel.basic_publish("", queue, body)
            channel.basic_consume(queue, lambda *_: None, exclusive=True, consumer_tag=queue, arguments={"x-priority": 1})
        until(lambda: listings(cluster, 0) == listings(cluster, 1) == listings(cluster, 2), "all nodes list the same")
        listed = listings(cluster, at)
        assert {name: len(found) for name, found in listed.items()} == dict.fromkeys(listed, 3)
        assert listed["queues"] == [[f"q{number}", 1, 1, 1] for number in range(3)]
        assert listed["consumers"] == [[f"q{number}", {"x-priority": 1}] for number in range(3)]
        for number in range(3):
            assert "ready" in ctl(node, "peek", f"q{number}", "1")
        assert "Closed 1 connections" in ctl(node, "close_all_connections", "--limit", "1", "a test")
        until(lambda: len(rows(cluster.nodes[0], "list_connections")) == 2, "one connection is closed")
        limit = ("--limit", "5") if at else ()
        assert "Closed 2 connections" in ctl(node, "close_all_connections", *limit, "a test")
        until(lambda: not rows(cluster.nodes[0], "list_connections"), "all connections are closed")
    assert not any("cannot decode" in node.log() for node in cluster.nodes)


def test_each_node_lists_the_rows_of_all_before_and_after_the_finalize(old, new, tmp_path, closing):
    cluster = closing(Three(new, tmp_path, **{"cluster.queue_groups": 3}))
    cluster.nodes[2].binary = old
    check_listings(cluster.start())
    upgrade_steps.replace_binary(cluster.nodes[2], new)
    await_upgraded(cluster)
    upgrade_steps.run(cluster.nodes[0], upgrade_steps.FINALIZE)
    check_listings(cluster)


def test_queues_move_and_policies_are_previewed_beside_the_previous_release(old, new, tmp_path, closing):
    cluster = closing(Cluster(new, tmp_path))
    asked, _, previous = cluster.nodes
    previous.binary = old
    cluster.start()
    queues, sent = [f"q{number}" for number in range(6)], [b"%d" % number for number in range(50)]

    def await_replicas(count):
        def placed():
            return [(len(row["members"]), row["replica_move"] or None) for row in rows(asked, "list_queues", "members", "replica_move")]

        until(lambda: placed() == [(count, None)] * len(queues), f"the queues have {count} replicas")

    with pika.BlockingConnection(pika.URLParameters(previous.url())) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for queue in queues:
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "amq.fanout")
        for body in sent:
            channel.basic_publish("amq.fanout", "", body, pika.BasicProperties(delivery_mode=2))
        preview = ctl(asked, "set_policy", "--dry-run", "one", "^q", '{"ha-mode": "exactly", "ha-params": 1}')
        assert all(queue in preview for queue in queues) and not rows(previous, "list_policies")
        for node, count in (asked, 1), (previous, 3):
            ctl(node, "set_policy", "replicas", "^q", f'{{"ha-mode": "exactly", "ha-params": {count}}}')
            await_replicas(count)
        assert equal_mirrors(cluster.nodes)
        for queue in queues:
            assert [channel.basic_get(queue, auto_ack=True)[2] for _ in range(len(sent) + 1)] == [*sent, None]


def test_doctor_and_alerts_are_quiet_after_an_upgrade(old, new, tmp_path, closing):
    cluster = closing(Three(old, tmp_path))
    first = cluster.start().nodes[0]
    with cluster.managed(0).connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for queue, durable in (("durable", True), ("transient", False)):
            channel.queue_declare(queue, durable=durable)
            channel.basic_publish("", queue, b"x", pika.BasicProperties(delivery_mode=2))
    for node in cluster.nodes:
        upgrade_steps.replace_binary(node, new)
    await_upgraded(cluster)
    upgrade_steps.run(first, upgrade_steps.FINALIZE)
    with cluster.managed(1).connect() as connection:
        assert [connection.channel().basic_get(queue, auto_ack=True)[2] for queue in ("durable", "transient")] == [b"x", b"x"]
    assert_quiet(map(cluster.managed, range(3)))


def test_new_node_that_joins_an_old_cluster_can_go_back(old, new, tmp_path, closing):
    cluster = closing(Cluster(old, tmp_path, **{"cluster.queue_groups": 1})).start()
    first = cluster.nodes[0]
    joiner = cluster.add(alone=True)
    joiner.binary = new
    assert status(joiner.start())["cluster_version"] == NEWEST
    ctl(joiner, "stop_app")
    ctl(joiner, "join_cluster", f"{name_of(first)}:{cluster.ports[0]}")
    ctl(joiner, "start_app")
    wait_for_voters(first, 4)
    joiner.wait_serving()
    assert status(joiner)["cluster_version"] == PREVIOUS.version
    restart_with(joiner, old)
    assert equal_mirrors(cluster.nodes)


def test_listed_standalone_node_does_not_raise_the_version_of_a_joiner(old, new, tmp_path, closing):
    cluster = closing(Cluster(old, tmp_path, **{"cluster.queue_groups": 1})).start()
    standalone = cluster.add(alone=True)
    port = standalone.settings["cluster.listen"].rpartition(":")[2]
    listed = {**cluster.founders(), "cluster_formation.classic_config.nodes.4": f"{name_of(standalone)}:{port}"}
    joiner = cluster.make(free_port(), listed)
    standalone.binary = joiner.binary = new
    standalone.start()
    joiner.start()
    assert status(joiner)["versions"][name_of(joiner)]["data_version"] == PREVIOUS.version


def test_finalized_cluster_refuses_the_previous_release(old, new, tmp_path, closing):
    cluster = closing(Cluster(new, tmp_path, **{"cluster.queue_groups": 1})).start()
    first = cluster.nodes[0]
    until(lambda: status(first)["cluster_version"] == NEWEST, "the version is committed")

    joiner = cluster.add()
    joiner.binary = old
    joiner.start(wait=False)
    refusal = f"the cluster requires version {NEWEST}, and the newest version of {name_of(joiner)} is {PREVIOUS.version}"
    until(lambda: refusal in first.log() + joiner.log(), "the node is refused")
    joiner.kill()
    assert len(status(first)["disk_nodes"]) == 3

    wipe(joiner)
    joiner.binary = new
    joiner.start()
    wait_for_voters(first, 4)
    assert equal_mirrors(cluster.nodes)
    joiner.stop()
    check_refuses_its_data(joiner, old)


def test_upgrade_under_ordinary_traffic_leaves_no_warning_and_no_finding(old, new, closing, tmp_path):
    """A node's log counts from its upgrade on."""
    cluster = closing(Cluster(old, tmp_path / "cluster")).start()
    with traffic(cluster.nodes, tmp_path) as clients, contextlib.ExitStack() as upgraded:
        for node in cluster.nodes:
            upgrade_steps.replace_binary(node, new)
            upgraded.enter_context(quietly([node], since_start=True))
            clients.await_work()
        upgrade_steps.run(cluster.nodes[0], upgrade_steps.FINALIZE)
        clients.await_work()
