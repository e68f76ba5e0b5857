"""A transaction takes effect whole or not at all: with full queues, dying nodes, groups without a majority, and backups."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest
from harness import manual
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, rows
from harness.management import Api
from harness.paths import ROOT
from harness.servers import free_port
from pika.exceptions import AMQPConnectionError, ChannelClosedByBroker
from wire import Refused

from test_backup import saved
from test_dead_letters import channel_of, send
from test_handing_on import FULL, dead_letters_to, node  # noqa: F401
from test_nodes import PERSISTENT, bodies, connect, until
from test_older_copy import compiled
from test_power import opened

pytestmark = pytest.mark.leveret_only

# The node that has each queue's only replica. The last of the four nodes has none, and serves the worker.
PLACES = {"jobs": 0, "log": 0, "fees": 1, "credits": 2}
NOTHING = {"jobs": 2, "fees": 1, "log": 0, "credits": 0}
EVERYTHING = {"jobs": 0, "fees": 0, "log": 1, "credits": 1}


def test_refused_transaction_changes_nothing(node):  # noqa: F811
    channel = channel_of(node)
    # New queues take the groups in turn, so the source and the open queues share their groups with some of the targets.
    targets = {f"full{at}": FULL for at in range(4)} | {"dlx": FULL | {"x-overflow": "reject-publish-dlx"}, "seen": {"x-message-deduplication": True}}
    others = {"rejected": {}, "debits": {}, "audit": {}}
    for target, arguments in {"source": dead_letters_to("rejected"), **targets, **others}.items():
        channel.declare(target, durable=True, arguments=arguments)
    headers = {"x-deduplication-header": "same"}
    send(channel, "", "seen", [0], headers=headers)
    send(channel, "", "source", range(3))
    for target in targets:
        worker = channel.wire.channel()
        worker.call("tx.select")
        first, second, third = (worker.get("source", no_ack=False).delivery_tag for _ in range(3))
        for queue in ("debits", target, "audit"):
            worker.publish("", queue, b"result", delivery_mode=2, headers=headers)
        worker.ack(first)
        worker.reject(second, requeue=False)
        worker.nack(third, requeue=False)
        with pytest.raises(Refused, match="partial tx completion"):
            worker.call("tx.commit")
        assert channel.declare("source", passive=True).message_count == 3, target
    node.kill()
    node.start()
    assert channel_of(node).bodies("source") == [b"0 ", b"1 ", b"2 "]
    assert [channel_of(node).bodies(queue) for queue in others] == [[], [], []]
    ctl(node, "check_message_accounts")


def test_dropped_duplicate_fails_no_commit_and_a_transaction_cannot_overfill_a_queue(node):  # noqa: F811
    ctl(node, "set_policy", "once", "^once$", '{"deduplication-window": 600000}')
    worker = channel_of(node).wire.channel()
    worker.declare("once", durable=True)
    worker.declare("short", durable=True, arguments=FULL | {"x-max-length": 3})
    worker.call("tx.select")
    for body in (b"first", b"second"):
        worker.publish("", "once", body, message_id="same")
        worker.publish("", "short", body)
        worker.call("tx.commit")
    worker.publish("", "short", b"fits")
    worker.publish("", "short", b"does not fit")
    with pytest.raises(Refused, match="partial tx completion"):
        worker.call("tx.commit")
    assert [channel_of(node).bodies(queue) for queue in ("once", "short")] == [[b"first"], [b"first", b"second"]]


@pytest.mark.parametrize("condition", ["if_empty", "if_unused"])
def test_conditional_delete_counts_the_message_of_a_commit_or_fails_that_commit(cluster_of, condition):
    nodes = cluster_of({"cluster.queue_groups": 2}).nodes
    channel, cleaning = channel_of(nodes[0]), channel_of(nodes[2]).wire
    channel.declare("jobs", durable=True)
    for number in range(12):
        queue, worker, cleaner = f"result{number}", channel.wire.channel(), cleaning.channel()
        channel.declare(queue, durable=True)
        channel.put("jobs", b"job")
        worker.call("tx.select")
        worker.ack(worker.get("jobs", no_ack=False).delivery_tag)
        worker.publish("", queue, b"result")
        worker.qos(0)
        cleaner.send("queue.delete", queue=queue, **{condition: True})
        if number % 3 == 2:
            # A round trip gives the delete a head start.
            channel.declare("jobs", passive=True)
        worker.send("tx.commit")
        try:
            results = cleaner.expect("queue.delete-ok").message_count
        except Refused as refusal:
            assert "not empty" in str(refusal)
            results = len(channel.bodies(queue))
        if results:
            worker.expect("tx.commit-ok")
        else:
            with pytest.raises(Refused, match="partial tx completion"):
                worker.expect("tx.commit-ok")
        assert results + len(channel.bodies("jobs")) == 1


def test_size_of_a_transaction_is_that_of_its_stored_messages(cluster_of):
    channel = channel_of(cluster_of({"cluster.queue_groups": 1}).nodes[0])
    channel.declare("q")
    worker = channel.wire.channel()
    worker.call("tx.select")
    for _ in range(80_000):
        worker.publish("", "q", bytes(20))
    worker.call("tx.commit")
    assert channel.declare("q", passive=True).message_count == 80_000
    for _ in range(48):
        worker.publish("", "q", bytes(1 << 20))
    # Each message has a routing key of one byte, two bytes of property flags, and one queue.
    size = 48 * ((1 << 20) + 1 + 2 + 40 + 16)
    with pytest.raises(Refused, match=f"larger than {48 << 20} bytes: its 48 messages take {size} bytes"):
        worker.call("tx.commit")


def test_commit_returns_the_mandatory_messages_whose_queues_are_gone(node):  # noqa: F811
    worker = channel_of(node).wire.channel()
    queues = ["kept", "gone", "also gone"]
    for queue in queues:
        worker.declare(queue)
    worker.call("tx.select")
    worker.publish("", "gone", b"to two", mandatory=True, headers={"BCC": ["also gone"]})
    worker.publish("", "gone", b"stays", mandatory=True, headers={"BCC": ["kept"]})
    for key in ("kept", "missing", "gone"):
        worker.publish("", key, key.encode(), mandatory=True, message_id=key)
    for queue in queues[1:]:
        worker.delete(queue)
    worker.send("tx.commit")
    returned = [worker.expect("basic.return") for _ in range(3)]
    worker.expect("tx.commit-ok")
    assert [(message.routing_key, message.body) for message in returned] == [("gone", b"to two"), ("missing", b"missing"), ("gone", b"gone")]
    assert [message.properties.get("message_id") for message in returned] == [None, "missing", "gone"]
    assert b"also gone" not in returned[0].raw_properties
    assert worker.bodies("kept") == [b"stays", b"kept"]


def manuals_worker():
    recipe = {}
    exec(*manual.code_blocks(ROOT / "docs/concepts/guarantees.md", "python"), recipe)
    return recipe["work"]


def test_worker_of_the_manual_loses_no_job_while_its_result_queue_is_missing(launch):
    with ThreadPoolExecutor() as pool, launch("node").start() as server:
        channel = channel_of(server)
        channel.declare("jobs", durable=True)
        channel.put("jobs", b"first")
        worker = pool.submit(manuals_worker(), connect(server).channel())
        until(lambda: {"name": "results", "messages": 1} in rows(server, "list_queues", "name", "messages"), "the first job has its result")
        channel.delete("results")
        channel.put("jobs", b"second")
        assert isinstance(worker.exception(timeout=30), ChannelClosedByBroker)
        assert channel.bodies("jobs") == [b"second"]


def test_worker_of_the_manual_has_one_result_for_each_job_across_a_kill(node):  # noqa: F811
    for queue in ("jobs", "results"):
        channel_of(node).declare(queue, durable=True)
    send(channel_of(node), "", "jobs", range(200))
    with ThreadPoolExecutor() as pool:
        for least in (20, 200):
            worker = pool.submit(manuals_worker(), connect(node).channel())
            until(lambda least=least: channel_of(node).declare("results", passive=True).message_count >= least, "the worker has results")
            node.kill()
            assert isinstance(worker.exception(), AMQPConnectionError)
            node.start()
    assert sorted(map(int, channel_of(node).bodies("results"))) == list(range(200))
    assert channel_of(node).bodies("jobs") == []


@pytest.fixture
def four(pytestconfig, tmp_path):
    """Four nodes with the queues of `PLACES`. A node's syncs wait while the file `sync` is in its folder."""
    library = compiled("stall.c", tmp_path)
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path / "nodes", 4, **{"cluster.queue_groups": 1})) as cluster:
        for member in cluster.nodes:
            member.settings["management.tcp.port"] = free_port()
            member.start(["env", f"LD_PRELOAD={library}", f"STALLS={member.data_dir.parent / name_of(member)}"], wait=False)
            (member.data_dir.parent / name_of(member)).mkdir()
        for member in cluster.nodes:
            member.wait_serving()
        # One policy for each node, so that its queues may share a group.
        for at, member in enumerate(cluster.nodes[:3]):
            pattern = "|".join(queue for queue, place in PLACES.items() if place == at)
            ctl(member, "set_policy", f"on{at}", f"^({pattern})$", json.dumps({"ha-mode": "nodes", "ha-params": [name_of(member)]}))
        for queue in PLACES:
            channel_of(cluster.nodes[0]).declare(queue, durable=True)
        try:
            yield cluster
            equal_mirrors(cluster.nodes)
        finally:
            print(cluster.report(30))


def lengths(member):
    """The length of each queue, or `None` if it has unacknowledged messages."""
    listed = rows(member, "list_queues", "name", "messages", "messages_ready")
    return {row["name"]: row["messages"] if row["messages"] == row["messages_ready"] else None for row in listed}


def begin_transfer(cluster, credit=b"credit"):
    """Fills the queues as in `NOTHING`. Returns a channel of the last node, whose commit leads to `EVERYTHING`."""
    connection, channel = opened(cluster.nodes[0])
    for queue, length in NOTHING.items():
        channel.queue_purge(queue)
        for _ in range(length):
            channel.basic_publish("", queue, b"job", PERSISTENT)
    connection.close()
    worker = connect(cluster.nodes[3]).channel()
    worker.tx_select()
    # No group of one replica gets the commit point, so both queues hold their acks.
    for queue in ("jobs", "jobs", "fees"):
        worker.basic_ack(worker.basic_get(queue)[0].delivery_tag)
    worker.basic_publish("", "log", b"entry", PERSISTENT)
    worker.basic_publish("", "credits", credit, PERSISTENT)
    worker.basic_qos()
    return worker


def commit_in_background(worker):
    """Returns an event that is set at `commit-ok`."""

    def commit():
        with suppress(AMQPConnectionError):
            worker.tx_commit()
            committed.set()

    committed = threading.Event()
    threading.Thread(target=commit, daemon=True).start()
    return committed


def await_log_entry(cluster):
    channel = channel_of(cluster.nodes[0])
    until(lambda: channel.declare("log", passive=True).message_count == 1, "the transaction has passed its commit point")


def test_death_of_the_clients_node_at_each_step_leaves_all_or_nothing(four):
    first, holder, target, own = four.nodes
    steps = {
        "open": ([], [NOTHING]),
        "hold": ([holder], [NOTHING]),
        # The entry reaches only two of the four disks, and its leader may be the node that dies.
        "commit point": ([target, own], [EVERYTHING, NOTHING]),
        "forward": ([target], [EVERYTHING]),
        "answered": ([], [EVERYTHING]),
    }
    for step, (stalled, outcomes) in steps.items():
        worker = begin_transfer(four.start())
        switches = [member.data_dir.parent / name_of(member) / "sync" for member in stalled]
        for switch in switches:
            switch.touch()
        if switches:
            committed = commit_in_background(worker)
            if step == "forward":
                await_log_entry(four)
            until(lambda switch=switches[0]: switch.stat().st_size, f"a sync waits at the step {step}")
            assert not committed.is_set(), step
        elif step == "answered":
            worker.tx_commit()
        own.kill()
        for switch in switches:
            switch.unlink()
        until(lambda outcomes=outcomes: lengths(first) in outcomes, f"the outcome of the step {step}", describe=lambda: lengths(first))
    four.start()
    ctl(first, "check_message_accounts")


def with_effects(findings):
    for finding in findings:
        yield finding
        yield from with_effects(finding.get("effects", []))


@pytest.mark.parametrize("ending", ["returns", "is deleted"])
def test_group_without_a_majority_delays_only_its_own_part(four, ending):
    first, _, target, own = four.nodes
    api = Api(own.settings["management.tcp.port"])
    ctl(first, "set_vhost_limits", '{"max-bytes": 10000000}')
    worker = begin_transfer(four, credit=bytes(100_000))
    target.stop()
    committed = commit_in_background(worker)
    await_log_entry(four)
    other = connect(own).channel()
    other.tx_select()
    other.basic_ack(other.basic_get("log")[0].delivery_tag)
    other.basic_publish("", "fees", b"passes", PERSISTENT)
    other.tx_commit()
    # Neither the missing group nor the part that waits for it delays the delete of an empty queue.
    other.queue_delete("log", if_empty=True)
    other.queue_declare("log", durable=True)

    def waiting():
        return [finding for finding in with_effects(api.get("/doctor").json["findings"]) if finding["kind"] == "transactions_waiting"]

    until(waiting, "the doctor shows the part")
    assert "'credits'" in json.dumps(waiting())
    until(lambda: api.get("/vhost-limits").json[0]["stored_bytes"] > 100_000, "the part counts towards max-bytes")
    assert not committed.is_set()
    if ending == "returns":
        # The part is in the log of its home, and outlasts any node.
        own.kill()
        first.kill()
        four.start()
        until(lambda: lengths(first) == {"jobs": 0, "fees": 1, "log": 0, "credits": 1}, "the part arrives", describe=lambda: lengths(first))
    else:
        # A queue without a leader can be deleted only with its virtual host. `fees` has the other message.
        ctl(first, "delete_vhost", "/")
        until(lambda: api.get("/overview").json["message_account"]["left"]["deleted"] == 2, "the part counts as deleted")
        four.start()
    until(lambda: not waiting(), "no part waits")
    ctl(first, "check_message_accounts")


def anonymous_bytes(member):
    lines = Path(f"/proc/{member.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith("RssAnon"))


@pytest.mark.parametrize("queues", [["lonely"], ["lonely", "healthy"], ["full", "healthy"]], ids=["commit", "outbox", "prepare"])
def test_commits_of_clients_that_have_gone_keep_no_memory(cluster_of, queues):
    own, _, holder = cluster_of({"cluster.queue_groups": 1, "memory_monitor_interval": 100}).nodes
    ctl(own, "set_policy", "alone", "^(lonely|full)$", json.dumps({"ha-mode": "nodes", "ha-params": [name_of(holder)]}))
    channel = channel_of(own)
    for queue in ("lonely", "healthy", "full"):
        channel.declare(queue, durable=True, arguments=FULL if queue == "full" else {})
    holder.stop()
    limit = anonymous_bytes(own) + (32 << 20)
    for _ in range(16):
        worker = channel_of(own).wire.channel()
        worker.call("tx.select")
        for queue in queues:
            worker.publish("", queue, bytes(4 << 20) if queue != "healthy" else b"part")
        worker.qos(0)
        worker.send("tx.commit")
        worker.wire.sock.close()
    until(lambda: len(rows(own, "list_connections", "name")) == 1, "the clients have gone")
    # At its watermark, a node returns its free memory to the system.
    ctl(own, "set_vm_memory_high_watermark", "absolute", str(limit))
    until(lambda: anonymous_bytes(own) < limit, "the commits are dropped", describe=lambda: anonymous_bytes(own) - limit)
    ctl(own, "set_vm_memory_high_watermark", "0.4")
    holder.start()
    channel = channel_of(own)
    assert [channel.bodies(queue) for queue in queues] == [[] for _ in queues]


def test_death_of_the_node_of_the_acks_delays_no_other_part(four):
    source, _, target, _ = four.nodes
    worker = begin_transfer(four)
    target.stop()
    commit_in_background(worker)
    await_log_entry(four)
    source.kill()
    target.start()
    assert bodies(connect(target).channel(), "credits", 1) == [b"credit"]
    four.start()


def test_direct_reply_is_sent_only_by_a_commit(node):  # noqa: F811
    caller, worker = channel_of(node), channel_of(node).wire.channel()
    caller.declare("requests")
    caller.consume("amq.rabbitmq.reply-to", no_ack=True)
    caller.publish("", "requests", b"call", reply_to="amq.rabbitmq.reply-to")
    caller.expect("basic.ack")
    address = worker.get("requests").properties["reply_to"]
    worker.call("tx.select")
    for end in ("tx.rollback", "tx.commit"):
        worker.publish("", address, end.encode(), mandatory=True)
        worker.publish("", "nowhere", b"copy " + end.encode(), headers={"CC": [address]})
        worker.call(end)
    assert [reply.body for reply in caller.deliveries(2)] == [b"tx.commit", b"copy tx.commit"]


def test_backup_has_all_parts_of_a_transaction_or_none(cluster_of):
    nodes = cluster_of({"cluster.queue_groups": 3}).nodes
    ring = ["a", "b", "c"]
    for queue in (*ring, "log"):
        channel_of(nodes[0]).declare(queue, durable=True)
    send(channel_of(nodes[0]), "", "a", range(12))
    done = threading.Event()

    def pass_on(at):
        channel = connect(nodes[at]).channel()
        channel.tx_select()
        while not done.is_set():
            method, _, body = channel.basic_get(ring[at])
            if method:
                channel.basic_publish("", ring[(at + 1) % 3], body, PERSISTENT)
                channel.basic_publish("", "log", body, PERSISTENT)
                channel.basic_ack(method.delivery_tag)
                channel.tx_commit()

    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(pass_on, at) for at in range(3)]
        try:
            logged = 0
            for _ in range(4):
                until(lambda logged=logged: channel_of(nodes[0]).declare("log", passive=True).message_count > logged + 5, "the workers commit")
                lengths = {queue: len(messages) for queue, messages in saved(nodes[1])[1].items()}
                a, b, c, logged = (lengths.get(queue, 0) for queue in (*ring, "log"))
                # A message in `b` has made one step of its round, and one in `c` two.
                assert (a + b + c, (logged - b - 2 * c) % 3) == (12, 0), lengths
        finally:
            done.set()
        for worker in workers:
            worker.result()
