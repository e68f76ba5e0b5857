"""The message keys of a queue in the API, the CLI, `doctor`, the metrics and the page."""

import json
import time

import jsonschema_rs
import pytest
from harness.cluster import balance_leaders, ctl, name_of
from harness.doctor import connect, find
from harness.management import start
from harness.page import opened
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only

ORDERED = {"x-message-key": "correlation-id", "x-key-concurrency": 1}
RETRY = {"x-delayed-retry-type": "all", "x-delayed-retry-min": 3_600_000}
MARKUP = "<img src=x onerror=\"window.harm='yes'\">"


def fill(node, vhost, counts, queue="q", arguments=ORDERED):
    channel = connect(node, vhost=vhost)
    channel.declare(queue, durable=True, arguments=arguments)
    for key, count in counts.items():
        channel.put(queue, *[b"x"] * count, correlation_id=key)
    return channel


def hold(node, vhost, tag):
    """A consumer that takes the next message and keeps it."""
    channel = connect(node, vhost=vhost)
    channel.qos(1)
    channel.consume("q", tag)
    channel.deliveries(1)
    return channel


def holders(listing, *fields):
    return {key["key"]: [it.get(field) for it in key["holders"] for field in fields] for key in listing["blocked"]}


def gauges(metrics, vhost):
    lines = [it.partition(f'{{vhost="{vhost}",queue="q"}} ') for it in metrics.send("GET", "/metrics").body.decode().splitlines()]
    return {name.removeprefix("leveret_queue_"): int(value) for name, _, value in lines if value and ("_key" in name or "unindexed" in name)}


def user(api, vhost, read):
    assert api.put(f"/users/{vhost}", {"password": "secret", "tags": "monitoring"}).status in (201, 204)
    assert api.put(f"/permissions/{vhost}/{vhost}", {"configure": "", "write": "", "read": read}).status in (201, 204)
    return api.user(vhost)


def test_largest_and_blocked_keys_with_their_holders(managed, api, vhost):
    node, path, began = managed.server, f"/queues/{vhost}/q/keys", time.time()
    getter = fill(node, vhost, {"a": 2, "b": 4, "c": 3, "d": 6, "": 5})
    worker, cancelled = hold(node, vhost, "worker"), hold(node, vhost, "gone")
    cancelled.call("basic.cancel", consumer_tag="gone")
    getter.get("q", no_ack=False)
    listing = api.get(path).json
    assert [(it["key"], it["messages_ready"]) for it in listing["largest"]] == [("d", 6), (None, 5), ("b", 3), ("c", 2), ("a", 1)]
    assert holders(listing, "consumer_tag") == {"a": ["worker"], "b": [None], "c": [None]}
    for key, channel in {"a": worker, "b": cancelled, "c": getter}.items():
        assert f":{channel.wire.sock.getsockname()[1]} ->" in holders(listing, "connection")[key][0]
    assert all(began - 1 <= it["held_since"] / 1000 <= time.time() + 1 for it in listing["blocked"])
    components = api.get("/openapi.json").json["components"]
    jsonschema_rs.validate({"$ref": "#/components/schemas/MessageKeys", "components": components}, listing)
    assert gauges(managed.metrics, vhost) == {"keys": listing["keys"], "keys_blocked": 3, "messages_unindexed": 0, "key_index_full": 0}

    text = ctl(node, "list_keys", "-p", vhost, "q")
    assert "of which 3 blocked" in text and "\na\tblocked\t1\t1\t0\t" in text and "[worker on 127.0.0.1:" in text
    assert text.count("\na\t") == 1
    for short in (api.get(f"{path}?limit=1").json, json.loads(ctl(node, "list_keys", "-p", vhost, "q", "--limit", "1", "--formatter", "json"))):
        assert (len(short["largest"]), len(short["blocked"]), short["blocked_keys"]) == (1, 1, 3)
    worker.ack(1)
    api.eventually(path, lambda it: set(holders(it)) == {"b", "c"})


def test_any_bytes_are_shown_as_distinct_text(managed, api, vhost):
    shown = {b"\xff": r"\xff", rb"\xff": r"\\xff", b"a\n\t\x1b[2J": r"a\n\t\x1b[2J", "é\u202e".encode(): r"é\xe2\x80\xae"}
    fill(managed.server, vhost, dict.fromkeys(shown, 1))
    assert {it["key"] for it in api.get(f"/queues/{vhost}/q/keys").json["largest"]} == set(shown.values())
    assert {it.split("\t")[0] for it in ctl(managed.server, "list_keys", "-p", vhost, "q").splitlines()[-4:]} == set(shown.values())


def test_keys_need_the_read_permission_and_valid_input(managed, api, vhost):
    node, path = managed.server, f"/queues/{vhost}/q/keys"
    channel = fill(node, vhost, {"a": 1})
    channel.declare("own", exclusive=True, arguments=ORDERED)
    assert user(api, vhost, "").get(path).status == 401
    assert b"largest" not in api.user(vhost).post("/ctl", {"v": 1, "verb": "list_keys", "args": ["q"], "options": {"vhost": vhost}}).body
    assert b"largest" in api.post("/ctl", {"v": 1, "verb": "list_keys", "args": ["q"], "options": {"vhost": vhost}}).body
    assert user(api, vhost, ".*").get(path).status == 200
    assert b"exclusive" in api.user(vhost).get(f"/queues/{vhost}/own/keys").body
    api.delete(f"/users/{vhost}")
    assert [api.get(it).status for it in (f"{path}?limit=0", f"{path}?limit=x", f"/queues/{vhost}/none/keys")] == [400, 400, 404]
    ctl(node, "list_keys", "-p", vhost, "q", "--limit", "0", code=65)
    ctl(node, "list_keys", "-p", vhost, "none", code=65)
    channel.declare("plain")
    assert "has no message-key" in ctl(node, "list_keys", "-p", vhost, "plain")


def test_every_node_names_the_holders_on_all_nodes(three, name):
    balance_leaders(three.nodes)
    three.apis[0].put(f"/vhosts/{name}")
    fill(three.nodes[0], name, dict.fromkeys("abc", 2))
    workers = [hold(node, name, f"worker-{key}") for key, node in zip("abc", three.nodes, strict=True)]
    expected = {key: [f"worker-{key}", name_of(node)] for key, node in zip("abc", three.nodes, strict=True)}
    for api in three.apis:
        api.eventually(f"/queues/{name}/q/keys", lambda it: holders(it, "consumer_tag", "node") == expected)
    assert [it["keys_blocked"] for metrics in three.metrics if (it := gauges(metrics, name))] == [3]
    for worker in workers:
        worker.wire.close()


def test_new_leader_names_the_remaining_holder(three, name):
    balance_leaders(three.nodes)
    three.apis[0].put(f"/vhosts/{name}")
    fill(three.nodes[0], name, {"a": 2})
    at = [name_of(it) for it in three.nodes].index(three.apis[0].get(f"/queues/{name}/q").json["leader"])
    worker = hold(three.nodes[at - 1], name, "worker")
    three.nodes[at].kill()
    three.apis[at - 2].eventually(f"/queues/{name}/q/keys", lambda it: holders(it, "consumer_tag") == {"a": ["worker"]})
    worker.wire.close()
    three.nodes[at].start()
    three.whole()


def test_doctor_names_a_failing_key_only_to_administrators_and_sees_no_stall(three, name):
    three.apis[0].put(f"/vhosts/{name}")
    slow = fill(three.nodes[0], name, {"": 3}, "slow", {"x-delivery-rate": "0.001"})
    slow.consume("slow", no_ack=True)
    fill(three.nodes[0], name, {"customer-7": 3}, arguments=ORDERED | RETRY)
    worker = hold(three.nodes[1], name, "worker")
    worker.reject(1)
    for node in three.nodes:
        assert "1 requeue and 2 messages waiting" in find(node, "key_blocked", "'customer-7'")["evidence"][0]
    # The history must cover a window that begins after the last delivery.
    three.apis[0].eventually(f"/queues/{name}/q/keys", lambda it: it["blocked"][0]["held_ms"] > 21_000)
    answer = user(three.apis[0], name, "").get(f"/doctor/{name}?window=10")
    assert [it["kind"] for it in answer.json["findings"] if "queue" in it] == ["key_blocked"]
    assert b"customer-7" not in answer.body
    assert b"customer-7" in three.apis[0].get(f"/doctor/{name}?window=10").body


def test_page_shows_keys_and_offers_their_settings(chromium, launch):
    node, api, _ = start(launch, "keys")
    with node, opened(chromium, api.port) as page:
        page.log_in()
        page.ready("")
        page.open("policies")
        expect(page.unfold("Add a policy").get_by_role("button", name="key-delivery-rate")).to_be_visible()
        page.open("queues")
        form = page.unfold("Add a queue")
        form.get_by_label("Name").fill("made")
        for key in ("x-message-key", "x-key-order"):
            form.get_by_role("button", name=key).click()
        form.get_by_role("button", name="Add queue").click()
        expect(page.row("made").get_by_text("keys")).to_have_attribute("title", 'x-key-order: "fair", x-message-key: "routing-key"')

        getter = fill(node, "/", {MARKUP: 3, "failing": 2, "k" * 255: 4, "": 1}, arguments=ORDERED | RETRY)
        worker = hold(node, "/", "<b>worker</b>")
        getter.reject(getter.get("q", no_ack=False).delivery_tag)
        page.open("queues/%2F/q")
        page.choose("Keys")
        blocked = page.tab.get_by_role("table", name="Longest blocked keys").get_by_role("row")
        expect(blocked.filter(has_text=MARKUP)).to_contain_text("<b>worker</b> on 127.0.0.1:")
        expect(blocked.filter(has_text="failing")).to_contain_text("retrying")
        expect(page.row("without a key")).to_be_visible()
        indexing = api.get("/queues/%2F/q/keys").json | {"messages_unindexed": 7}
        page.tab.route("**/q/keys", lambda route: route.fulfill(json=indexing))
        page.choose("Keys")
        expect(page.tab.get_by_text("The queue is indexing. Messages not indexed yet: 7.")).to_be_visible()
        assert (page.problems, page.tab.evaluate("window.harm")) == ([], None)
        worker.wire.close()
