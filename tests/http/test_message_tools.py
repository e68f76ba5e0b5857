"""Search, replay, move, copy, delete, export, import and pause, by HTTP and CLI, on one node and on three."""

import base64
import json
import shlex
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from decimal import Decimal

import jsonschema_rs
import pika
import pytest
from harness.cluster import ctl, name_of, rows
from harness.federation import until
from harness.management import Three, start

pytestmark = [pytest.mark.leveret_only, pytest.mark.usefixtures("own_temporary_folder")]

DEADLINE_S = 120
# More than a queue keeps in memory.
BACKLOG = 18_000


def line(payload, **properties):
    return json.dumps({"payload": str(payload), "properties": {"delivery_mode": 2, **properties}}) + "\n"


def numbers(of):
    return [str(number) for number in of]


class Queue:
    """A durable queue. Its requests go to the nodes in turn."""

    def __init__(self, nodes, name, arguments=None, declare=True):
        self.nodes, self.name, self.path, self.turn = nodes, name, f"/queues/%2F/{name}", 0
        if declare:
            assert self.node.api.put(self.path, {"durable": True, "arguments": arguments or {}}).status == 201

    @property
    def node(self):
        self.turn += 1
        return self.nodes[self.turn % len(self.nodes)]

    def post(self, operation, status=200, **body):
        answer = self.node.api.post(f"{self.path}/messages/{operation}", body)
        assert answer.status == status, answer.body
        return answer.json

    def fill(self, payloads, **properties):
        self.post("import", lines="".join(line(payload, **properties) for payload in payloads))
        return self

    def pages(self, operation, **body):
        while True:
            yield (page := self.post(operation, **body))
            if page["cursor"] is None:
                return
            body["cursor"] = page["cursor"]

    def search(self, **conditions):
        return [message for page in self.pages("search", filter=conditions, limit=1000) for message in page["messages"]]

    def bodies(self, **conditions):
        return [message["payload"] for message in self.search(**conditions)]

    def exported(self):
        messages = [json.loads(text) for page in self.pages("export") for text in page["lines"].split("\n")[:-1]]
        return [{key: value for key, value in message.items() if key not in ("id", "enqueued_at")} for message in messages]

    def watch(self, job, holds=lambda job: job["ended_at"]):
        return self.node.api.eventually(f"{self.path}/messages/jobs/{job['id']}", holds)

    def job(self, action, to=None, **order):
        destination = {"destination": {"queue": to.name}} if to else {}
        return self.watch(self.post("jobs", 202, action=action, **destination, **order))

    def shows(self, holds):
        return self.node.api.eventually(self.path, lambda queue: "messages" in queue and holds(queue))

    def words(self, command, *words):
        server = self.node.server
        return [server.binary, "messages", command, self.name, *map(str, words), "--data-dir", str(server.data_dir)]

    def cli(self, *words, code=0, given=b""):
        done = subprocess.run(self.words(*words), input=given, capture_output=True, timeout=DEADLINE_S, check=False)
        assert done.returncode == code, done
        return (done.stderr if code else done.stdout).decode()

    def consume(self, count):
        """The next bodies in the order of delivery."""
        with self.node.connect() as connection:
            deliveries = connection.channel().consume(self.name, auto_ack=True, inactivity_timeout=DEADLINE_S)
            return [next(deliveries)[2].decode() for _ in range(count)]


@pytest.fixture(params=["one", "three"])
def nodes(request):
    if request.param == "one":
        return [request.getfixturevalue("managed")]
    return [request.getfixturevalue("three").managed(at) for at in range(3)]


one_node = pytest.mark.parametrize("nodes", ["one"], indirect=True)


@pytest.fixture
def queue(nodes, name):
    """Declares queues, and deletes them after the test."""
    made = []

    def declare(**arguments):
        made.append(Queue(nodes, f"tools-{name[-8:]}-{len(made)}", {"x-" + key.replace("_", "-"): value for key, value in arguments.items()}))
        return made[-1]

    yield declare
    for each in made:
        nodes[0].api.delete(each.path)


@pytest.fixture
def channel(nodes):
    with nodes[-1].connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield channel


def reject(channel, queue, count=1, requeue=False):
    for _ in range(count):
        channel.basic_reject(channel.basic_get(queue.name)[0].delivery_tag, requeue=requeue)


def test_search_applies_every_condition_and_changes_nothing(queue, channel):
    source = queue(queue_type="quorum", quorum_initial_group_size=1).fill(["plain"])
    channel.queue_bind(source.name, "amq.topic", f"{source.name}.#")
    headers = {"n": 7, "tags": ["a", "b*"], "price": Decimal("1.5")}
    channel.basic_publish("amq.topic", f"{source.name}.eu", b"a needle", pika.BasicProperties(message_id="m-1", priority=3, headers=headers))
    wanted = source.search()[1]["id"]
    for conditions in (
        {"body": "need"},
        {"headers": {"n": "7", "tags": "b\\*", "price": "1.5"}},
        {"properties": {"message_id": "m*1", "priority": "3"}},
        {"routing_key": "*-*.eu"},
        {"exchange": "amq.topic", "newer_than_ms": 10**9},
        {"ids": ["999999", wanted]},
    ):
        assert source.bodies(**conditions) == ["a needle"], conditions
    for conditions in ({"body": "need", "exchange": ""}, {"headers": {"tags": "a\\*"}}, {"older_than_ms": 10**9}, {"ids": []}, {"reason": "*"}):
        assert source.bodies(**conditions) == [], conditions
    for bad in ({"filter": {"bodie": "x"}}, {"filter": {"ids": ["x"]}}, {"filter": {"properties": {"colour": ""}}}, {"cursor": "0-1-2"}):
        source.post("search", 400, **bad)
    assert [message["payload"] for page in source.pages("search", limit=1) for message in page["messages"]] == ["plain", "a needle"]
    method, properties, body = channel.basic_get(source.name)
    assert (body, method.redelivered, method.message_count, properties.headers) == (b"plain", False, 1, None)


def test_dead_letters_are_summarised_and_replayed_to_their_origins(queue, channel):
    dlq = queue()
    orders, mail = (queue(dead_letter_exchange="", dead_letter_routing_key=dlq.name) for _ in range(2))
    reject(channel, orders.fill(range(3)), 3)
    mail.fill(["late"], expiration="0")
    until(lambda: len(dlq.search()) == 4, "dead letters")
    groups = [json.loads(text) for text in dlq.cli("summary", "--json").splitlines()]
    assert [(it["origin"], it["reason"], it["messages"]) for it in groups] == [(orders.name, "rejected", 3), (mail.name, "expired", 1)]
    assert dlq.job("replay", dry_run=True)["destinations"] == {orders.name: 3, mail.name: 1}
    dlq.fill(["never died"])
    assert "no x-death" in dlq.cli("replay", code=69)
    assert dlq.cli("replay", "--id", dlq.search(body="1")[0]["id"]) == "Replayed 1 message.\n"
    assert dlq.cli("replay", "--reason", "*") == "Replayed 3 messages.\n"
    assert (orders.bodies(routing_key=orders.name), mail.bodies(), dlq.bodies()) == (["1", "0", "2"], ["late"], ["never died"])
    path = f"/events?search={dlq.name}"
    dlq.node.api.eventually(path, lambda events: any(it["action"] == "messages.replay" and "messages=3" in it["details"] for it in events))


@pytest.mark.parametrize("levels", [1, 3])
def test_others_keep_their_order_in_a_backlog(queue, levels):
    source, moved, copied = queue(max_priority=levels), queue(), queue()
    full = queue(max_length=0, overflow="reject-publish")
    every = numbers(range(BACKLOG if levels == 1 else 900))
    source.post("import", lines="".join(line(it, priority=int(it) % levels) for it in every))
    assert "refused" in source.job("move", full, filter={"body": "11"})["error"]
    assert source.job("copy", copied, filter={"body": "77"}, limit=5)["done"] == 5
    source.job("move", moved, filter={"body": "77"})
    source.job("delete", filter={"body": "5"})
    assert moved.bodies() == [it for it in every if "77" in it]
    assert copied.bodies() == moved.bodies()[:5]
    kept = [it for it in every if "77" not in it and "5" not in it]
    source.shows(lambda it: (it["messages"], it["message_bytes"]) == (len(kept), len("".join(kept))))
    assert source.consume(len(kept)) == sorted(kept, key=lambda it: -(int(it) % levels))


def test_bad_destination_is_refused_before_anything_moves(queue, channel):
    source, target = queue().fill("ab"), queue(max_length=1, overflow="reject-publish")
    source.post("import", lines='{"payload": "c", "routing_key": "unbound"}')
    channel.queue_bind(target.name, "amq.direct", source.name)
    assert "no queue 'typo'" in source.cli("move", "--to", "typo", code=65)
    assert "no exchange 'typo'" in source.cli("copy", "--to-exchange", "typo", code=65)
    assert "itself" in source.cli("move", "--to", source.name, code=65)
    assert "'unbound' to no queue" in source.cli("move", "--to-exchange", "amq.direct", code=69)
    assert "'unbound' to no queue" in source.cli("move", "--to-exchange", "amq.direct", "--dry-run", code=1)
    assert "line 1" in source.cli("import", "-", "--dry-run", given=b"no JSON\n", code=1)
    assert "--all" in source.cli("delete", code=2)
    assert source.cli("delete", "--all", "--dry-run") == "Would delete 3 messages.\n"
    assert (source.bodies(), target.bodies()) == (list("abc"), [])
    assert "full" in source.cli("move", "--to-exchange", "amq.direct", "--to-routing-key", source.name, code=69)
    assert (source.bodies(), target.bodies()) == (list("bc"), ["a"])


@one_node
def test_copy_and_import_drop_nothing_until_they_are_told_to(queue, channel):
    source, target = queue().fill("abc"), queue(max_length=3).fill("z")
    channel.queue_bind(target.name, "amq.direct", source.name)
    assert "--allow-drops" in source.cli("copy", "--to", target.name, code=69)
    assert "length limit" in source.job("copy", destination={"exchange": "amq.direct"})["error"]
    assert "length limit" in target.post("import", 400, lines=source.cli("export"))["reason"]
    # Each of these lines is a request of its own, and fits.
    assert "Nothing was imported" in target.cli("import", "-", given=line("x" * 2**20).encode() * 3, code=65)
    assert target.bodies() == ["z"]
    source.cli("copy", "--to", target.name, "--allow-drops")
    assert target.bodies() == list("abc")
    target.cli("import", "-", "--allow-drops", given=line("d").encode())
    assert target.bodies() == list("bcd")
    channel.exchange_declare(source.name, "x-recent-history", auto_delete=True, arguments={"x-recent-history-length": 1})
    channel.queue_bind(queue().name, source.name)
    source.cli("copy", "--to-exchange", source.name)
    stream = queue(queue_type="stream", max_length_bytes=1500).fill(["x" * 1000])
    assert "length limit" in stream.post("import", 400, lines=line("y" * 1000))["reason"]


@one_node
def test_job_stops_before_it_overfills_a_destination_that_others_have_filled(queue):
    source, target = queue().fill("a" * 1000), queue(max_length_bytes=1000)
    job = source.watch(source.post("jobs", 202, action="move", destination={"queue": target.name}, rate=10), lambda job: job["done"] > 0)
    target.post("import", lines=line("x") * 1000, allow_drops=True)
    assert "length limit" in source.watch(job)["error"]


@pytest.mark.parametrize("limit", [{"max_length": 3000}, {"queue_type": "stream", "max_length_bytes": 300_000}], ids=["queue", "stream"])
def test_concurrent_jobs_make_their_destination_drop_nothing(queue, limit):
    """Each job fits by itself, so only the destination's leader can tell that all of them do not."""
    sources, target = [queue().fill(numbers(range(start, start + 2000))) for start in range(0, 8000, 2000)], queue(**limit)
    commands = [subprocess.Popen(source.words("move", "--to", target.name), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) for source in sources]
    codes = [command.wait(DEADLINE_S) for command in commands]
    left = [source.bodies() for source in sources]
    assert sorted(map(int, sum(left, target.bodies()))) == list(range(8000))
    assert codes == [69 if bodies else 0 for bodies in left] and 69 in codes and sum(map(len, left)) < 8000


@one_node
def test_delete_over_http_needs_a_selection(queue):
    source = queue().fill("ab")
    for order in ({}, {"filter": {}}, {"filter": {"headers": {}, "body": None}}, {"all": False}):
        assert "'all'" in source.post("jobs", 400, action="delete", **order)["reason"]
    assert source.job("delete", all=True)["done"] == 2


@one_node
def test_job_ends_when_its_command_is_killed(queue):
    source, target = queue().fill(range(1000)), queue()
    detached = {"id": source.cli("copy", "--to", target.name, "--rate", 1, "--detach").strip()}
    with subprocess.Popen(source.words("move", "--to", target.name, "--rate", 1)) as mover:
        job, _ = source.node.api.eventually(f"{source.path}/messages/jobs", lambda jobs: len(jobs) == 2)
        mover.kill()
    assert source.watch(job)["state"] == "cancelled"
    assert source.watch(detached, bool)["state"] == "running"


@one_node
def test_export_fails_if_its_reader_leaves(queue):
    source = queue().fill(["x" * 200_000])
    with subprocess.Popen(source.words("export"), stdout=subprocess.PIPE) as export:
        export.stdout.close()
        assert export.wait(DEADLINE_S) == 73


def test_imports_and_copies_from_a_stream_survive_a_restart(launch):
    node = start(launch, "restarted")
    with closing(node.server):
        target, stream = Queue([node], "target"), Queue([node], "stream", {"x-queue-type": "stream"})
        target.post("import", lines='{"payload": "imported"}\n' + line("transient", delivery_mode=1))
        with node.connect() as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.basic_publish("", "stream", b"copied")
        stream.cli("copy", "--to", "target")
        node.server.kill()
        node.server.start()
        assert [(it["payload"], it["properties"]) for it in target.search()] == [("imported", {"delivery_mode": 2}), ("copied", {})]


@one_node
def test_move_is_refused_if_the_destination_would_discard_it(queue):
    for target in (queue(max_length=2), queue(max_length_bytes=2)):
        source = queue().fill("abc")
        assert "length limit" in source.cli("move", "--to", target.name, code=69)
        source.cli("move", "--to", target.name, "--limit", 2)
        assert (source.bodies(), target.bodies()) == (["c"], ["a", "b"])
        assert "length limit" in source.cli("move", "--to", target.name, code=69)


@one_node
def test_move_into_a_stream_counts_the_headers(queue):
    source, stream = queue().fill("abc", headers={"context": "x" * 1000}), queue(queue_type="stream", max_length_bytes=2500)
    assert "length limit" in source.cli("move", "--to", stream.name, code=69)
    source.cli("move", "--to", stream.name, "--limit", 2)
    assert source.bodies() == ["c"]


@pytest.mark.parametrize("overflow", ["drop-head", "reject-publish-dlx"])
def test_replay_counts_the_messages_that_its_destination_has(queue, overflow):
    dlq = queue()
    origin = queue(max_length=2, overflow=overflow, dead_letter_exchange="", dead_letter_routing_key=dlq.name).fill("a")
    dlq.fill("bc", headers={"x-death": [{"queue": origin.name}]})
    assert "length limit" in dlq.cli("replay", code=69)
    dlq.cli("replay", "--limit", 1)
    assert (origin.bodies(), dlq.bodies()) == (["a", "b"], ["c"])


def test_slow_move_keeps_its_expiring_queues_in_use(nodes, queue):
    source, target = queue().fill(range(1000)), queue()
    job = source.post("jobs", 202, action="move", destination={"queue": target.name}, rate=10)
    # The expiry begins after the job has started, and nothing else uses the queues.
    api, policy = nodes[0].api, f"/policies/%2F/{source.name}"
    assert api.put(policy, {"pattern": f"^({source.name}|{target.name})$", "definition": {"expires": 3000}}).status == 201
    try:
        unused = queue(expires=3500)
        until(lambda: api.get(unused.path).status == 404, "an unused queue has expired")
    finally:
        api.delete(policy)
    api.delete(f"{source.path}/messages/jobs/{job['id']}")
    ended = source.watch(job)
    assert ended["state"] == "cancelled" and ended["done"] > 0
    assert (target.bodies(), source.bodies()) == (numbers(range(ended["done"])), numbers(range(ended["done"], 1000)))


@one_node
@pytest.mark.parametrize("conditions", [{"body": ""}, {"routing_key": "*" * 1025}])
def test_empty_text_and_long_pattern_are_refused(queue, conditions):
    queue().post("jobs", 400, action="delete", filter=conditions)


@one_node
def test_oslo_fields_of_a_truncated_body_are_bounded(queue):
    source = queue().fill([json.dumps({"oslo.message": json.dumps({"method": "é" * 1000})})])
    assert len(source.post("search", truncate=1)["messages"][0]["oslo"]["method"]) == 255


@one_node
def test_consume_ends_for_a_caller_that_reads_after_the_exit(queue):
    source = queue().fill("abc")
    server = source.node.server
    with subprocess.Popen([server.binary, "consume", source.name, "--port", str(server.port), "--count", "2"], stdout=subprocess.PIPE) as consumer:
        assert consumer.wait(DEADLINE_S) == 0
        assert consumer.stdout.read() == b"a\nb\n"
    assert source.bodies() == ["c"]


@one_node
def test_concurrent_jobs_and_a_consumer_share_the_messages(queue, channel):
    source, targets, got = queue().fill(range(600)), [queue(), queue()], []
    jobs = [source.post("jobs", 202, action="move", destination={"queue": it.name}, rate=400) for it in targets]
    while (delivery := channel.basic_get(source.name, auto_ack=True))[0]:
        got.append(delivery[2].decode())
    assert [source.watch(job)["state"] for job in jobs] == ["done", "done"]
    assert sorted(got + targets[0].bodies() + targets[1].bodies(), key=int) == numbers(range(600))


def test_job_is_cancelled_through_any_node_and_by_an_interrupt(queue):
    source, target = queue().fill(range(1000)), queue()
    job = {"id": source.cli("move", "--to", target.name, "--rate", 1, "--detach").strip()}
    source.watch(job, lambda job: job["done"] > 0)
    assert "cancelled" in source.cli("cancel", job["id"])
    with subprocess.Popen(source.words("move", "--to", target.name, "--rate", 1)) as mover:
        source.node.api.eventually(f"{source.path}/messages/jobs", lambda jobs: len(jobs) == 2)
        mover.send_signal(signal.SIGINT)
        assert mover.wait(DEADLINE_S) == 130
    assert source.cli("jobs").count("cancelled") == 2
    assert target.bodies() + source.bodies() == numbers(range(1000))


def test_streams_delays_retries_and_stuck_letters_are_reached(nodes, queue, channel):
    target, stream = queue(), queue(queue_type="stream").fill("ab")
    assert [it["offset"] for it in stream.search(body="b")] == [1]
    assert "stream" in stream.post("jobs", 400, action="delete")["reason"]
    assert stream.job("copy", target, limit=1)["done"] == 1
    channel.exchange_declare(target.name, "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    for body, delay in (("c", 10**8), ("kept", 10**7)):
        channel.basic_publish(target.name, "", body, pika.BasicProperties(headers={"x-delay": delay}))
    delays = Queue(nodes, f"amq.delayed.{target.name}", declare=False)
    retries = queue(queue_type="quorum", delayed_retry_type="all", delayed_retry_min=10**7).fill(["d", "kept"])
    reject(channel, retries, 2, requeue=True)
    stuck = queue(queue_type="quorum", dead_letter_exchange="missing", dead_letter_strategy="at-least-once", overflow="reject-publish")
    reject(channel, stuck.fill(["e", "kept"]), 2)
    full = queue(max_length=0, overflow="reject-publish")
    for source, state in ((delays, "delayed"), (retries, "retrying"), (stuck, "stuck")):
        until(lambda source=source, state=state: [it["state"] for it in source.search()] == [state] * 2, state)
        assert source.job("move", full)["state"] == "failed"
        assert source.job("move", target, limit=1)["done"] == 1
        until(lambda source=source, state=state: [(it["payload"], it["state"]) for it in source.search()] == [("kept", state)], state)
    assert target.bodies() == list("acde")
    channel.exchange_delete(target.name)


def test_stuck_letter_is_a_dead_letter_for_every_tool(queue, channel):
    source, target = queue(dead_letter_exchange="missing"), queue()
    channel.queue_bind(source.name, "amq.topic", source.name)
    channel.basic_publish("amq.topic", source.name, "expired", pika.BasicProperties(delivery_mode=2, expiration="0"))
    until(lambda: source.bodies(stuck="any") == ["expired"], "the letter is stuck")
    reject(channel, source.fill(["rejected", "ready"]))
    until(lambda: source.bodies(stuck="unroutable") == ["expired", "rejected"], "both letters are stuck")
    assert source.bodies(stuck="refused") == [] and source.bodies(origin=source.name, reason="rejected") == ["rejected"]
    assert "unroutable" in source.post("search", 400, filter={"stuck": "full"})["reason"]
    assert {group["reason"]: group["messages"] for group in source.post("summary")["groups"]} == {"expired": 1, "rejected": 1, None: 1}
    assert "expiration" not in source.exported()[0]["properties"]
    assert source.job("copy", target, filter={"reason": "expired"})["done"] == 1
    for holder, state in (source, "stuck"), (target, "ready"):
        (letter,) = holder.search(reason="expired")
        (death,) = letter["properties"]["headers"]["x-death"]
        assert (letter["state"], letter["exchange"], "expiration" in letter["properties"]) == (state, "amq.topic", False)
        assert (death["queue"], death["exchange"], death["routing-keys"], death["original-expiration"]) == (source.name, "amq.topic", [source.name], "0")
    assert source.job("replay", filter={"stuck": "any"})["done"] == 2
    assert source.consume(3) == ["ready", "expired", "rejected"]


def test_one_command_takes_the_stuck_messages_of_all_queues(nodes, queue, channel):
    full = queue(max_length=0, overflow="reject-publish")
    refused = queue(dead_letter_exchange="", dead_letter_routing_key=full.name)
    unroutable = queue(dead_letter_exchange="missing")
    for source in refused, unroutable:
        reject(channel, source.fill("ab"))
    arguments = {"x-dead-letter-exchange": "missing", "x-dead-letter-strategy": "at-least-once"}
    with nodes[0].connect() as connection:
        owner = connection.channel()
        inbox = owner.queue_declare(f"{full.name}-inbox", exclusive=True, arguments=arguments).method.queue
        owner.confirm_delivery()
        owner.basic_publish("", inbox, "c")
        owner.basic_reject(owner.basic_get(inbox)[0].delivery_tag, requeue=False)

    def stuck():
        return {row["name"]: row["messages_dlx"] for row in rows(nodes[0].server, "list_queues", "name", "messages_dlx") if row["messages_dlx"]}

    def on_all(*words, code=0):
        return Queue(nodes, "--all-queues", declare=False).cli(*words, code=code)

    until(lambda: len(stuck()) == 3 and inbox not in stuck(), "three queues have a stuck letter")
    (ended,) = set(stuck()) - {refused.name, unroutable.name}
    on_all("replay", code=2)
    plan = on_all("delete", "--stuck", "unroutable", "--dry-run")
    assert plan == f"Would delete 2 messages.\n  1 from queue '{ended}'\n  1 from queue '{unroutable.name}'\n"
    # The ended queue has no successor, and fails before the other has its turn.
    assert f"queue '{inbox}' does not exist" in on_all("replay", "--stuck", "unroutable", code=69)
    assert (unroutable.bodies(), stuck()) == (["b", "a"], {ended: 1, refused.name: 1})
    jobs = "/vhosts/%2F/messages/jobs"
    assert nodes[0].api.post(jobs, {"action": "delete", "all": True}).status == 400
    job = nodes[0].api.post(jobs, {"action": "delete", "filter": {"stuck": "any"}}).json
    job = nodes[-1].api.eventually(f"{jobs}/{job['id']}", lambda job: job["ended_at"])
    assert (job["state"], job["done"], stuck(), refused.bodies()) == ("done", 2, {}, ["b"])


@one_node
def test_move_passes_a_deduplication_window(api, queue, channel):
    source, other = queue(), queue()
    api.put(f"/policies/%2F/{source.name}", {"pattern": source.name, "definition": {"deduplication-window": 10**7}})
    for _ in range(2):
        channel.basic_publish("", source.name, "a", pika.BasicProperties(message_id="once"))
    source.job("move", other)
    other.job("move", source)
    assert (source.bodies(), other.bodies()) == (["a"], [])
    api.delete(f"/policies/%2F/{source.name}")


@pytest.fixture
def deep_tables(monkeypatch):
    """Lets pika send and receive tables that are nested more than 32 deep."""
    monkeypatch.setattr("pika.data._MAX_FIELD_NESTING_DEPTH", 200)


@one_node
def test_export_and_import_keep_every_property_and_header_type(queue, channel, tmp_path, deep_tables):
    raw = {"base64": "/wA="}
    typed = [
        ["bool", True], ["byte", -1], ["unsignedbyte", 255], ["short", -2], ["unsignedshort", 65535], ["signedint", -3], ["unsignedint", 2**32 - 1],
        ["long", -(2**63)], ["float", "0.1"], ["double", "1e300"], ["double", "-inf"], ["decimal", [2, 150]], ["longstr", raw], ["binary", "text"],
        ["timestamp", 2**64 - 1], ["void", None], ["table", [[raw, "byte", 1]]], ["wire", base64.b64encode(b"\0f\x7f\xc0\0\1").decode()],
    ]  # fmt: skip
    texts = ("content_type", "content_encoding", "reply_to", "message_id", "type", "user_id", "app_id", "cluster_id")
    properties = {name: name for name in texts} | {"correlation_id": raw, "expiration": "99999999", "delivery_mode": 2, "priority": 9, "timestamp": 5}
    properties["headers"] = [["same", *it] for it in typed] + [["list", "array", typed]]
    written = {"exchange": "gone", "routing_key": raw, "properties": properties, "payload": "/wA=", "payload_encoding": "base64"}
    source, target, deep = queue(), queue(), {"price": Decimal("1.5"), "bytes": b"\xff", "big": 2**40}
    for _ in range(100):
        deep = {"inner": deep}
    channel.basic_publish("", source.name, "é\n", pika.BasicProperties(headers=deep, delivery_mode=1))
    source.cli("import", "-", given=b"\xef\xbb\xbf" + json.dumps(written).encode() + b"\r\n\r\n")
    file = tmp_path / "messages.jsonl"
    assert source.cli("export", file, "--dry-run") == "Would export 2 messages.\n"
    source.cli("export", file)
    assert "exists" in source.cli("export", file, code=73)
    assert target.cli("import", file) == "Imported 2 messages.\n"
    assert target.exported() == source.exported() and target.exported()[1] == written
    assert channel.basic_get(target.name)[1].headers == deep
    assert "Message 1" in source.cli("search")


@one_node
def test_every_json_form_of_a_message_is_read_again(queue, channel):
    source = queue()
    headers = {"eta": None, "timelimit": [None, None], "nested": {"none": None, "text": 'a"],\\'}, "retries": 0, "flag": True}
    typed = [["never", "timestamp", 2**64 - 1], ["ratio", "double", "0.5"]]
    channel.basic_publish("", source.name, b"\xff", pika.BasicProperties(headers=headers, delivery_mode=1))
    source.post("import", lines=line("typed", headers=typed, timestamp=2**64 - 1) + '{"payload": "bare"}')

    def get(of):
        return of.node.api.post(f"{of.path}/get", {"count": 3, "ackmode": "ack_requeue_true", "encoding": "auto"})

    def contents(of):
        return [(it["payload"], it["properties"]) for it in of.search()]

    expected, searched, got = contents(source), source.cli("search", "--json"), get(source)
    assert expected[0][1]["headers"] == headers
    source.shows(lambda it: it["messages_ready"] == 3)
    channel.basic_get(source.name)
    assert queue().cli("import", "-", given=source.cli("unacked", "--json").encode()) == "Imported 1 message.\n"
    for text in (got.body.decode(), json.dumps(got.json, indent=2), "".join(json.dumps(it) + "\n" for it in got.json), searched):
        target = queue()
        assert target.cli("import", "-", given=text.encode()) == "Imported 3 messages.\n"
        assert contents(target) == expected
    target = queue()
    for message in got.json:
        assert target.node.api.post("/exchanges/%2F/amq.default/publish", message | {"routing_key": target.name}).json == {"routed": True}
    assert "truncated" in target.cli("import", "-", given=got.body[:-1], code=65)
    assert "follows" in target.cli("import", "-", given=got.body + b"{}", code=65)
    assert contents(target) == expected


@one_node
def test_headers_beyond_the_depth_of_json_are_read_again(queue, channel, deep_tables):
    source, deep = queue(), {}
    for _ in range(50):
        deep = {"inner": deep}
    channel.basic_publish("", source.name, b"", pika.BasicProperties(headers=deep))
    assert queue().cli("import", "-", given=source.cli("search", "--json").encode()) == "Imported 1 message.\n"


def test_large_message_is_moved_whole(queue, channel):
    source, target, body = queue(), queue(), bytes(range(251)) * 36_000
    channel.basic_publish("", source.name, body)
    assert source.job("move", target)["done"] == 1
    assert channel.basic_get(target.name)[2] == body


@one_node
def test_bad_line_is_refused_with_its_number(queue):
    target = queue()
    for bad in (
        b"{", b"[]", b"{}", b'{"payload": "!", "payload_encoding": "base64"}', b'{"payload": "", "propertys": {}}',
        b'{"payload": "cut", "payload_bytes": 9}', line("", priority=256).encode(), line("", expiration="soon").encode(),
        line("", headers=[["n", "byte", 128]]).encode(), line("", message_id="x" * 256).encode(), line("", headers={"h": "x" * 200_000}).encode(),
    ):  # fmt: skip
        assert "line 3: " in target.cli("import", "-", given=line("a").encode() + b"\n" + bad, code=65), bad[:80]
    assert "line 4: " in target.cli("import", "-", given=line("x" * 600_000).encode() * 3 + b"{", code=65)
    assert target.post("import", 400, lines=line("a") + "{")["reason"].startswith("line 2: ")
    target.cli("import", "-", "--from-line", 2, given=("{\n" + line("b")).encode())
    assert target.bodies() == ["b"]


@one_node
def test_import_reads_utf16_only_with_a_mark(queue, tmp_path):
    file, target = tmp_path / "messages.json", queue()
    for text in ('{"payload": "a"}\r\n{"payload": "é"}\r\n', '\r\n\r\n[{"payload": "a"},\r\n{"payload": "é"}]'):
        for encoding in ("utf-16-le", "latin-1"):
            file.write_bytes(text.encode(encoding))
            error = target.cli("import", file, code=65)
            assert f"{file}: " in error and "save the file as UTF-8" in error
        for encoding in ("utf-16", "utf-8-sig"):
            file.write_bytes(text.encode(encoding))
            assert target.cli("import", file) == "Imported 2 messages.\n"
    assert "line 3 is not UTF-8" in target.cli("import", "-", given=line("a").encode() + b"\n\xff", code=65)
    assert target.bodies() == ["a", "é"] * 4


@one_node
def test_json_and_oslo_are_formatted_and_control_characters_escaped(queue):
    call = '{"method":"build_and_run_instance","args":{"n":[1.10,{}]},"_context_request_id":"req-1"}'
    source = queue().fill([json.dumps({"oslo.version": "2.0", "oslo.message": call})])
    source.fill(["\x1b[2J\x9b\nMessage 9"], headers={"\x1b": "\x07\nMessage 8"})
    message = source.search()[0]
    assert (message["oslo"]["method"], message["oslo"]["request_id"]) == ("build_and_run_instance", "req-1")
    assert message["formatted"] == json.dumps(json.loads(call), indent=2).replace("1.1", "1.10")
    shown = source.cli("search")
    assert "oslo request_id: req-1" in shown and shown.count("\nMessage ") == 1
    assert not set(shown + source.cli("search", "--json") + source.cli("export")) & set("\x1b\x07\x9b")


def test_unacked_messages_name_their_clients_and_are_left_alone(nodes, queue, channel):
    source = queue().fill("abc")
    channel.basic_get(source.name)
    channel.basic_qos(prefetch_count=1)
    channel.basic_consume(source.name, lambda *_: None, consumer_tag="worker")
    for node in nodes:
        listed = node.api.eventually(f"{source.path}/messages/unacked", lambda it: len(it["messages"]) == it["total"] == 2)["messages"]
        assert [(it["payload"], it["consumer_tag"], it["user"]) for it in listed] == [("a", None, "guest"), ("b", "worker", "guest")]
    assert "worker" in source.cli("unacked")
    target = queue()
    assert [it["payload"] for it in source.exported()] == list("abc")
    assert source.job("copy", target)["state"] == "done" and target.bodies() == list("abc")
    assert source.fill("d").cli("move", "--to", target.name, "--limit", 1) == "Moved 1 message.\n"
    assert "1 of the matches are still in" in source.cli("move", "--to", target.name, "--body", "b", code=69)
    job = source.job("delete", all=True)
    assert (job["state"], job["done"], job["left"]) == ("failed", 1, 2)
    source.shows(lambda it: it["messages"] == 2 and "oldest_message_age_ms" in it)


def test_paused_queue_accepts_and_ages_but_does_not_deliver(nodes, queue, channel):
    source, got = queue(max_length=2), []
    channel.basic_consume(source.name, lambda *delivery: got.append(delivery[3]), auto_ack=True)
    source.cli("pause")
    source.post("import", lines="".join(map(line, "abc")), allow_drops=True)
    channel.queue_declare(source.name, durable=True, arguments={"x-max-length": 2})
    assert channel.basic_get(source.name)[0] is None
    for _ in nodes:
        source.shows(lambda it: it["paused"] and it["messages_ready"] == 2 and it.get("oldest_message_age_ms", 0) > 0)
    for metric in ("oldest_message_age_seconds", "paused"):
        series = f'leveret_queue_{metric}{{vhost="/",queue="{source.name}"}}'.encode()
        until(lambda series=series: any(series in node.metrics.send("GET", "/metrics/per-object").body for node in nodes), metric)
    assert source.node.api.delete(f"{source.path}/pause").status == 204
    until(lambda: channel.connection.process_data_events(0.05) or got == [b"b", b"c"], "deliveries")


@one_node
def test_tools_need_the_permissions_of_consuming_and_publishing(managed, api, queue):
    source, target = queue(), queue()
    source.post("import", lines='{"payload": "a", "exchange": "secret", "routing_key": "k"}')
    user = source.name
    api.put(f"/users/{user}", {"password": "secret", "tags": "management"})
    own = Queue([managed._replace(api=api.user(user))], source.name, declare=False)

    def allow(read, write):
        assert api.put(f"/permissions/%2F/{user}", {"configure": "", "read": read, "write": write}).status < 300

    allow("", ".*")
    for operation in ("search", "summary", "export"):
        own.post(operation, 401)
    own.post("jobs", 401, action="delete")
    assert own.node.api.put(f"{own.path}/pause").status == own.node.api.get(f"{own.path}/messages/unacked").status == 401
    own.post("import", 401, lines=line("forged", user_id="guest"))
    own.post("import", 401, lines='{"payload": "", "original": "AQ=="}')
    allow(source.name, "")
    own.post("import", 401, lines=line("b"))
    own.post("jobs", 401, action="replay")
    own.post("jobs", 401, action="copy", destination={"queue": target.name})
    allow(source.name, "^amq")
    api.put(f"/topic-permissions/%2F/{user}", {"exchange": "amq.topic", "write": "^other$", "read": ""})
    assert "access to topic 'k'" in own.job("move", destination={"exchange": "amq.topic"})["error"]
    assert own.job("move", target, filter={"body": "a"})["user"] == user
    assert target.bodies(exchange="", routing_key=target.name) == ["a"]
    events = {(it["action"], it["result"]) for it in api.get(f"/events?user={user}").json}
    assert {("messages.export", "refused"), ("messages.start", "ok"), ("messages.move", "ok"), ("messages.move", "refused")} <= events
    api.delete(f"/users/{user}")


@one_node
def test_ordinary_user_imports_exported_dead_letters(managed, api, queue, channel):
    dead = queue()
    source = queue(queue_type="quorum", dead_letter_exchange="", dead_letter_routing_key=dead.name).fill(["job"])
    reject(channel, source)
    dead.shows(lambda it: it["messages"] == 1)
    api.put(f"/users/{dead.name}", {"password": "secret", "tags": "management"})
    api.put(f"/permissions/%2F/{dead.name}", {"configure": "", "read": ".*", "write": ".*"})
    own = Queue([managed._replace(api=api.user(dead.name))], dead.name, declare=False)
    own.post("import", lines=own.post("export")["lines"])
    assert dead.bodies() == ["job", "job"]
    api.delete(f"/users/{dead.name}")


@one_node
def test_only_an_administrator_reads_an_exclusive_queue(managed, api, queue, channel):
    target = queue()
    user, exclusive = target.name, channel.queue_declare("", exclusive=True).method.queue
    api.put(f"/users/{user}", {"password": "secret", "tags": "management,impersonator"})
    api.put(f"/permissions/%2F/{user}", {"configure": ".*", "read": ".*", "write": ".*"})
    other = Queue([managed._replace(api=api.user(user))], exclusive, declare=False).fill("a")
    refusals = [other.post("jobs", 400, action="copy", destination={"queue": target.name})]
    refusals += [other.post(operation, 400) for operation in ("search", "summary", "export")]
    refusals.append(other.node.api.get(f"{other.path}/messages/unacked").json)
    assert all("exclusive" in it["reason"] for it in refusals)
    assert Queue([managed], exclusive, declare=False).bodies() == ["a"]
    api.delete(f"/users/{user}")


@one_node
def test_replies_are_as_described(api, queue):
    description, source = api.get("/openapi.json").json, queue(max_length=9).fill(["{}"], headers={"x-death": [{"queue": "q"}]})
    for operation, body in (("search", {}), ("summary", {}), ("export", {}), ("import", {"lines": "", "dry_run": True}), ("jobs", {"action": "delete", "all": True})):
        answer = api.post(f"{source.path}/messages/{operation}", body)
        described = description["paths"]["/api/queues/{vhost}/{queue}/messages/" + operation]["post"]["responses"][str(answer.status)]
        assert answer.status < 300
        jsonschema_rs.validate({**described["content"]["application/json"]["schema"], "components": description["components"]}, answer.json)


def test_consume_removes_only_what_its_reader_took(queue):
    source = queue(queue_type="quorum", quorum_initial_group_size=1).fill(range(200))
    server = source.node.server
    consume = shlex.join([server.binary, "consume", source.name, "--port", str(server.port)])

    def run(command):
        return subprocess.run(command, shell=True, capture_output=True, text=True, timeout=DEADLINE_S, check=True).stdout.split()

    assert run(f"{consume} --peek") == numbers(range(200))
    assert run(f"{consume} --peek | head -1") == ["0"]
    assert not any(message["redelivered"] for message in source.search())
    assert run(f"{consume} | head -1") == ["0"]
    until(lambda: source.bodies() == numbers(range(1, 200)), "the other messages")
    # This reader exits as soon as there is something to read.
    assert run(f"{consume} | {sys.executable} -c 'import select; select.select([0], [], [])'") == []
    until(lambda: source.bodies() == numbers(range(1, 200)), "the unread message")


def test_move_resumes_after_a_kill_and_a_stop_and_keeps_the_pause(launch):
    node = start(launch, "killed")
    with closing(node.server):
        source, target = Queue([node], "source").fill(range(2000)), Queue([node], "target")
        source.cli("pause")
        source.job("delete", limit=100)
        source.watch(source.post("jobs", 202, action="move", destination={"queue": "target"}, rate=500), lambda job: job["done"] > 0)
        for end in (node.server.kill, node.server.stop):
            end()
            node.server.start()
            source.shows(lambda it: it["paused"])
        assert {it["name"]: it["oldest_message_age_ms"] for it in rows(node.server, "list_queues", "name", "oldest_message_age_ms")}["target"] >= 0
        source.shows(lambda queue: queue["messages"] == 0)
        assert target.bodies() == numbers(range(100, 2000))


def test_resumed_job_spares_messages_that_arrive_after_a_restart(launch):
    """The node loses its transient messages, and must not give their ids to new ones."""
    node = start(launch, "killed")
    with closing(node.server):
        source = Queue([node], "source").fill(range(4)).fill(range(4, 1000), delivery_mode=1)
        job = source.watch(source.post("jobs", 202, action="delete", all=True, rate=1), lambda job: job["done"] > 0)
        node.server.kill()
        node.server.start()
        assert source.fill(["new"]).watch(job)["state"] == "done"
        assert source.bodies() == ["new"]


def test_another_node_resumes_a_move_and_a_copy_whose_batches_have_half_arrived(pytestconfig, tmp_path):
    """One of two destinations is down, so the other has the first batches when the jobs' node dies."""
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as cluster:
        cluster.start()
        cluster.whole()
        nodes = [cluster.managed(at) for at in range(3)]
        single = Queue(nodes, "single", {"x-queue-type": "quorum", "x-quorum-initial-group-size": 1})
        everywhere = Queue(nodes, "everywhere")
        for target in (single, everywhere):
            assert nodes[0].api.post(f"/bindings/%2F/e/amq.fanout/q/{target.name}", {}).status == 201
        bodies = {"move": numbers(range(30)), "copy": numbers(range(30, 60))}
        sources = {action: Queue(nodes, action).fill(bodies[action]) for action in bodies}
        single.fill(["own"])
        leader = single.shows(lambda queue: queue["leader"])["leader"]
        holder, runner, other = sorted(nodes, key=lambda node: name_of(node.server) != leader)
        nodes[:] = [runner]
        holder.server.stop()
        jobs = {action: source.post("jobs", 202, action=action, destination={"exchange": "amq.fanout"}, rate=100) for action, source in sources.items()}
        everywhere.shows(lambda queue: queue["messages"] == 20)
        runner.server.kill()
        nodes[:] = [other]
        holder.server.start()
        for action, source in sources.items():
            ended = source.watch(jobs[action])
            assert (ended["state"], ended["done"]) == ("done", 30) and ended["node"] != name_of(runner.server)
            for target in (single, everywhere):
                assert [body for body in target.bodies() if body in bodies[action]] == bodies[action]
        assert (sources["move"].bodies(), sources["copy"].bodies()) == ([], bodies["copy"])


def test_peeks_and_a_move_outlast_changes_of_leader(pytestconfig, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as cluster:
        cluster.start()
        cluster.whole()
        nodes = [cluster.managed(at) for at in range(3)]
        source, target = Queue(nodes, "source"), Queue(nodes, "target")
        message = {"routing_key": "source", "properties": {}, "payload": "0", "payload_encoding": "string"}
        nodes[0].api.post("/exchanges/%2F/amq.default/publish", message)

        def leader():
            name = source.shows(lambda it: it["leader"])["leader"]
            return next(node for node in nodes if name_of(node.server) == name)

        drained = leader()
        with ThreadPoolExecutor() as pool:
            drain = pool.submit(ctl, drained.server, "drain")
            while not drain.done():
                answer = next(node for node in nodes if node is not drained).api.get(f"{source.path}/peek")
                assert answer.status == 200 and answer.json[0]["payload"] == "0", answer.body
            drain.result()
        ctl(drained.server, "revive")
        source.fill(range(1, 1000)).cli("pause")
        nodes.remove(killed := leader())
        job = source.post("jobs", 202, action="move", destination={"queue": "target"}, rate=500)
        source.watch(job, lambda job: job["done"] > 0)
        killed.server.kill()
        assert source.watch(job)["state"] == "done"
        assert (source.bodies(), target.bodies()) == ([], numbers(range(1000)))
        with source.fill("a").node.connect() as connection:
            assert connection.channel().basic_get("source")[0] is None
