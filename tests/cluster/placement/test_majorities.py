"""Drain, health checks, alarms, diagnosis and backup judge each group by its own members."""

import json
import threading

import pytest
from harness.cluster import Cluster, compared, ctl, name_of, rows, status
from harness.management import Api
from harness.options import kind
from harness.servers import free_port
from test_backup import drain, run, saved
from test_nodes import DEADLINE_S, PERSISTENT, bodies, connect, until
from test_power import opened
from wire import Broker, Wire

pytestmark = pytest.mark.leveret_only

# The nodes of each queue, by position. Only the third node is in both groups of three.
PLACES = {"left": (0, 1, 2), "right": (2, 3, 4), "single": (3,)}
LEFT, RIGHT, SINGLE = 288, 289, 290
RAISE_ALARM, CLEAR_ALARM = ("set_disk_free_limit", "1000000GB"), ("set_disk_free_limit", "1MB")


@pytest.fixture(scope="module")
def placed(pytestconfig, tmp_path_factory):
    """Five nodes with the queues of `PLACES`, and `everywhere` in a base group."""
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a cluster is made of the leveret binary")
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("majorities"), 5, **{"cluster.queue_groups": 1})
    for node in cluster.nodes:
        node.settings.update({"management.tcp.port": free_port(), "prometheus.tcp.port": free_port()})
    try:
        connection, channel = opened(cluster.start().nodes[0])
        for queue, places in PLACES.items():
            policy = {"ha-mode": "nodes", "ha-params": [name_of(cluster.nodes[at]) for at in places]}
            ctl(cluster.nodes[0], "set_policy", queue, f"^{queue}$", json.dumps(policy))
            channel.queue_declare(queue, durable=True)
        channel.queue_declare("everywhere", durable=True)
        connection.close()
        yield cluster
    finally:
        cluster.close()


@pytest.fixture
def five(placed):
    """The same cluster with all nodes running, all groups led and all queues empty."""
    first = placed.start().nodes[0]
    for node in placed.nodes:
        until(lambda node=node: all(g["leader"] and not g["unreachable"] for g in groups(node).values()), "all groups are led")
        until(lambda node=node: not any(g["publishers_blocked"] for g in groups(node).values()), "no group is blocked")
    for queue in (*PLACES, "everywhere"):
        ctl(first, "purge_queue", queue)
    yield placed
    print(placed.report(30))


def api(node):
    return Api(node.settings["management.tcp.port"])


def groups(node):
    return {group["group"]: group for group in api(node).get("/groups").json}


def metrics(node):
    text = Api(node.settings["prometheus.tcp.port"]).send("GET", "/metrics").body.decode()
    return dict(line.rsplit(" ", 1) for line in text.splitlines() if line.startswith("leveret_"))


def critical_queues(node):
    output = ctl(node, "check_if_node_is_quorum_critical", "--formatter", "json", code=None)
    return [queue["name"] for queue in json.loads(output).get("queues", [])]


def test_backup_takes_each_group_from_one_of_its_nodes(five, launch, tmp_path):
    first = five.nodes[0]
    connection, channel = opened(first)
    # The last body spans several chunks.
    sent = {queue: [b"%s %d" % (queue.encode(), n) for n in range(20)] for queue in (*PLACES, "everywhere")}
    sent["right"].append(bytes(range(256)) * 10_000)
    for queue, messages in sent.items():
        for body in messages:
            channel.basic_publish("", queue, body, PERSISTENT, mandatory=True)
    connection.close()
    run(first, "backup", tmp_path / "placed.backup")
    _, queues = saved(five.nodes[4])
    assert {queue: len(messages) for queue, messages in queues.items()} == {queue: len(sent[queue]) for queue in sent}
    with launch("restored") as target:
        run(target.start(), "restore", tmp_path / "placed.backup")
        channel = connect(target).channel()
        assert {queue: drain(channel, queue) for queue in sent} == sent


def test_status_and_check_mirrors_cover_groups_that_a_node_is_not_in(five):
    expected = {
        group: {name_of(five.nodes[at]) for at in places} for group, places in zip((LEFT, RIGHT, SINGLE), PLACES.values(), strict=True)
    }
    checked = compared(five.nodes[0])
    assert checked["result"] == "ok", checked
    for report in (checked, status(five.nodes[0])):
        members = {group["group"]: {member["node"] for member in group["members"]} for group in report["groups"]}
        assert {group: members[group] for group in expected} == expected


def test_drain_and_safe_to_stop_judge_each_group(five):
    a, b, c, d, e = five.nodes
    until(lambda: [critical_queues(node) for node in (c, d)] == [[], ["single"]], "only the single replica is critical")
    assert "only replica" not in ctl(a, "drain")
    assert f"{name_of(a)} is drained too" in ctl(b, "drain", code=69)
    # The queue with one replica does not prevent maintenance.
    assert ctl(d, "drain").endswith("are unavailable while it is stopped:\nqueue 'single' in vhost '/'\n")
    for node in (a, d):
        ctl(node, "revive")

    a.kill()
    until(lambda: name_of(a) in groups(b)[LEFT]["unreachable"], "the node is down")
    assert f"no majority of group {LEFT}: start {name_of(a)} first" in ctl(b, "drain", code=69)
    assert critical_queues(b) == ["left"]

    def safe():
        return [node["name"] for node in api(e).get("/nodes").json if node.get("safe_to_stop")]

    until(lambda: safe() == [name_of(e)], "one node is safe to stop", describe=safe)


def test_operator_is_told_which_queues_wait_while_the_others_go_on(five, tmp_path):
    a, b, c, _, e = five.nodes
    _, stuck = opened(e)
    stuck.basic_publish("", "left", b"kept", PERSISTENT, mandatory=True)
    for node in (a, b):
        node.kill()
    # The first of these nodes is in the group, and may have led it.
    for node in (c, e):
        until(lambda node=node: rows(node, "list_unresponsive_queues", "name") == [{"name": "left"}], "the queue waits")
        assert [(g["group"], g["unreachable"]) for g in status(node)["waiting_groups"]] == [(LEFT, [name_of(a), name_of(b)])]
    waiting = threading.Thread(target=stuck.basic_publish, args=("", "left", b"waits", PERSISTENT), daemon=True)
    waiting.start()
    _, channel = opened(e)
    for queue in ("right", "single", "everywhere"):
        channel.basic_publish("", queue, b"goes on", PERSISTENT, mandatory=True)
        assert bodies(channel, queue, 1) == [b"goes on"]

    until(lambda: 'including=[("/", "left")]' in e.log_path.read_text(), "the log names the queue")
    seen = metrics(e)
    assert [seen[f"leveret_{name}"] for name in ("groups_without_majority", "queues_without_majority", "placed_groups")] == ["1", "1", "3"]
    check = api(e).get("/health/checks/quorum-queues-without-elected-leaders/all-vhosts")
    assert (check.status, [queue["name"] for queue in check.json["queues"]]) == (503, ["left"])
    assert api(e).get("/health/checks/ready-to-serve-clients").status == 200
    finding = next(f for f in api(e).get("/doctor").json["findings"] if f["kind"] == "queues_unavailable")
    assert finding["evidence"] == ["'left' in vhost '/'.", f"They wait for {name_of(a)}, {name_of(b)}."]
    assert f"group {LEFT} has no majority" in run(e, "backup", tmp_path / "refused.backup", code=75)
    assert [g["group"] for g in compared(e)["groups"] if not any(m["state"] == "seen" for m in g["members"])] == [LEFT]
    # A group without a majority does not keep the listeners of a revived node closed.
    ctl(five.nodes[3], "stop_app")
    ctl(five.nodes[3], "start_app")
    connect(five.nodes[3]).close()

    five.start()
    waiting.join(DEADLINE_S)
    assert bodies(channel, "left", 2) == [b"kept", b"waits"]


def test_alarm_blocks_only_the_publishers_of_groups_that_need_the_node(five):
    a, _, _, d, _ = five.nodes
    ctl(d, *RAISE_ALARM)
    try:
        until(lambda: [g for g, seen in groups(a).items() if seen["publishers_blocked"]] == [SINGLE], "one group is blocked")
        events = []
        connection = connect(a)
        connection.add_on_connection_blocked_callback(lambda _, frame: events.append(frame.method.reason))
        connection.add_on_connection_unblocked_callback(lambda *_: events.append("unblocked"))
        blocked = connection.channel()

        def publish_until_blocked():
            blocked.basic_publish("", "single", b"held back", PERSISTENT)
            connection.process_data_events(0.05)
            return events

        until(publish_until_blocked, "the publisher is blocked")
        _, channel = opened(a)
        for queue in ("left", "right", "everywhere"):
            channel.basic_publish("", queue, b"goes on", PERSISTENT, mandatory=True)
    finally:
        ctl(d, *CLEAR_ALARM)
    until(lambda: connection.process_data_events(0.05) or len(events) == 2, "the publisher is unblocked")
    assert events == ["low on disk", "unblocked"]


def test_publishers_that_reconnect_cannot_fill_a_node_with_an_alarm(five):
    a, _, _, d, _ = five.nodes
    ctl(d, *RAISE_ALARM)
    try:
        until(lambda: groups(a)[SINGLE]["publishers_blocked"], "the group is blocked")
        for _ in range(4):
            opened(a)[1].basic_publish("", "single", bytes(1 << 20), PERSISTENT)
        assert metrics(a)["leveret_publishers_blocked"] == "1"
    finally:
        ctl(d, *CLEAR_ALARM)
    until(lambda: metrics(a)["leveret_publishers_blocked"] == "0", "publishers are unblocked")


def test_worker_of_a_blocked_group_finishes_its_jobs_and_blocks_no_other_publisher(five):
    a, _, _, d, _ = five.nodes
    # The results of one alarm exceed the limit of 4 MiB. Those of all three exceed 16 MiB.
    for _ in range(3):
        wire = Wire.opened(Broker.parse(a.url()))
        with wire.sock:
            worker, (_, other) = wire.channel(), opened(a)
            for _ in range(6):
                other.basic_publish("", "everywhere", b"job", PERSISTENT)
                worker.get("everywhere", no_ack=False)
            ctl(d, *RAISE_ALARM)
            try:
                until(lambda: groups(a)[SINGLE]["publishers_blocked"], "the group is blocked")
                for tag in range(1, 7):
                    worker.publish("", "single", bytes(1_000_000))
                    worker.ack(tag)
                wire.expect(0, "connection.blocked")
                # The reply follows the results and the acks.
                worker.declare("everywhere", passive=True)
                assert metrics(a)["leveret_publishers_blocked"] == "0"
            finally:
                ctl(d, *CLEAR_ALARM)
            wire.expect(0, "connection.unblocked")


def test_transaction_to_a_blocked_group_blocks_its_connection(five):
    a, _, _, d, _ = five.nodes
    ctl(d, *RAISE_ALARM)
    try:
        until(lambda: groups(a)[SINGLE]["publishers_blocked"], "the group is blocked")
        events = []
        connection = connect(a)
        connection.add_on_connection_blocked_callback(lambda _, frame: events.append(frame.method.reason))
        channel = connection.channel()
        channel.tx_select()
        channel.basic_publish("", "single", b"committed", PERSISTENT)
        channel.tx_commit()

        def publish_until_blocked():
            channel.basic_publish("", "left", b"never committed", PERSISTENT)
            connection.process_data_events(0.05)
            return events

        until(publish_until_blocked, "the publisher is blocked")
    finally:
        ctl(d, *CLEAR_ALARM)
    assert events == ["low on disk"]
    assert bodies(channel, "single", 1) == [b"committed"]
