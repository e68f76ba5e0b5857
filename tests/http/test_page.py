"""The web page, in Chromium, by clicks: what people see and do, with queue names that would like to be scripts."""

import json
import re
import socket
import time

import pika
import pytest
from harness.cluster import ctl, name_of
from harness.management import GROUPS, Api, q
from harness.page import DEADLINE_MS, opened
from harness.servers import free_port
from playwright.sync_api import expect

HOSTILE = "<img src=x onerror=\"window.harm='yes'\"> & 'quoted' / ../%2F"


def reaches(port):
    with socket.socket() as sock:
        return sock.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture
def page(chromium, managed, launch, pytestconfig):
    if pytestconfig.getoption("--server") != "leveret":
        pytest.skip("the page is Leveret's")
    with opened(chromium, managed.api.port) as page:
        page.log_in()
        page.ready("")
        yield page
        assert page.problems == []
        assert page.tab.evaluate("window.harm") is None


@pytest.fixture
def host(api, name):
    """A virtual host of the test's own, by its name."""
    assert api.put(f"/vhosts/{q(name)}").status == 201
    yield name
    api.delete(f"/vhosts/{q(name)}")


def test_whoever_has_no_password_stays_outside(chromium, managed, pytestconfig):
    if pytestconfig.getoption("--server") != "leveret":
        pytest.skip("the page is Leveret's")
    with opened(chromium, managed.api.port) as page:
        page.log_in("guest", "wrong")
        expect(page.tab.get_by_role("alert").filter(has_text="401")).to_be_visible()
        expect(page.tab.get_by_role("navigation", name="Pages")).to_be_hidden()
        page.log_in()
        page.ready("")
        # A password lives as long as the tab.
        page.tab.reload()
        page.ready("")
        page.tab.get_by_role("button", name="Log out").click()
        expect(page.tab.get_by_role("button", name="Log in")).to_be_visible()
        assert page.tab.evaluate("sessionStorage.length") == 0


def test_every_page_opens(page):
    for name in (
        *("Connections", "Channels", "Exchanges", "Queues", "Calls", "Cluster", "Policies", "Shovels", "Federation", "Tracing"),
        *("Users", "Virtual hosts", "Limits", "Definitions", "Overview"),
    ):
        page.menu(name)
    page.ready("")
    for tile in ("ready", "published", "connections"):
        expect(page.tab.locator(".tile", has_text=tile).first).to_be_visible()
    # Charts are read aloud, too.
    chart = page.tab.get_by_role("img", name=re.compile("Message rates: publish"))
    expect(chart).to_be_visible()
    page.open("exchanges/%2F/amq.fanout")
    expect(page.tab.get_by_role("img", name=re.compile("Rates: published in"))).to_be_visible()


def test_a_node_that_a_group_needs_is_not_called_safe_to_stop(page):
    """All three run, but one group has only two of them until the third has its log again: the page believes the nodes, and does not count."""
    reason = "without this node there would be no majority of the cluster's 3 nodes: wait until c has caught up"
    groups = [{"group": 512, "leader": "a", "leads": True, "term": 1, "commit_index": 1, "lags": {}}]
    node = {"running": True, "uptime": 1000, "being_drained": False, "raft_groups": groups}
    needed = {"safe_to_stop": False, "unsafe_because": reason}
    nodes = [
        {**node, "name": "a", **needed},
        {**node, "name": "b", **needed},
        {**node, "name": "c", "safe_to_stop": True, "unsafe_because": None},
    ]
    page.tab.route("**/api/nodes", lambda route: route.fulfill(json=nodes))
    page.open("cluster")
    expect(page.tab.get_by_text("Safe to stop, one at a time: c.")).to_be_visible()
    expect(page.tab.get_by_text(f"Not safe to stop a, b: {reason}.")).to_be_visible()


def test_cluster_page_shows_placed_groups_and_the_queues_that_wait(page):
    group = {"replicas_asked": 3, "voters": ["a", "b", "c"], "adding": [], "removing": [], "publishers_blocked": False}
    groups = [
        {**group, "group": 288, "queues": 7, "has_majority": False, "unreachable": ["b", "c"]},
        {**group, "group": 289, "queues": 2, "has_majority": True, "unreachable": [], "adding": ["d"]},
    ]
    page.tab.route("**/api/groups", lambda route: route.fulfill(json=groups))
    page.open("cluster")
    expect(page.tab.get_by_text("Group 288 has no majority without b, c. Queues that wait: 7.")).to_be_visible()
    table = page.tab.get_by_role("table", name=re.compile("ask for a number of replicas"))
    expect(table.get_by_role("row").nth(2)).to_contain_text("d (catching up)")


def test_the_overview_shows_how_each_node_was(page):
    """Bands that are thinner the less of a node there is, and lines of how far each is behind; both are told in words, too."""
    now = int(time.time()) // 5 * 5000

    def details(*samples):
        return {"rate": 0, "samples": [{"sample": s, "timestamp": now - 5000 * back} for back, s in enumerate(reversed(samples))]}

    def node(name, absence, behind):
        last = {"running": absence[-1] == 0, "silent": absence[-1] == 1}
        return {"name": name, **last, "absence_details": details(*absence), "entries_behind_details": details(*behind)}

    nodes = [node("a", [0, 0, 0, 0], [0, 0, 0, 0]), node("b", [0, 1, 2, 2], [0, 900, 1800, 2500]), node("c", [2, 2, 0, 1], [5, 5, 0, 7])]
    page.tab.route(re.compile(r"/api/nodes"), lambda route: route.fulfill(json=nodes))
    page.open("cluster")
    page.open("")
    clock = r"\d+:\d+:\d+"
    states = page.tab.get_by_role("img", name=re.compile(f"Node availability: a up, b down since {clock}, c unreachable since {clock}"))
    expect(states).to_be_visible()
    bands = states.locator("rect").evaluate_all("all => all.map((r) => [r.style.fill, Number(r.getAttribute('height'))])")
    up, silent, down = ["var(--good)", 12], ["var(--warn)", 7], ["var(--bad)", 2]
    assert bands == [up, up, silent, down, down, up, silent]
    expect(page.tab.get_by_role("img", name="Replication lag, in entries: a 0, b 2,500, c 7")).to_be_visible()


def test_a_chart_has_room_for_any_line(page):
    """A rate between 0.6 and 1 a second had no scale. The top of one is at most four times the highest value, and the line lies below it."""
    draw = """async (value) => {
        const drawn = (await import("./chart.js")).chart("any", String);
        drawn.update([{ name: "line", points: [[0, 0], [5000, value]] }]);
        const scale = [...drawn.element.querySelectorAll("text[text-anchor=end]")].slice(0, 3).map((text) => Number(text.textContent));
        return { scale, line: drawn.element.querySelector("path").getAttribute("d") };
    }"""
    for value in (digit * 10**power for digit in (1, 2, 3, 5, 6, 7, 9.9) for power in range(-3, 10)):
        drawn = page.tab.evaluate(draw, value)
        assert value <= drawn["scale"][2] <= 4 * value, (value, drawn)
        assert "NaN" not in drawn["line"], (value, drawn)


def test_it_fits_wide_and_narrow_screens(page):
    """The tiles fill their rows, and nothing but tables is wider than the screen."""
    rows = """() => { const tops = {}; for (const tile of document.querySelector(".tiles").children) {
        const top = Math.round(tile.getBoundingClientRect().top); tops[top] = (tops[top] || 0) + 1; } return Object.values(tops); }"""
    for width, filled in ((1920, [8]), (1280, [8]), (1024, [4, 4]), (400, [2, 2, 2, 2])):
        page.tab.set_viewport_size({"width": width, "height": 900})
        page.open("")
        assert page.tab.evaluate(rows) == filled, width
        for where in ("", "queues", "cluster", "users", "policies", "definitions", "shovels", "tracing", "limits"):
            page.open(where)
            assert page.tab.evaluate("document.documentElement.scrollWidth") <= width, (where, width)


def test_a_cluster_of_which_a_node_goes_and_comes_back(chromium, three, name):
    """Groups, leaders, how far each node is, what can be stopped, and what each mirror of a queue has on its disk."""
    api = three.apis[0]
    one, two, lost = (name_of(node) for node in three.nodes)
    assert api.put(f"/queues/%2F/{q(name)}", {"durable": True}).status == 201
    # By themselves leaders are spread, too, but not at once.
    ctl(three.nodes[2], "drain")
    ctl(three.nodes[2], "revive")
    with opened(chromium, api.port) as page:
        page.log_in()
        page.ready("")
        page.open("cluster")
        page.tab.get_by_role("button", name="Rebalance leaders").click()
        page.says("Queue groups led by each node: ")
        led = re.findall(r" (\d+)[,.]", page.tab.get_by_role("status").text_content())
        assert sum(map(int, led)) == GROUPS and set(led) <= {"5", "6"}, led
        expect(page.tab.get_by_text(f"Safe to stop, one at a time: {one}, {two}, {lost}.")).to_be_visible()
        groups = page.tab.get_by_role("table", name=re.compile("belongs to one Raft group"))
        expect(groups.get_by_role("row")).to_have_count(1 + 1 + GROUPS)
        expect(groups.get_by_role("cell", name="durable queues", exact=True)).to_have_count(GROUPS // 2)
        # The leader is on each line, and the two others with their lags.
        for node in (one, two, lost):
            expect(groups.get_by_role("row").filter(has_text=node)).to_have_count(1 + GROUPS)
        page.open(f"queues/%2F/{q(name)}")
        mirrors = page.tab.get_by_role("table", name="Replicas")
        expect(mirrors.get_by_role("cell", name="all messages", exact=True)).to_have_count(3)
        expect(mirrors.get_by_role("cell", name="leader", exact=True)).to_have_count(1)

        api.eventually("/nodes?node_stats_age=60&node_stats_incr=5", lambda nodes: sum(s["timestamp"] >= nodes[2]["mem_used_details"].get("known_since", 0) for s in nodes[2]["mem_used_details"]["samples"]) > 1)
        three.nodes[2].kill()
        expect(mirrors.get_by_role("row").filter(has_text=lost)).to_contain_text("down")
        expect(page.tab.locator("#alarms")).to_contain_text(f"{lost} is down")
        page.open("")
        expect(page.tab.get_by_role("img", name=re.compile(f"Memory: .*{lost} down")).locator("path[d*=M]")).to_have_count(3)
        page.open("cluster")
        expect(page.row(lost).first).to_contain_text("down")
        unsafe = page.tab.get_by_text(f"Not safe to stop {one}, {two}: ")
        expect(unsafe).to_contain_text(f"start {lost} first")
        expect(groups.get_by_role("cell", name="none", exact=True)).to_have_count(0)
        for row in groups.get_by_role("row").all()[1:]:
            assert row.get_by_role("cell").nth(2).text_content() in (one, two)

        three.nodes[2].start()
        expect(page.tab.get_by_text("Safe to stop, one at a time")).to_contain_text(lost)
        expect(page.tab.locator("#alarms")).to_be_empty()
        assert page.problems == []
    assert api.delete(f"/queues/%2F/{q(name)}").status == 204


def test_a_queue_from_its_making_to_its_end(host, page, api):
    page.open("queues")
    form = page.unfold("Add a queue")
    form.get_by_label("Virtual host").select_option(host)
    form.get_by_label("Name").fill(HOSTILE)
    form.get_by_label("Arguments").fill("x-max-length = 10")
    form.get_by_role("button", name="Add queue").click()
    page.says("was added")
    assert api.get(f"/queues/{q(host)}/{q(HOSTILE)}").json["arguments"] == {"x-max-length": 10}
    page.tab.get_by_label("vhost", exact=True).select_option(host)
    page.row(HOSTILE).get_by_role("link").click()
    expect(page.tab.get_by_role("heading", level=1)).to_have_text(f"Queue {HOSTILE}")

    page.choose("Bindings")
    form = page.unfold("Bind this queue to an exchange")
    form.get_by_label("Exchange").fill("amq.topic")
    form.get_by_label("Routing key").fill("a.#")
    form.get_by_role("button", name="Bind").click()
    page.says("Bound")
    expect(page.row("amq.topic").get_by_role("cell", name="a.#")).to_be_visible()

    page.choose("Publish and get")
    form = page.unfold("Publish a message")
    form.get_by_label("Payload").fill("<script>window.harm='yes'</script>")
    for _ in range(2):
        form.get_by_role("button", name="Publish").click()
        page.says("Published")
        page.tab.evaluate("document.getElementById('status').textContent = ''")
    form = page.unfold("Get messages")
    form.get_by_label("Mode").select_option("ack_requeue_false")
    form.get_by_role("button", name="Get messages").click()
    page.agree("Remove")
    expect(form.get_by_label("Payload")).to_have_text("<script>window.harm='yes'</script>")
    api.eventually(f"/queues/{q(host)}/{q(HOSTILE)}", lambda queue: queue.get("messages") == 1)

    page.tab.get_by_role("button", name="Purge queue").click()
    page.agree("Cancel")
    page.tab.get_by_role("button", name="Purge queue").click()
    page.agree("Purge it")
    page.says("Purged")
    api.eventually(f"/queues/{q(host)}/{q(HOSTILE)}", lambda queue: queue.get("messages") == 0)
    page.tab.get_by_role("button", name="Delete queue").click()
    page.agree("Delete it")
    expect(page.tab.get_by_role("heading", level=1)).to_have_text("Queues")
    assert api.get(f"/queues/{q(host)}/{q(HOSTILE)}").status == 404


def test_delayed_messages_and_retries_are_shown(host, page, api):
    page.open("exchanges")
    form = page.unfold("Add an exchange")
    form.get_by_label("Virtual host").select_option(host)
    form.get_by_label("Name").fill(HOSTILE)
    form.get_by_label("Type").select_option("x-delayed-message")
    form.get_by_label("Arguments").fill("x-delayed-type = fanout")
    form.get_by_role("button", name="Add exchange").click()
    page.says("was added")
    message = {"properties": {"headers": {"x-delay": 3_600_000}}, "routing_key": "work", "payload": "later", "payload_encoding": "string"}
    assert api.post(f"/exchanges/{q(host)}/{q(HOSTILE)}/publish", message).json == {"routed": True}
    page.open(f"exchanges/{q(host)}/{q(HOSTILE)}")
    page.tab.get_by_role("link", name=f"1 in amq.delayed.{HOSTILE}").click()
    expect(page.tab.get_by_role("heading", level=1)).to_have_text(f"Queue amq.delayed.{HOSTILE}")
    page.choose("Publish and get")
    form = page.unfold("Get messages")
    form.get_by_role("button", name="Get messages").click()
    expect(form.get_by_label("Payload")).to_have_text("later")
    expect(form.get_by_text("Due", exact=True)).to_be_visible()

    retry = {"x-delayed-retry-type": "all", "x-delayed-retry-min": 3_600_000}
    assert api.put(f"/queues/{q(host)}/work", {"durable": True, "arguments": retry}).status == 201
    assert api.post(f"/exchanges/{q(host)}/amq.default/publish", message).json == {"routed": True}
    assert api.post(f"/queues/{q(host)}/work/get", {"count": 1, "ackmode": "reject_requeue_true", "encoding": "auto"}).status == 200
    page.open(f"queues/{q(host)}/work")
    expect(page.tab.get_by_text("0 ready, 0 unacknowledged, 1 delayed")).to_be_visible()
    expect(page.tab.get_by_text("Next retry")).to_be_visible()


def test_what_browsers_cannot_name_is_refused(host, page, api):
    """They make `/queues/%2F/./contents` the queue `contents`: to purge the queue `.` was to delete that one."""
    assert api.put(f"/queues/{q(host)}/contents", {"durable": True}).status == 201
    # Only AMQP clients can make it, and the API does not mind.
    assert api.put(f"/queues/{q(host)}/.", {"durable": True}).status == 201
    page.open("queues")
    page.tab.get_by_label("vhost", exact=True).select_option(host)
    expect(page.row("contents")).to_be_visible()
    page.tab.get_by_role("link", name=".", exact=True).click()
    expect(page.tab.get_by_role("alert").filter(has_text="leveret ctl purge_queue")).to_be_visible()
    expect(page.tab.get_by_role("button", name="Purge queue")).to_have_count(0)

    # The same of a shovel whose name is `.`: `restart` would be deleted.
    here = f"amqp:///{q(host)}"
    shovel = {"value": {"src-uri": here, "src-queue": "contents", "dest-uri": here, "dest-queue": "other"}}
    for name in (".", "restart"):
        assert api.put(f"/parameters/shovel/{q(host)}/{name}", shovel).status == 201
    page.open("shovels")
    row = page.tab.get_by_role("row").filter(has=page.tab.get_by_role("cell", name=".", exact=True))
    row.get_by_role("button", name="Restart").click()
    page.says("leveret ctl")
    page.tab.evaluate("document.getElementById('status').textContent = ''")
    row.get_by_role("button", name="Delete").click()
    page.says("leveret ctl")
    assert {item["name"] for item in api.get(f"/parameters/shovel/{q(host)}").json} == {".", "restart"}
    assert {item["name"] for item in api.get(f"/queues/{q(host)}").json} >= {".", "contents"}


def test_a_bare_percent_sign_in_the_address_is_one(host, page, api):
    assert api.put(f"/queues/{q(host)}/{q('100%')}", {}).status == 201
    page.open(f"queues/{q(host)}/100%")
    expect(page.tab.get_by_role("heading", level=1)).to_have_text("Queue 100%")
    page.choose("Consumers")
    expect(page.tab.get_by_role("table", name="Consumers")).to_be_visible()


def test_deduplication_keys_are_shown(host, page, api):
    assert api.put(f"/queues/{q(host)}/{q(HOSTILE)}", {"arguments": {"x-message-deduplication": True}}).status == 201
    page.open("exchanges")
    form = page.unfold("Add an exchange")
    form.get_by_label("Virtual host").select_option(host)
    form.get_by_label("Name").fill("cache")
    form.get_by_label("Type").select_option("x-message-deduplication")
    form.get_by_label("Arguments").fill("x-cache-size = 2")
    form.get_by_role("button", name="Add exchange").click()
    api.eventually(f"/exchanges/{q(host)}", lambda found: any(it["name"] == "cache" for it in found))
    assert api.post(f"/bindings/{q(host)}/e/cache/q/{q(HOSTILE)}", {}).status == 201
    for key in "abbbbc":
        message = {"properties": {"headers": {"x-deduplication-header": key}}, "routing_key": "", "payload": "", "payload_encoding": "string"}
        assert api.post(f"/exchanges/{q(host)}/cache/publish", message).json == {"routed": True}
    cells = page.tab.get_by_role("table", name="Deduplication").get_by_role("cell")
    page.open(f"exchanges/{q(host)}/cache")
    expect(cells).to_have_text([HOSTILE, "exchange cache", "2", "3", "1"])
    cells.get_by_role("link", name=HOSTILE).click()
    expect(cells).to_have_text([HOSTILE, "exchange cache", "2", "3", "1", HOSTILE, "queue", "3", "0", "0"])


def test_upstream_is_set_and_its_link_is_shown(managed, host, page, api):
    assert api.put(f"/exchanges/{q(host)}/fed", {"type": "fanout"}).status == 201
    assert api.put(f"/policies/{q(host)}/fed", {"pattern": "^fed", "definition": {"federation-upstream-set": "all"}}).status == 201
    page.open("federation")
    form = page.unfold("Add an upstream")
    form.get_by_label("Virtual host").select_option(host)
    form.get_by_label("Name").fill(HOSTILE)
    form.get_by_label("URI").fill(managed.server.url(q(host)))
    form.get_by_label("Other settings").fill("exchange = amq.fanout")
    form.get_by_role("button", name="Add upstream").click()
    page.says("was added")
    links, upstreams = (page.tab.get_by_role("table", name=caption) for caption in ("Links", "Upstreams"))
    expect(links.get_by_role("cell", name="running")).to_be_visible()
    expect(upstreams).to_contain_text(f"amqp://127.0.0.1:{managed.server.port}")
    links.get_by_role("button", name="Restart").click()
    page.says("restarts")
    upstreams.get_by_role("button", name="Delete").click()
    page.agree("Delete it")
    page.says("Deleted")
    assert api.get(f"/parameters/federation-upstream/{q(host)}").json == []


def test_a_shovel_is_made_and_taken_away(host, page, api):
    for queue in ("here", "there"):
        assert api.put(f"/queues/{q(host)}/{queue}", {"durable": True}).status == 201
    message = {"properties": {}, "routing_key": "here", "payload": "moved", "payload_encoding": "string"}
    assert api.post(f"/exchanges/{q(host)}/amq.default/publish", message).json == {"routed": True}
    page.open("shovels")
    form = page.unfold("Add a shovel")
    form.get_by_label("Virtual host").select_option(host)
    form.get_by_label("Name").fill(HOSTILE)
    form.get_by_label("Source", exact=True).fill("here")
    form.get_by_label("Destination", exact=True).fill("there")
    form.get_by_role("button", name="Add shovel").click()
    page.says("was added")
    api.eventually(f"/queues/{q(host)}/there", lambda queue: queue.get("messages") == 1)
    expect(page.row(HOSTILE).get_by_role("cell", name="running")).to_be_visible()
    page.row(HOSTILE).get_by_role("button", name="Restart").click()
    page.says("is restarting")
    page.row(HOSTILE).get_by_role("button", name="Delete").click()
    page.agree("Delete it")
    page.says("Deleted")
    assert api.get(f"/parameters/shovel/{q(host)}").json == []


def test_messages_are_traced_to_a_file(host, page, api, name):
    page.open("tracing")
    form = page.unfold("Add a trace")
    form.get_by_label("Virtual host").select_option(host)
    form.get_by_label("Name").fill(name)
    form.get_by_role("button", name="Add trace").click()
    page.says("has started")
    message = {"properties": {}, "routing_key": "nowhere", "payload": "a traced one", "payload_encoding": "string"}

    def traced(files):
        api.post(f"/exchanges/{q(host)}/amq.fanout/publish", message)
        return any(file["name"].startswith(name) and file["size"] > 0 for file in files)

    api.eventually("/trace-files", traced)
    file = page.row(f"{name}.log")
    with page.tab.expect_download() as saved:
        file.get_by_role("button", name="Download").click()
    assert "a traced one" in saved.value.path().read_text()
    page.row(host).get_by_role("button", name="Stop").click()
    page.says("ended")
    file.get_by_role("button", name="Delete").click()
    page.agree("Delete it")
    page.says("Deleted")
    assert all(not file["name"].startswith(name) for file in api.get("/trace-files").json)


def test_limits_are_set_and_cleared(host, page, api):
    page.open("limits")
    form = page.unfold("Set a limit of a virtual host")
    form.get_by_label("Virtual host").select_option(host)
    form.get_by_label("Limit", exact=True).select_option("max-queues")
    form.get_by_label("Value").fill("7")
    form.get_by_role("button", name="Set limit").click()
    page.says("is set")
    assert api.get(f"/vhost-limits/{q(host)}").json == [{"vhost": host, "value": {"max-queues": 7}}]
    form = page.unfold("Set a limit of a user")
    form.get_by_label("User").fill("guest")
    form.get_by_label("Limit", exact=True).select_option("max-channels")
    form.get_by_label("Value").fill("2000")
    form.get_by_role("button", name="Set limit").click()
    expect(page.row("max-channels")).to_contain_text("2,000")
    for row in ("max-queues", "max-channels"):
        page.row(row).get_by_role("button", name="Clear").click()
        expect(page.row(row)).to_have_count(0)
    assert api.get(f"/vhost-limits/{q(host)}").json == []


def test_connections_are_shown_and_closed(page, connection):
    channel = connection.channel()
    name = "{}:{}".format(*connection._impl._transport._sock.getsockname()[:2])
    page.open("connections")
    page.row(name).get_by_role("link").click()
    expect(page.tab.get_by_text("Frame size")).to_be_visible()
    expect(page.tab.get_by_role("img", name=re.compile("Traffic: from the client"))).to_be_visible()
    expect(page.row(f"{name} -> ").first).to_be_visible()
    page.tab.get_by_role("button", name="Close this connection").click()
    page.agree("Close it")
    page.says("Closed")
    with pytest.raises(pika.exceptions.AMQPError):
        while True:
            channel.queue_declare("", exclusive=True)


def test_bookmarks_of_rabbitmqs_page_lead_somewhere(host, page, api, connection):
    """`#/channels/…`, `#/vhosts/…` and `#/nodes/…`."""
    channel = connection.channel()
    tasks = channel.queue_declare("", exclusive=True).method.queue
    channel.basic_qos(prefetch_count=7)
    channel.basic_consume(tasks, lambda *_: None, consumer_tag="eager")
    local, remote = ("{}:{}".format(*end()[:2]) for end in (connection._impl._transport._sock.getsockname, connection._impl._transport._sock.getpeername))
    page.open("channels")
    page.row(f"{local} -> {remote} (1)").get_by_role("link").click()
    expect(page.tab.get_by_role("heading", level=1)).to_have_text(f"Channel {local} -> {remote} (1)")
    expect(page.tab.get_by_role("table", name="Consumers").get_by_role("row").filter(has_text="eager")).to_contain_text(tasks)
    assert "#/channels/" in page.tab.url
    page.tab.get_by_role("link", name=f"{local} -> {remote}", exact=True).click()
    expect(page.tab.get_by_text("Frame size")).to_be_visible()

    assert api.put(f"/vhost-limits/{q(host)}/max-queues", {"value": 1234}).status == 204
    page.open("vhosts")
    page.tab.get_by_role("link", name=host, exact=True).click()
    expect(page.tab.get_by_role("heading", level=1)).to_have_text(f"Virtual host {host}")
    expect(page.tab.get_by_role("table", name="Limits").get_by_role("row").nth(1)).to_contain_text("1,234")
    expect(page.tab.get_by_role("table", name="Permissions").get_by_role("link", name="guest")).to_be_visible()
    page.open("vhosts/%2F")
    expect(page.tab.get_by_text("Default virtual host")).to_be_visible()

    name = api.get("/overview").json["node"]
    page.open(f"nodes/{q(name)}")
    expect(page.tab.get_by_role("heading", level=1)).to_have_text(f"Node {name}")
    expect(page.tab.get_by_role("table", name="Memory").get_by_role("cell", name="Message bodies")).to_be_visible()
    expect(page.tab.get_by_role("link", name="Cluster", exact=True)).to_have_attribute("aria-current", "page")


def test_users_permissions_and_policies(host, page, api, name):
    page.open("users")
    form = page.unfold("Add a user")
    form.get_by_label("Name").fill(name)
    form.get_by_label("Password").fill("a secret")
    form.get_by_label("Tags").fill("monitoring")
    form.get_by_role("button", name="Add user").click()
    page.says("was added")
    page.tab.get_by_role("link", name=name, exact=True).click()
    form = page.tab.locator("details", has_text="Set permissions in a virtual host")
    form.get_by_label("Virtual host").select_option(host)
    form.get_by_label("Write").fill("^$")
    form.get_by_role("button", name="Set permissions").click()
    page.says("are set")
    assert api.get(f"/permissions/{q(host)}/{q(name)}").json["write"] == "^$"
    assert Api(api.port, name, "a secret").get("/whoami").json["tags"] == ["monitoring"]
    # The tags alone: the password stays.
    form = page.unfold("Change the password or the tags")
    form.get_by_label("Tags").fill("policymaker, management")
    form.get_by_role("button", name="Change").click()
    page.says("Changed")
    assert sorted(Api(api.port, name, "a secret").get("/whoami").json["tags"]) == ["management", "policymaker"]

    page.open("policies")
    form = page.unfold("Add a policy")
    form.get_by_label("Virtual host").select_option(host)
    form.get_by_label("Name").fill("all")
    form.get_by_label("Pattern").fill("^a")
    form.get_by_role("button", name="ha-mode", exact=True).click()
    form.get_by_role("button", name="max-length", exact=True).click()
    page.tab.keyboard.type("5")
    form.get_by_role("button", name="Add policy").click()
    page.says("is set")
    assert api.get(f"/policies/{q(host)}/all").json["definition"] == {"ha-mode": "all", "max-length": 5}
    # Known keys find their way into JSON, too.
    form.get_by_label("Definition").fill('{"max-length": 5}')
    form.get_by_role("button", name="overflow", exact=True).click()
    assert json.loads(form.get_by_label("Definition").input_value()) == {"max-length": 5, "overflow": "reject-publish"}
    # What is wrong is said, and nothing is done.
    form.get_by_label("Definition").fill("nonsense")
    form.get_by_role("button", name="Add policy").click()
    page.says("key = value")

    page.open(f"users/{q(name)}")
    page.tab.get_by_role("button", name="Delete this user").click()
    page.agree("Delete it")
    page.says("Deleted")
    assert api.get(f"/users/{q(name)}").status == 404
    page.problems.clear()  # the page asked for the user once more before it left


def test_definitions_go_out_and_come_back(host, page, api, tmp_path):
    api.put(f"/queues/{q(host)}/kept", {"durable": True})
    page.tab.get_by_label("vhost", exact=True).select_option(host)
    page.menu("Definitions")
    with page.tab.expect_download() as saved:
        page.tab.get_by_role("button", name="Export definitions").click()
    file = tmp_path / "definitions.json"
    saved.value.save_as(file)
    file.write_text(file.read_text(), encoding="utf-16")
    assert api.delete(f"/queues/{q(host)}/kept").status == 204
    page.tab.get_by_label("Definitions file").set_input_files(file)
    page.tab.get_by_role("button", name="Import definitions").click()
    page.agree("Import it")
    page.says("Imported")
    assert api.get(f"/queues/{q(host)}/kept").status == 200


def test_many_queues_are_paged_sorted_and_filtered_by_the_broker(host, page, api):
    for number in range(230):
        assert api.put(f"/queues/{q(host)}/many-{number:03}", {"durable": False, "auto_delete": True}).status == 201
    page.tab.get_by_label("vhost", exact=True).select_option(host)
    page.menu("Queues")
    expect(page.tab.get_by_text("Queues – 230 of")).to_be_visible()
    expect(page.tab.get_by_text("page 1 of 3")).to_be_visible()
    page.tab.get_by_role("button", name="Next").click()
    expect(page.row("many-100")).to_be_visible()
    page.tab.get_by_role("columnheader", name="Name").get_by_role("button").click()
    page.tab.get_by_role("columnheader", name="Name").get_by_role("button").click()
    expect(page.tab.get_by_role("columnheader", name="Name")).to_have_attribute("aria-sort", "descending")
    page.tab.get_by_label("Filter by name").fill("many-22")
    expect(page.tab.get_by_text("Queues – 10 of")).to_be_visible()
    expect(page.tab.get_by_role("row").nth(1)).to_contain_text("many-229")


def test_many_bindings_are_paged(host, page, api):
    assert api.put(f"/exchanges/{q(host)}/busy", {"type": "topic"}).status == 201
    assert api.put(f"/queues/{q(host)}/one", {}).status == 201
    for number in range(30):
        assert api.post(f"/bindings/{q(host)}/e/busy/q/one", {"routing_key": f"key-{number:03}"}).status == 201
    for where, title in ((f"exchanges/{q(host)}/busy", "Bindings from this exchange – 30"), (f"queues/{q(host)}/one", "Bindings – 31")):
        page.open(where)
        if where.startswith("queues"):
            page.choose("Bindings")
        table = page.tab.get_by_role("table", name=title)
        expect(table.get_by_role("row")).to_have_count(1 + 25)
        expect(table.get_by_role("row").filter(has_text="key-028")).to_have_count(0)
        page.tab.get_by_role("button", name="Next").click()
        expect(table.get_by_role("row").filter(has_text="key-028")).to_be_visible()
        expect(page.tab.get_by_text("page 2 of 2")).to_be_visible()


def test_all_of_it_works_from_the_keyboard(page):
    page.open("exchanges")
    page.tab.keyboard.press("Tab")
    focused = "document.activeElement.textContent.trim()"
    seen = []
    for _ in range(60):
        seen.append(page.tab.evaluate(focused))
        if seen[-1] == "Queues":
            break
        page.tab.keyboard.press("Tab")
    assert seen[-1] == "Queues", seen
    page.tab.keyboard.press("Enter")
    expect(page.tab.get_by_role("heading", level=1)).to_have_text("Queues")
    # Each input has a label, each button a name.
    unnamed = """() => [...document.querySelectorAll("input, select, textarea, button, a")].filter((e) =>
        !(e.labels?.length || e.textContent.trim() || e.getAttribute("aria-label"))).map((e) => e.outerHTML)"""
    for where in ("queues", "queues/%2F/none", "policies", "users", "definitions", "shovels", "tracing", "limits", "exchanges/%2F/amq.topic"):
        page.tab.goto(f"{page.base}#/{where}")
        expect(page.tab.get_by_role("heading", level=1)).to_be_visible()
        assert page.tab.evaluate(unnamed) == []
    page.problems.clear()  # there is no queue "none"


def test_who_reads_is_not_disturbed_every_five_seconds(page, connection):
    """What is drawn anew keeps the focus, for which it needs a key, and what is read aloud is written only when it changes."""
    channel = connection.channel()
    channel.queue_declare("tasks")
    channel.basic_consume("tasks", lambda *_: None)
    channel.queue_bind("tasks", "amq.topic", "a.#")
    watch = """() => { window.drawn = [...document.querySelectorAll("main a, main button, main input, main select, main textarea, main summary")];
        window.read = []; for (const region of document.querySelectorAll("[aria-live], [role=alert], [role=status]"))
            new MutationObserver(() => window.read.push(region.outerHTML)).observe(region, { childList: true, characterData: true, subtree: true }); }"""
    lost = "() => window.drawn.filter((e) => !e.isConnected && !('key' in e.dataset)).map((e) => e.outerHTML)"
    again = """async () => { document.getElementById("main").removeAttribute("data-ready"); (await import("./main.js")).refresh(); }"""
    try:
        for where in ("", "queues", "queues/%2F/tasks", "exchanges/%2F/amq.topic", "connections", "channels", "cluster", "users", "vhosts", "vhosts/%2F", "policies"):
            page.open(where)
            page.tab.evaluate(watch)
            page.tab.evaluate(again)
            page.ready(where)
            assert page.tab.evaluate(lost) == [], where
            assert page.tab.evaluate("window.read") == [], where
        page.open("exchanges/%2F/amq.topic")
        link = page.tab.get_by_role("link", name="queue tasks")
        link.focus()
        page.tab.evaluate(again)
        page.ready("exchanges/%2F/amq.topic")
        expect(link).to_be_focused()
    finally:
        channel.queue_delete("tasks")


def test_light_and_dark_can_be_read(chromium, managed, pytestconfig):
    """Text against what is behind it: 4.5 to 1 at least (WCAG 2, 1.4.3)."""
    if pytestconfig.getoption("--server") != "leveret":
        pytest.skip("the page is Leveret's")
    contrast = """() => {
        const light = (rgb) => { const [r, g, b] = rgb.map((c) => { c /= 255; return c <= .03928 ? c / 12.92 : ((c + .055) / 1.055) ** 2.4; });
            return .2126 * r + .7152 * g + .0722 * b; };
        const parse = (text) => (text.match(/[\\d.]+/g) || []).map(Number);
        const behind = (e) => { for (; e; e = e.parentElement) { const c = parse(getComputedStyle(e).backgroundColor);
            if (c.length === 3 || c[3] > 0) return c.slice(0, 3); } return [255, 255, 255]; };
        const bad = [];
        for (const e of document.querySelectorAll("h1, h2, p, a, b, span, label, button, th, td, dt, dd, summary, small, li")) {
            if (!e.textContent.trim() || e.disabled || !e.checkVisibility()) continue;
            const [a, b] = [light(parse(getComputedStyle(e).color).slice(0, 3)), light(behind(e))].sort((x, y) => y - x);
            if ((a + .05) / (b + .05) < 4.5) bad.push(`${e.tagName} ${e.className} ${e.textContent.slice(0, 30)}`);
        }
        return bad;
    }"""
    for scheme in ("light", "dark"):
        with opened(chromium, managed.api.port, color_scheme=scheme) as page:
            page.log_in()
            page.ready("")
            for where in ("", "queues", "cluster", "users"):
                page.open(where)
                assert page.tab.evaluate(contrast) == [], (scheme, where)
            # The button turns it round.
            before = page.tab.evaluate("getComputedStyle(document.body).backgroundColor")
            page.tab.get_by_role("button", name="Theme").click()
            assert page.tab.evaluate("getComputedStyle(document.body).backgroundColor") != before


def test_other_sites_change_nothing(managed, api, pytestconfig):
    """A browser that remembers a password sends it for any site: what changes something must come from the page itself."""
    if pytestconfig.getoption("--server") != "leveret":
        pytest.skip("RabbitMQ does not look")
    api.put("/users/proxied", {"password": "secret", "tags": "administrator"})
    for site in ("cross-site", "same-site"):
        answer = api.put("/vhosts/foreign", **{"Sec-Fetch-Site": site})
        assert answer.status == 403
        assert api.user("proxied").get("/whoami", **{"Sec-Fetch-Site": site}).status == 200
    # Over plain HTTP to another machine browsers tell the page's address alone.
    for origin in ("http://evil.example", "null", f"http://127.0.0.1:{api.port + 1}"):
        assert api.put("/vhosts/foreign", Origin=origin).status == 403, origin
    assert api.get("/vhosts/foreign").status == 404
    assert api.put("/vhosts/own", Origin=f"http://127.0.0.1:{api.port}").status == 201
    assert api.user("proxied").delete("/vhosts/own", Origin="https://behind.a.proxy", **{"X-Leveret-Page": "1"}).status == 204
    assert api.put("/vhosts/own", **{"Sec-Fetch-Site": "same-origin"}).status == 201
    api.delete("/vhosts/own")
    api.delete("/users/proxied")


def test_the_page_says_what_browsers_may_do(managed, api, pytestconfig):
    if pytestconfig.getoption("--server") != "leveret":
        pytest.skip("the page is Leveret's")
    for path in ("/", "/main.js", "/views/queues.js"):
        answer = api.send("GET", path)
        assert answer.status == 200
        assert "script-src 'self'" in answer.headers["content-security-policy"]
        assert "unsafe" not in answer.headers["content-security-policy"]
        assert answer.headers["x-content-type-options"] == "nosniff"
        assert api.send("GET", path, **{"If-None-Match": answer.headers["etag"]}).status == 304


def test_below_a_prefix(launch, chromium, pytestconfig):
    if pytestconfig.getoption("--server") != "leveret":
        pytest.skip("the page is Leveret's")
    port = free_port()
    http = {"management.tcp.port": port, "management.tcp.ip": "127.0.0.1", "management.path_prefix": "/broker"}
    server = launch("prefixed", **http)
    server.start()
    try:
        api = Api(port)
        deadline = time.monotonic() + DEADLINE_MS / 1000
        while not reaches(port):
            assert time.monotonic() < deadline
            time.sleep(0.1)
        assert api.send("GET", "/broker/api/whoami").status == 200
        assert api.send("GET", "/broker/cli/rabbitmqadmin").status == 200
        with opened(chromium, f"{port}/broker") as page:
            assert page.tab.url.endswith("/broker/")
            page.log_in()
            expect(page.tab.get_by_role("heading", level=1)).to_have_text("Overview")
    finally:
        server.close()
