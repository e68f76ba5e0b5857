"""A check passes only if the operator's next step is safe, and a dry run names what a command would lose."""

import json
import signal

from harness.cluster import Cluster, compared, ctl, name_of, rows, status, wipe
from harness.management import Api
from harness.servers import free_port
from test_nodes import PERSISTENT, until
from test_power import opened

FEW_GROUPS = {"cluster.queue_groups": 1}
JOBS = "queue 'jobs' in vhost '/'"


def fill(channel, queue, count, size=1, durable=True):
    channel.queue_declare(queue, durable=durable)
    for _ in range(count):
        channel.basic_publish("", queue, bytes(size), PERSISTENT, mandatory=True)


def predicted(node, *words, code=0):
    """What each queue would lose, and its number of messages."""
    report = json.loads(ctl(node, *words, "--dry-run", "--formatter", "json", code=code))
    assert bool(report["obstacles"]) == bool(code)
    return {queue["name"]: (queue["loses"], queue["messages"], *queue["unless_started"]) for queue in report["queues"]}


def test_check_mirrors_and_sync_queue_wait_for_the_replicas_of_a_replaced_node(cluster_of):
    cluster = cluster_of({**FEW_GROUPS, "cluster.default_replicas": 3, "cluster.catch_up_bytes_per_second": "4MiB"})
    one, two, replaced = cluster.nodes

    def lacking():
        return [row["name"] for row in rows(one, "list_queues", "name", "online") if name_of(replaced) not in row["online"]]

    _, channel = opened(one)
    queues = ("jobs", *"abcdefg")
    for queue in queues:
        fill(channel, queue, 2, 1 << 20)
    replaced.kill()
    wipe(replaced)
    ctl(one, "forget_cluster_node", name_of(replaced))
    of_two_nodes = compared(one)
    replaced.start()
    ctl(one, "sync_queue", "jobs")
    after_sync = ctl(one, "quorum_status", "jobs")
    assert "Do not stop" not in ctl(one, "check_mirrors")
    two.kill()
    until(lambda: not lacking(), "the replaced node votes for every queue", describe=lacking)
    for queue in queues:
        fill(channel, queue, 1)
    assert name_of(replaced) in after_sync and "noproc" not in after_sync
    assert list(of_two_nodes["unsafe_to_stop"]) == [name_of(one), name_of(two)]
    assert JOBS in ctl(one, "check_mirrors", code=75)


def test_drained_or_paused_peer_fails_every_check_with_the_queues(pytestconfig, tmp_path):
    # The failure detector does not notice the pause during the first check.
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path, **FEW_GROUPS, **{"cluster.silence_ms": 5000})
    one, _, three = cluster.nodes
    one.settings["management.tcp.port"] = free_port()
    api = Api(one.settings["management.tcp.port"])
    try:
        cluster.start()
        fill(opened(one)[1], "jobs", 1)
        ctl(three, "await_online_quorum_plus_one")
        ctl(three, "drain")
        for words in (["check_if_node_is_quorum_critical"], ["await_online_quorum_plus_one", "--timeout", "1"], ["drain"]):
            assert JOBS in ctl(one, *words, code=69)
        for verb, obstacle in {"stop": "not safe to stop", "shutdown": "not safe to stop", "drain": "would refuse to drain"}.items():
            assert obstacle in ctl(one, verb, "--dry-run", code=1)
        check = api.get("/health/checks/node-is-quorum-critical")
        assert (check.status, [queue["name"] for queue in check.json["queues"]]) == (503, ["jobs"])
        api.eventually("/nodes", lambda nodes: [node["safe_to_stop"] for node in nodes] == [False, False, True])
        ctl(three, "revive")
        ctl(one, "await_online_quorum_plus_one")

        # The node neither runs nor forwards a request that has the switch itself.
        api.post("/ctl", {"v": 1, "verb": "delete_queue", "args": ["jobs"], "options": {"dry-run": "true"}})
        three.signal(signal.SIGSTOP)
        assert JOBS in ctl(one, "check_if_node_is_mirror_sync_critical", code=69)
    finally:
        cluster.kill()
        cluster.close()


def test_node_listing_counts_no_peer_that_has_just_hung(pytestconfig, tmp_path):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path, **FEW_GROUPS)
    one, _, three = cluster.nodes
    one.settings["management.tcp.port"] = free_port()
    api = Api(one.settings["management.tcp.port"])
    try:
        cluster.start()
        api.eventually("/nodes", lambda nodes: [node.get("safe_to_stop") for node in nodes] == [True] * 3)
        three.signal(signal.SIGSTOP)
        assert [node.get("safe_to_stop") for node in api.get("/nodes").json] == [False, False, None]
    finally:
        cluster.kill()
        cluster.close()


def test_dry_runs_of_a_standalone_node_count_messages_and_change_nothing(launch):
    with launch("standalone") as node:
        _, channel = opened(node.start())
        fill(channel, "jobs", 3)
        fill(channel, "other", 1)
        channel.basic_publish("", "other", b"transient")
        channel.basic_get("jobs")
        assert predicted(node, "purge_queue", "jobs") == {"jobs": ("waiting", 2)}
        assert f"{JOBS} loses all that it has: 3 messages\nNothing was changed" in ctl(node, "delete_queue", "jobs", "--dry-run")
        assert "not empty" in ctl(node, "delete_queue", "jobs", "--if-empty", "--dry-run", code=1)
        assert predicted(node, "stop") == {"other": ("transient", 1)}
        assert ctl(node, "drain").endswith("only in memory:\nqueue 'other' in vhost '/'\n")
        ctl(node, "stop_app")
        for words in (["delete_vhost", "/"], ["reset"], ["force_reset"]):
            assert predicted(node, *words) == {"jobs": ("all", 3), "other": ("all", 2)}
        assert [row["messages"] for row in rows(node, "list_queues", "messages")] == [3, 2]


def test_dry_runs_name_the_auto_delete_queues_that_lose_their_last_consumer(cluster_of):
    one, two, _ = cluster_of(FEW_GROUPS).nodes
    (_, leaving), (_, staying) = opened(one), opened(two)
    for queue, channels in {"abandoned": [leaving], "shared": [leaving, staying], "unused": []}.items():
        leaving.queue_declare(queue, durable=True, auto_delete=True)
        leaving.basic_publish("", queue, b"job", PERSISTENT)
        for channel in channels:
            channel.basic_consume(queue, lambda *_: None)
    for node, *words in (one, "stop"), (one, "drain"), (one, "stop_app"), (one, "reset"), (two, "forget_cluster_node", name_of(one)):
        assert predicted(node, *words) == {"abandoned": ("all", 1)}, words
    assert predicted(two, "stop") == {}
    ctl(one, "stop_app")
    until(lambda: {row["name"] for row in rows(two, "list_queues", "name")} == {"shared", "unused"}, "the predicted queue is deleted")


def test_dry_runs_name_the_queues_that_lose_messages_with_a_node(cluster_of):
    a, b, c, d, e = cluster_of({"count": 5, **FEW_GROUPS}).nodes
    for pattern, nodes in {"^(jobs|replies)$": (a, b, c), "^single$": (a,)}.items():
        ctl(e, "set_policy", pattern, pattern, json.dumps({"ha-mode": "nodes", "ha-params": [name_of(node) for node in nodes]}))
    _, channel = opened(e)
    for count, queue in enumerate(("single", "jobs", "replies", "everywhere"), 1):
        fill(channel, queue, count, durable=queue != "replies")
    ctl(e, "check_mirrors")
    assert predicted(e, "forget_cluster_node", name_of(a)) == predicted(a, "reset") == {}
    assert predicted(a, "force_reset") == {"single": ("all", 1)}
    assert "hears a majority" in ctl(c, "force_standalone_boot", "--dry-run", code=1)

    a.kill()
    b.kill()
    until(lambda: len(status(e)["running_nodes"]) == 3, "both nodes are down")
    expected = {"single": ("all", None), "jobs": ("unreplicated", 2, name_of(b)), "replies": ("all", 3, name_of(b))}
    assert predicted(e, "forget_cluster_node", name_of(a), code=1) == predicted(e, "forget_cluster_node", name_of(a), "--force") == expected
    assert set(status(e)["membership"].values()) == {"member"}
    assert f"lack of an answer: {name_of(a)}, {name_of(b)}" in ctl(e, "check_damage")

    d.kill()
    until(lambda: len(status(e)["running_nodes"]) == 2, "the majority is lost")
    expected = {"single": ("all", None), "jobs": ("all", 2), "replies": ("all", 3), "everywhere": ("unreplicated", 4)}
    assert predicted(e, "force_standalone_boot") == expected
    c.kill()
    e.kill()
