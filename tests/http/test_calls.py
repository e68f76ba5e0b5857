"""The view of calls, with real oslo.messaging and with plain AMQP clients."""

import json
import re
import subprocess
import sys
import zlib
from contextlib import ExitStack, closing

import pytest
from harness.cluster import ctl, name_of
from harness.doctor import connect
from harness.management import DEADLINE_S, start
from harness.page import opened
from harness.paths import TESTS
from harness.scrape import scrape, total
from judge import application_runs
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only

ROWS = "/calls/%2F"
CALLS = f"{ROWS}/summary"
DIRECT = "amq.rabbitmq.reply-to"
# The timeout of calls that are meant to time out.
TIMEOUT_S = 6


class Service:
    def __init__(self, node, host, *compression):
        command = [sys.executable, "-m", "harness.rpc_service", f"rabbit://guest:guest@127.0.0.1:{node.port}/", host, *compression]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=TESTS)

    def send(self, *calls):
        print(json.dumps(calls), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def close(self):
        if self.process.returncode is None:
            self.process.kill()
            self.process.communicate()


@pytest.fixture
def service():
    with ExitStack() as stack:

        def started(*arguments):
            made = stack.enter_context(closing(Service(*arguments)))
            made.send()
            return made

        yield started


@pytest.fixture(scope="module")
def standalone(launch):
    managed = start(launch, "calls", **{"prometheus.authentication.enabled": "true"})
    managed = managed._replace(metrics=managed.metrics.user("guest", "guest"))
    with managed.server:
        yield managed


@pytest.fixture
def node(standalone):
    ctl(standalone.server, "calls_on")
    yield standalone
    ctl(standalone.server, "calls_off")


def methods(series):
    return {found.labels["method"] for found in series if found.name == "leveret_calls_total" and found.value}


def call(server, method, timeout=DEADLINE_S, **options):
    return {"server": server, "method": method, "timeout": timeout, **options}


def counts(view):
    """The calls, replies, failures and unanswered calls of each row."""
    return {f"{row['queue']} {row['method']}".strip(): [row[name] for name in ("calls", "replies", "failures", "unanswered")] for row in view["rows"]}


def await_outcome(api, wanted_id, outcome):
    return api.eventually(f"{CALLS}?id={wanted_id}", lambda view: [found["outcome"] for found in view["recent"]] == [outcome])["recent"][0]


def envelope(**members):
    return json.dumps({"oslo.version": "2.0", "oslo.message": json.dumps(members)}).encode()


def check_oslo_causes(service, nodes):
    """The caller, the services and the operator each use one of the nodes."""
    caller, worker, dead = service(nodes[0].server, "api"), service(nodes[1].server, "one"), service(nodes[1].server, "dead")
    api, server = nodes[2].api, nodes[2].server
    dead.close()
    api.eventually("/queues/%2F/compute.dead", lambda queue: queue.get("consumers") == 0)
    assert caller.send(*[call("one", "echo")] * 8) == ["SECRET"] * 8
    assert caller.send(call("one", "fail"))[0].startswith("ValueError")
    caller.send({"method": "echo", "cast": True, "fanout": True})
    assert "calls_unanswered" not in ctl(server, "doctor", "--formatter", "json", code=None)

    doomed = {"one": "delivered_without_reply", "dead": "expired_unread", "absent": "not_routed"}
    *errors, result = caller.send(*(call(host, "hang", TIMEOUT_S) for host in doomed), call("one", "work", call_monitor_timeout=10))
    assert result == "None"
    for (host, outcome), error in zip(doomed.items(), errors, strict=True):
        message_id = re.findall(r"\b[0-9a-f]{32}\b", error)[-1]
        found = await_outcome(api, message_id, outcome)
        assert (found["queue"], found["request_id"], found["timeout_ms"]) == (f"compute.{host}", f"req-{host}-hang", TIMEOUT_S * 1000)
        assert found["explanation"] in ctl(server, "calls", message_id)
    consumer = await_outcome(api, "req-one-hang", "delivered_without_reply")["consumer"]
    assert f":{worker.process.pid}:" in consumer["name"]
    (finding,) = (found for found in api.get("/doctor?window=600").json["findings"] if found["kind"] == "calls_unanswered")
    assert (finding["queue"], finding["connection"]) == ("compute.one", consumer["connection"])
    api.put("/users/tenant", {"password": "secret", "tags": "management"})
    api.put("/permissions/%2F/tenant", {"configure": ".*", "write": ".*", "read": ".*"})
    assert "calls_unanswered" not in str(api.user("tenant").get("/doctor?window=600").json["findings"])
    assert await_outcome(api, "req-one-fail", "failed")["error"] == "ValueError"
    # The call heartbeat after 5 s is not the reply.
    assert await_outcome(api, "req-one-work", "answered")["service_ms"] > 5500

    caller.send(call("one", "release", cast=True))
    await_outcome(api, "req-one-hang", "caller_gone")
    expected = {
        "compute.one echo": [8, 8, 0, 0],
        "compute.one fail": [1, 1, 1, 0],
        "compute.one work": [1, 1, 0, 0],
        "compute.one hang": [1, 1, 0, 1],
        "compute.dead hang": [1, 0, 0, 1],
        "compute.absent hang": [1, 0, 0, 1],
        "compute.one release": [0, 0, 0, 0],
        "compute_fanout echo": [0, 0, 0, 0],
    }
    for asked in nodes:
        view = asked.api.eventually(CALLS, lambda view: counts(view) == expected)
        assert (view["gaps"], view["unreadable"], sum(row["casts"] for row in view["rows"])) == ([], 0, 2)
        assert "SECRET" not in f"{view} {scrape(asked.metrics)} {asked.server.log_path.read_text()}"
    series = scrape(nodes[0].metrics)
    assert total(series, "leveret_calls_unanswered_total", vhost="/") == 3
    assert total(series, "leveret_call_service_seconds_count", queue="compute.one") == 11
    assert methods(series) == ({"echo", "fail", "work", "hang"} if nodes[0].metrics.login else {""})
    return caller


def check_direct_reply_to(api, caller, worker):
    worker.declare("direct", exclusive=True)
    worker.consume("direct", no_ack=True)
    caller.consume(DIRECT, no_ack=True)
    for number in "12":
        caller.publish("", "direct", reply_to=DIRECT, correlation_id=number, headers={"task": "add"})
    address = worker.deliveries(2)[0].properties["reply_to"]
    worker.publish("", address, correlation_id="1")
    caller.deliveries(1)
    caller.wire.close()
    worker.publish("", address, correlation_id="2")
    await_outcome(api, "2", "caller_gone")
    await_outcome(api, "1", "answered")
    api.eventually(CALLS, lambda view: counts(view).get("direct add") == [2, 2, 0, 0])
    worker.wire.close()


def plain_channel(server):
    return connect(server).wire.channel()


def test_oslo_timeouts_get_their_causes(node, service):
    check_oslo_causes(service, [node] * 3)
    assert service(node.server, "zipped", "gzip").send(call("zipped", "echo")) == ["SECRET"]
    await_outcome(node.api, "req-zipped-echo", "answered")


def test_three_nodes_pair_calls_and_blame_no_service_for_a_killed_node(three, service):
    first, second, third = nodes = [three.managed(at) for at in range(3)]
    ctl(third.server, "calls_on")
    caller = check_oslo_causes(service, nodes)
    check_direct_reply_to(third.api, plain_channel(first.server), plain_channel(second.server))

    holder = plain_channel(third.server)
    holder.declare("held")
    holder.consume("held", no_ack=True)
    sender = plain_channel(first.server)
    sender.publish("", "held", reply_to="replies", correlation_id="in-flight", expiration=str(TIMEOUT_S * 1000))
    holder.deliveries(1)
    third.server.kill()
    await_outcome(second.api, "in-flight", "unknown")
    assert caller.send(call("one", "echo")) == ["SECRET"]
    view = second.api.eventually(CALLS, lambda view: counts(view).get("compute.one echo", [0, 0])[1] > 8)
    assert view["incomplete"] and counts(view)["held"] == [1, 0, 0, 0]
    assert f"incomplete. Node {name_of(third.server)} did not answer" in ctl(first.server, "calls")
    third.server.start()
    third.api.eventually(CALLS, lambda view: "held" in counts(view) and "has restarted" in str(view["gaps"]))


def test_direct_replies_are_paired(node):
    check_direct_reply_to(node.api, plain_channel(node.server), plain_channel(node.server))


def test_calls_and_replies_that_were_rolled_back_are_not_counted(node):
    channel = plain_channel(node.server)
    for queue in ("service", "replies"):
        channel.declare(queue, exclusive=True)
    channel.call("tx.select")
    for call_id, end in (("withdrawn", "tx.rollback"), ("sent", "tx.commit")):
        channel.publish("", "service", b"", correlation_id=call_id, reply_to="replies")
        channel.call(end)
    assert channel.get("service").properties["correlation_id"] == "sent"
    for end, replies in (("tx.rollback", 0), ("tx.commit", 1)):
        channel.publish("", "replies", b"", correlation_id="sent")
        channel.call(end)
        assert [(row["calls"], row["replies"]) for row in node.api.get(CALLS).json["rows"]] == [(1, replies)]
    channel.wire.close()


def test_unreadable_bodies_are_delivered_and_counted(node):
    channel = connect(node.server)
    channel.declare("odd", exclusive=True)
    request = {"method": "m", "_msg_id": "1", "_reply_q": "r"}
    for body, headers in [
        (envelope(**request)[:-20], {}),
        (envelope(args="x" * (5 << 20), **request), {}),
        (b'{"oslo.message": "{\\"args\\": ' + b"[" * 100_000, {}),
        (zlib.compress(bytes(20 << 20)), {"compression": "application/x-gzip"}),
        (b"\xff", {"compression": "application/x-bz2"}),
        (b"not a call", {}),
    ]:
        channel.put("odd", body, headers=headers)
        assert channel.get("odd").body == body
    view = node.api.get(CALLS).json
    assert (view["unreadable"], view["rows"]) == (5, [])


def test_methods_are_bounded_text_and_series_are_bounded(node):
    channel = plain_channel(node.server)
    for number in range(150):
        channel.publish("", "nowhere", envelope(method=f'{number}"\x1b[2J\n' + "é" * 200, _msg_id=str(number), _reply_q="r"))
    rows = node.api.eventually(CALLS, lambda view: len(view["rows"]) == 150)["rows"]
    assert max(len(row["method"].encode()) for row in rows) <= 255
    assert '7"\\033[2J\\012é' in ctl(node.server, "calls")
    series = [found.value for found in scrape(node.metrics) if found.name == "leveret_calls_total"]
    assert (len(series), sum(series)) == (101, 150)


def test_methods_need_the_tag_monitoring_and_the_vhost(node):
    channel = plain_channel(node.server)
    for method in "start", "stop":
        channel.publish("", "nowhere", envelope(method=method, _msg_id=method, _reply_q="r"))
    node.api.eventually(ROWS, lambda rows: len(rows) == 2)
    for tag, has_access, status in [("monitoring", True, 200), ("monitoring", False, 401), ("management", True, 401)]:
        user = f"{tag}-{has_access}"
        node.api.put(f"/users/{user}", {"password": "secret", "tags": tag})
        if has_access:
            node.api.put(f"/permissions/%2F/{user}", {"configure": "", "write": "", "read": ""})
        api = node.api.user(user)
        assert api.get(ROWS).status == api.get(CALLS).status == api.post("/ctl", {"v": 1, "verb": "calls"}).status == status
        assert api.delete(ROWS).status == api.post("/ctl", {"v": 1, "verb": "calls_off"}).status == 401
        if tag == "monitoring":
            series = scrape(node.metrics.user(user))
            assert methods(series) == ({"start", "stop"} if has_access else {""})
            assert total(series, "leveret_calls_total", queue="nowhere") == 2


def test_watch_shows_a_new_call_and_ends_with_its_reader(node):
    command = [node.server.binary, "calls", "--watch", "--data-dir", str(node.server.data_dir)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        assert any("unanswered" in line for line in watch.stdout)
        channel = plain_channel(node.server)
        channel.publish("", "watched", reply_to="r", correlation_id="1", type="ping")
        assert any(line.split()[:6] == ["watched", "ping", "1", "0", "0", "1"] for line in watch.stdout)
    assert watch.returncode == 0


def test_page_switches_the_view_on_and_looks_up_a_call(node, chromium):
    ctl(node.server, "calls_off")
    with opened(chromium, node.api.port) as page:
        page.log_in()
        page.ready("")
        page.menu("Calls")
        page.tab.get_by_role("button", name="Switch on").click()
        expect(page.tab.get_by_role("img", name="Call rates")).to_be_visible()
        channel = plain_channel(node.server)
        channel.publish("", "nowhere", envelope(method="<b>bold</b>", _msg_id="wanted", _reply_q="r"))
        page.tab.get_by_label("Message id").fill("wanted")
        expect(page.tab.get_by_role("table", name="Calls with this id")).to_contain_text("<b>bold</b>Not routed")
        assert page.problems == []


def test_switch_belongs_to_one_vhost_and_survives_a_restart(node):
    api, path = node.api, "/calls/other"
    assert api.get(path).status == api.put(path).status == 404
    api.put("/vhosts/other")
    channel = connect(node.server, vhost="other")

    def counts_after_a_call():
        channel.publish("", "nowhere", reply_to="r", correlation_id="1")
        channel.expect("basic.ack")
        return counts({"rows": api.get(path).json})

    for verb in ("calls_off", "calls_on") * 2:
        ctl(node.server, verb, "-p", "other")
        assert counts_after_a_call() == ({"nowhere": [1, 0, 0, 1]} if verb == "calls_on" else {})
    assert api.get(CALLS).json["rows"] == []
    node.server.restart()
    api.eventually(f"{path}/summary", lambda view: view["enabled"] and view["incomplete"])
    channel = connect(node.server, vhost="other")
    counts_after_a_call()
    assert [row["incomplete"] for row in api.get(path).json] == [True]
    api.delete("/vhosts/other")
    api.put("/vhosts/other")
    assert "is off" in ctl(node.server, "calls", "-p", "other")


CELERY = """
import os, sys
from celery import Celery
from celery.contrib.testing.worker import start_worker

app = Celery(broker=sys.argv[1], backend="rpc://", task_track_started=True)

@app.task(name="invert", bind=True)
def invert(self, number):
    self.update_state(state="UPLOADING", meta={"file": "f" * 1000})
    if not self.request.retries and not self.request.ignore_result:
        raise self.retry(countdown=0)
    return 1 / number

with start_worker(app, perform_ping_check=False):
    invert.apply_async([1], ignore_result=True)
    for number in (0, 1, 2):
        invert.delay(number).get(propagate=False, disable_sync_subtasks=False)
    os._exit(0)
"""


def test_celery_tasks_are_calls(node):
    application_runs.install()
    command = [application_runs.ENVIRONMENT / "bin/python", "-c", CELERY, f"amqp://127.0.0.1:{node.server.port}//"]
    subprocess.run(command, check=True, timeout=DEADLINE_S)
    view = node.api.eventually(CALLS, lambda view: counts(view) == {"celery invert": [3, 3, 1, 0]})
    assert (view["rows"][0]["casts"], view["rows"][0]["last_problem"]["error"]) == (1, "ZeroDivisionError")
