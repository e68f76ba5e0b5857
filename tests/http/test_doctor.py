"""`doctor` on real brokers: the gathering of facts, the exit code, access, and that its commands work.

The rules themselves have unit tests in broker/operate/doctor.
"""

import json
import re
import subprocess
import time

import pika
import pytest
from harness.authority import Authority
from harness.cluster import ctl, name_of
from harness.doctor import flattened
from harness.management import DEADLINE_S, q, start
from harness.page import opened
from harness.servers import free_port
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only

AWKWARD = ("it's $(touch harm) `touch harm`; \"a.b\"", "--help", "tab\tand \x1b[2J")


def diagnosis(node, *words):
    """The JSON on standard output. The exit code must agree with it."""
    command = [node.binary, "ctl", "--data-dir", str(node.data_dir), "doctor", "--formatter", "json", *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    found = json.loads(done.stdout)
    assert done.returncode == (69 if found["result"] == "serious" else 0), done
    return found


def by_kind(found):
    return {finding["kind"]: finding for finding in reversed(found["findings"])}


def wait_for(node, kinds, *words, meanwhile=lambda: None):
    deadline = time.monotonic() + DEADLINE_S
    while not kinds <= (found := by_kind(diagnosis(node, *words))).keys():
        assert time.monotonic() < deadline, found
        meanwhile()
        time.sleep(0.5)
    return found


def paste(node, finding, folder):
    """Runs a finding's last command in a shell."""
    script = 'leveret() { "$BINARY" "$@"; }\n' + finding.get("last_resort", finding)["command"]
    environment = {"BINARY": str(node.binary), "PATH": "/usr/bin:/bin"}
    done = subprocess.run(["bash", "-c", script], cwd=folder, env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, (finding["command"], done.stderr)


def connect(node, client_name, vhost="%2F"):
    parameters = pika.URLParameters(node.url(vhost) + "?heartbeat=0")
    parameters.client_properties = {"connection_name": client_name}
    return pika.BlockingConnection(parameters)


def fill(node, vhost, *queues):
    with connect(node, "filler", vhost) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for queue in queues:
            channel.queue_declare(queue, durable=True, arguments={"x-queue-type": "quorum"})
            channel.basic_publish("", queue, b"x")


def test_command_and_api_give_the_same_finding(launch):
    managed = start(launch, "both")
    with managed.server as node:
        fill(node, "%2F", "unread")
        finding = wait_for(node, {"no_consumer"})["no_consumer"]
        # These fields change once the queue has been unread for a whole window.
        timed = {"evidence": None, "severity": None}
        assert by_kind(managed.api.get("/doctor").json)["no_consumer"] | timed == finding | timed


def test_a_node_without_http_is_healthy_until_an_alarm_blocks_publishers(node):
    # The disk of a loaded machine may really be slow.
    assert by_kind(diagnosis(node)).keys() <= {"slow_disk"}
    assert "from 10 to 600" in ctl(node, "doctor", "--window", "5", code=65)
    assert "does not exist" in ctl(node, "doctor", "--vhost", "none", code=65)
    with connect(node, "eager publisher") as connection:
        channel = connection.channel()
        ctl(node, "set_vm_memory_high_watermark", "0")
        wait_for(node, {"publishers_blocked"})
        deadline = time.monotonic() + DEADLINE_S
        while "'eager publisher'" not in (text := ctl(node, "doctor", code=69)):
            assert time.monotonic() < deadline, text
            channel.basic_publish("", "nowhere", b"x")
        assert "is low on memory and blocks all publishers" in text
        ctl(node, "set_vm_memory_high_watermark", "0.9")


def test_commands_work_in_a_shell_whatever_the_names(managed, api, vhost, name, tmp_path):
    fill(managed.server, vhost, *AWKWARD)
    findings = [f for f in diagnosis(managed.server, "--vhost", name)["findings"] if f["kind"] == "no_consumer"]
    assert sorted(finding["queue"] for finding in findings) == sorted(AWKWARD)
    assert "\x1b" not in ctl(managed.server, "doctor", "--vhost", name, code=None)
    for finding in findings:
        paste(managed.server, finding, tmp_path)
    api.eventually(f"/queues/{vhost}", lambda queues: [queue["messages"] for queue in queues] == [0] * len(AWKWARD))
    assert list(tmp_path.iterdir()) == []


def test_a_tenant_sees_only_its_own_virtual_hosts(managed, api, vhost, name):
    other = f"other-{name[-8:]}"
    assert api.put(f"/vhosts/{other}").status == 201
    assert api.put(f"/users/{name}", {"password": "secret", "tags": "management"}).status == 201
    assert api.put(f"/permissions/{vhost}/{name}", {"configure": ".*", "write": ".*", "read": ".*"}).status == 201
    fill(managed.server, vhost, "own")
    fill(managed.server, other, "foreign")
    tenant = api.user(name)
    assert by_kind(api.get(f"/doctor/{other}").json)["no_consumer"]["queue"] == "foreign"
    assert [finding["queue"] for finding in tenant.get("/doctor").json["findings"]] == ["own"]
    assert tenant.get(f"/doctor/{other}").status == 401
    assert tenant.get("/doctor?window=1").status == 400
    assert api.get("/doctor/none").status == 404
    # The CLI over HTTP needs the tag monitoring, and a client cannot choose its own scope.
    request = {"v": 1, "verb": "doctor", "options": {"scope": json.dumps({"vhosts": None, "nodes": True})}}
    assert tenant.post("/ctl", request).status == 401
    assert api.put(f"/users/{name}", {"password": "secret", "tags": "monitoring"}).status == 204
    text = tenant.post("/ctl", request).json["ok"]["report"]["text"]
    assert "'own'" in text and "foreign" not in text
    assert "error" in tenant.post("/ctl", {**request, "options": {"vhost": other}}).json
    api.delete(f"/vhosts/{other}")
    api.delete(f"/users/{name}")


def test_a_certificate_that_expires_within_30_days_is_reported(launch, tmp_path):
    certificate, key = Authority(tmp_path, "doctor").server()
    tls = {"listeners.ssl.default": f"127.0.0.1:{free_port()}", "ssl_options.certfile": certificate, "ssl_options.keyfile": key}
    with launch("certified", **tls).start() as node:
        finding = by_kind(diagnosis(node))["certificate"]
        assert "expires in 29 days" in finding["summary"] and str(certificate) in finding["evidence"][0]


def test_one_node_finds_the_trouble_of_clients_on_the_others(three, name, tmp_path):
    asked, second, third = three.nodes
    growing = AWKWARD[0]
    fill(second, "%2F", growing, "held", "poison")
    sleeper, worker = connect(second, "sleeper"), connect(third, "worker")
    sleeper.channel().basic_consume("held", lambda *_: None)
    channel = worker.channel()

    def misbehave():
        for _ in range(5):
            channel.basic_publish("", growing, b"x" * 1000)
            channel.basic_publish("amq.direct", name, b"lost")
            if method := channel.basic_get("poison")[0]:
                channel.basic_nack(method.delivery_tag)

    kinds = {"queue_growing", "consumer_stuck", "redelivery_loop", "unroutable"}
    found = wait_for(asked, kinds, "--window", "10", meanwhile=misbehave)
    assert found["queue_growing"]["queue"] == growing
    assert "0 consumers" in found["queue_growing"]["evidence"][0]
    assert found["consumer_stuck"]["summary"].startswith("Client 'sleeper' ")
    assert found["redelivery_loop"]["queue"] == "poison"
    assert "from 'worker' to exchange 'amq.direct'" in found["unroutable"]["evidence"][1]
    assert f"at exchange 'amq.direct': '{name}'." in found["unroutable"]["evidence"][-1]
    for kind in kinds:
        paste(asked, found[kind], tmp_path)
    api = three.apis[0]
    assert api.get("/operator-policies").json == [], "neither queue has a dead-letter exchange, so a limit would drop messages"
    api.eventually("/queues/%2F/held", lambda queue: queue.get("messages_ready") == 1)
    worker.close()
    for queue in (growing, "held", "poison"):
        assert api.delete(f"/queues/%2F/{q(queue)}").status == 204


def test_forecast_counts_the_messages_of_a_fanout_once(launch):
    managed = start(launch, "fanout")
    with managed.server as node, connect(node, "publisher") as connection:
        # At most 100 GB are left, so that the forecast is within its 30 days.
        ctl(node, "set_disk_free_limit", str(max(managed.api.get("/nodes").json[0]["disk_free"] - 10**11, 10**8)))
        channel = connection.channel()
        for number in range(100):
            channel.queue_declare(f"copy{number}", durable=True)
            channel.queue_bind(f"copy{number}", "amq.fanout")

        def publish():
            channel.basic_publish("amq.fanout", "", bytes(10_000), pika.BasicProperties(delivery_mode=2))

        found = wait_for(node, {"queue_growing"}, "--window", "10", meanwhile=lambda: [publish() for _ in range(5)])
        # At most 100 kB/s are published, and four queue groups store them. The sum over the queues is 10 MB/s.
        assert re.match(r"At \S+ KiB/s .* is full in ", found["queue_growing"]["evidence"][1])


def test_nothing_claims_zero_messages_or_a_lag_that_is_unknown(three, chromium):
    own, second, third = three.nodes
    api = three.apis[0]
    fill(own, "%2F", "kept")
    sampled = "/overview?lengths_age=5&lengths_incr=5"
    api.eventually(sampled, lambda overview: overview["queue_totals"]["messages_details"]["samples"][0]["sample"] == 1)

    three.whole()
    third.kill()
    found = wait_for(own, {"node_down"})
    assert found["node_down"]["node"] == name_of(third) and "no_majority" not in found
    # The groups that it led have new leaders, which have never heard from it.
    nodes = api.eventually("/nodes", lambda nodes: sum(g["leads"] for n in nodes for g in n.get("raft_groups", [])) == 17)
    assert nodes[2]["entries_behind"] is None
    assert all(lag < g["last_log_index"] for n in nodes[:2] for g in n["raft_groups"] for lag in g["lags"].values())

    second.kill()
    found = wait_for(own, {"no_majority", "node_down", "queues_unavailable"})
    assert "'kept'" in found["queues_unavailable"]["evidence"][0]
    overview = api.eventually("/overview", lambda overview: overview["queue_totals"].get("queues_unavailable") == 1)
    for totals in (overview["queue_totals"], api.get("/vhosts/%2F").json):
        assert totals["messages"] == 1 and totals["messages_age_ms"] > 0
    assert "messages" not in api.get("/queues/%2F/kept").json
    assert ctl(own, "--silent", "list_queues", "name", "messages") == "kept\t\n"
    metrics = three.metrics[0].send("GET", "/metrics").body.decode()
    assert "\nleveret_queues_without_leader 1\n" in metrics and "\nrabbitmq_queue_messages " not in metrics
    with opened(chromium, api.port) as page:
        page.log_in()
        expect(page.tab.get_by_role("region", name="What is wrong right now?")).to_contain_text("cannot reach a majority")
        expect(page.tab.get_by_text("1 queue has no leader that answers; those messages are counted as they were")).to_be_visible()
        expect(page.tab.get_by_role("row").filter(has_text=name_of(third))).to_contain_text("unknown")
        page.open("queues")
        expect(page.row("kept").get_by_role("cell", name="unknown")).to_have_count(3)
        assert page.problems == []

    # After a restart the node cannot finish starting, and says so.
    own.kill()
    own.start(wait=False)
    deadline = time.monotonic() + DEADLINE_S
    while "serves no clients yet" not in (text := ctl(own, "doctor", code=69)):
        assert time.monotonic() < deadline, text
        time.sleep(0.2)
    three.start()
    three.whole()
    api.eventually("/overview", lambda overview: "queues_unavailable" not in overview["queue_totals"])
    assert api.delete("/queues/%2F/kept").status == 204


def test_one_queue_names_its_clients_only_on_request(launch):
    managed = start(launch, "paged")
    with managed.server as node, connect(node, "worker") as client:
        channel = client.channel()
        channel.queue_declare("tasks")
        channel.basic_consume("tasks", lambda *_: None)
        for query, expected in (("", None), ("?client_names=true", "worker")):
            (consumer,) = managed.api.get(f"/queues/%2F/tasks{query}").json["consumer_details"]
            assert consumer["channel_details"].get("user_provided_name") == expected


def test_the_page_names_clients_and_features_and_keeps_its_order(chromium, launch):
    managed = start(launch, "paged")
    with managed.server as node, connect(node, "nova-compute:4711") as client, opened(chromium, managed.api.port) as page:
        fill(node, "%2F", "<b>abandoned</b>")
        channel = client.channel()
        channel.queue_declare("tasks", arguments={"x-message-ttl": 1000, "x-dead-letter-exchange": "amq.fanout"})
        channel.basic_consume("tasks", lambda *_: None)
        tab, overview = page.tab, managed.api.get("/overview").json
        page.log_in()
        expect(tab.locator("#version")).to_have_text(overview["product_version"])
        panel = tab.get_by_role("region", name="What is wrong right now?")
        panel.get_by_text("Queue '<b>abandoned</b>' in vhost '/' has messages and no consumer").click()
        expect(panel.locator("pre").last).to_have_text(f"leveret ctl purge_queue --data-dir={node.data_dir} --vhost=/ '<b>abandoned</b>'")
        with tab.expect_response(lambda answer: "overview?lengths_age=86400&lengths_incr=600" in answer.url) as day:
            tab.get_by_label("Charts show the").select_option(label="last day")
        details = day.value.json()["queue_totals"]["messages_details"]
        assert len(details["samples"]) == 145 and details["known_since"] > details["samples"][-1]["timestamp"]

        page.open("queues")
        expect(page.row("tasks").locator(".badge")).to_have_text(["DLX", "TTL"])
        consumers = tab.get_by_role("columnheader", name="Consumers")
        consumers.get_by_role("button").click()
        consumers.get_by_role("button").click()
        page.row("tasks").get_by_role("link").click()
        page.choose("Consumers")
        expect(tab.get_by_role("table", name="Consumers")).to_contain_text("nova-compute:4711")
        for come_back in (tab.go_back, tab.reload):
            come_back()
            expect(consumers).to_have_attribute("aria-sort", "descending")
            expect(tab.get_by_role("row").nth(1)).to_contain_text("tasks")

        with connect(node, "cinder") as other:
            other.channel()
            for kind in ("Connections", "Channels"):
                page.menu(kind)
                tab.get_by_label("Filter by name").fill("NOVA")
                expect(tab.get_by_text(f"{kind} – 1 of 2")).to_be_visible()
                expect(page.row("nova-compute:4711")).to_be_visible()

        page.open(f"cluster/{q(overview['node'])}")
        expect(page.row("AMQP")).to_contain_text(f"127.0.0.1:{node.port}")
        expect(tab.get_by_role("table", name="Memory")).to_contain_text("Message bodies")
        page.open("users")
        tops = page.unfold("Add a user").locator("input").evaluate_all("all => all.map((e) => e.getBoundingClientRect().top)")
        assert len(tops) == 3 and len(set(tops)) == 1
        assert page.problems == []


@pytest.mark.alone
@pytest.mark.parametrize("where", ["managed", "three"])
def test_ten_thousand_queues_give_a_short_report(where, request, name):
    """Prints the time of the whole command, which `-s` shows."""
    broker = request.getfixturevalue(where)
    node, api = (broker.nodes[1], broker.apis[1]) if where == "three" else (broker.server, broker.api)
    queues = [{"name": f"service_fanout_{number:05}", "durable": False, "arguments": {}} for number in range(10_000)]
    bindings = [{"source": "amq.fanout", "destination": queue["name"], "destination_type": "queue", "routing_key": ""} for queue in queues]
    assert api.put(f"/vhosts/{q(name)}").status == 201
    assert api.post(f"/definitions/{q(name)}", {"queues": queues, "bindings": bindings}).status in (201, 204)
    message = {"routing_key": "", "properties": {}, "payload": "x", "payload_encoding": "string"}
    assert api.post(f"/exchanges/{q(name)}/amq.fanout/publish", message).json == {"routed": True}
    took, deadline = [], time.monotonic() + DEADLINE_S
    while len(took) < 5:
        before = time.monotonic()
        assert before < deadline
        found = diagnosis(node, "--window", "10")
        stale = [finding for finding in flattened(found["findings"]) if finding["kind"] == "stale_queue"]
        # The measurement includes reading the history.
        if sum(finding["count"] for finding in stale) == len(queues) and not any("history" in note for note in found["notes"]):
            took.append(round(time.monotonic() - before, 3))
        else:
            time.sleep(1)
    assert len(stale) == 7
    print(f"doctor with 10,000 stale queues, {where}: {sorted(took)} s")
    assert api.delete(f"/vhosts/{q(name)}").status == 204
