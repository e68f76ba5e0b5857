"""The web page with an OpenStack cloud's queues, and its tools for messages, in Chromium."""

import json
import re
import uuid
from contextlib import closing

import pytest
from harness.cluster import ctl, name_of
from harness.doctor import connect
from harness.management import DEADLINE_S, Three, q
from harness.page import opened
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only

MARKUP = "<img src=x onerror=\"window.harm='yes'\">"
TOPICS = ("q-agent-notifier-security_group-update_fanout_", "neutron-vo-SecurityGroupRule-1.2_fanout_", "cinder-scheduler_fanout_", "compute_fanout_", "reply_")


@pytest.fixture
def channel(managed, vhost, name):
    channel = connect(managed.server, vhost=name)
    yield channel
    channel.wire.close()


@pytest.fixture
def page(chromium, managed, vhost):
    with opened(chromium, managed.api.port) as page:
        page.log_in()
        page.ready("")
        yield page
        assert [text for text in page.problems if not re.search("status of 40[01]", text)] == []
        assert page.tab.evaluate("window.harm") is None


def envelope(number):
    call = {"method": "build_instance", "_context_request_id": f"req-{number:03}", "args": {"name": MARKUP}}
    return json.dumps({"oslo.version": "2.0", "oslo.message": json.dumps(call)}).encode()


def messages_of(page, vhost, queue):
    page.open(f"queues/{vhost}/{queue}")
    page.choose("Messages")
    expect(page.tab.get_by_role("table", name="oldest first")).to_be_visible()
    return page.tab.get_by_role("form", name="Search")


def test_500_queues_fit_25_to_a_screen_and_are_handled_together(page, api, vhost, name):
    arguments = {"x-expires": 1_800_000, "x-ha-policy": "all"}
    queues = [{"name": topic + uuid.uuid5(uuid.NAMESPACE_OID, str(n)).hex, "durable": False, "arguments": arguments} for topic in TOPICS for n in range(100)]
    assert api.post(f"/definitions/{vhost}", {"queues": queues}).status in (201, 204)
    tab = page.tab
    tab.get_by_label("vhost", exact=True).select_option(name)
    page.menu("Queues")
    tab.get_by_label("Filter by name").fill("q-agent")
    expect(tab.get_by_text("Queues – 100 of 500")).to_be_visible()
    boxes = tab.locator("td.name a").evaluate_all("all => all.map((it) => [...it.getClientRects()].map((box) => box.bottom))")
    assert {len(lines) for lines in boxes} == {1} and boxes[24][0] < tab.viewport_size["height"]
    for row in (1, 2):
        tab.get_by_role("row").nth(row).get_by_role("checkbox").check()
    tab.get_by_role("button", name="Pause").click()
    page.agree("Pause 2 queues")
    expect(page.row("paused")).to_have_count(2)
    tab.get_by_text("Columns").click()
    tab.get_by_label("Leader").check()
    expect(tab.get_by_role("columnheader", name="Leader")).to_be_visible()
    tab.get_by_label("Select all on this page").check()
    tab.get_by_role("button", name="Delete").click()
    page.agree("Delete 100 queues")
    expect(tab.get_by_text("Queues – 0 of 400")).to_be_visible()


def test_dead_letters_are_found_read_and_replayed(page, api, vhost, channel):
    channel.declare("dead")
    channel.declare("work", arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
    channel.put("work", *map(envelope, range(30)), headers={"note": MARKUP})
    for _ in range(30):
        channel.reject(channel.get("work", no_ack=False).delivery_tag, requeue=False)
    api.eventually(f"/queues/{vhost}/dead", lambda queue: queue["messages"] == 30)
    search, tab = messages_of(page, vhost, "dead"), page.tab
    search.get_by_role("button", name="Next").click()
    expect(search).to_contain_text("Found 30 of 30 messages.")
    search.get_by_role("button", name="Summarise").click()
    expect(tab.get_by_role("table", name="by origin").get_by_role("cell")).to_contain_text(["work", "rejected", "30"])
    search.get_by_label("Body contains").fill("req-01")
    search.get_by_label("Header").fill("note=<img*")
    expect(page.act("delete")).to_contain_text("Search first")
    tab.get_by_role("button", name="work", exact=True).click()
    expect(search).to_contain_text("Found 10 of 30 messages.")
    tab.get_by_role("button", name="build_instance req-013").click()
    expect(tab.get_by_role("dialog")).to_contain_text(MARKUP)
    expect(tab.get_by_role("dialog").get_by_label("Payload")).to_contain_text('"method": "build_instance"')
    page.agree("Close")

    page.row("req-013").get_by_role("checkbox").check()
    expect(page.act("replay", "Dry run")).to_contain_text("this would replay 1 message: 1 to work.")
    page.act("replay")
    page.agree("Replay 1 message")
    expect(search).to_contain_text("Found 9 of 29 messages.")
    expect(page.act("move", Destination="wrok").locator(".bad")).to_contain_text("wrok")
    assert api.get(f"/queues/{vhost}/wrok").status == 404
    page.act("move", Destination="work")
    page.agree("Cancel")
    page.act("delete")
    page.agree("Delete 9 messages")
    expect(search).to_contain_text("Found 0 of 20 messages.")
    assert channel.bodies("work") == [envelope(13)]
    assert channel.bodies("dead") == [envelope(n) for n in range(30) if n // 10 != 1]


def test_export_import_and_a_cancelled_copy(page, vhost, channel, tmp_path):
    bodies = [b"\xff" * 1_500_000, *(b"%d" % n for n in range(599))]
    for queue in ("from", "to", "copies"):
        channel.declare(queue)
    channel.put("from", *bodies)
    messages_of(page, vhost, "from")
    with page.tab.expect_download() as saved:
        page.act("export")
    form = page.act("copy", Destination="copies", Per_second=1)
    page.agree("Copy 600 messages")
    expect(form).to_contain_text(re.compile(r"Copied [1-9]\d* of 600"))
    form.get_by_role("button", name="Cancel", exact=True).click()
    expect(form).to_contain_text("Cancelled. Copied")
    expect(form).to_contain_text(f"Copied {len(channel.bodies('copies'))} of 600")

    messages_of(page, vhost, "to")
    form.get_by_label("Action").select_option("import")
    for at, (ending, error) in enumerate(((b"{", "line 601"), (b"\n\xff\n", "line 602"), (b"", None))):
        (file := tmp_path / f"{at}.jsonl").write_bytes(saved.value.path().read_bytes() + ending)
        form.get_by_label("JSON Lines file").set_input_files(file)
        page.act("import", Per_second=1000)
        if error:
            expect(form.locator(".bad")).to_contain_text(error)
    page.agree("Import 600 messages")
    expect(form).to_contain_text("Imported 600 messages.")
    assert channel.bodies("to") == bodies


def test_queue_with_100_consumers_has_short_tabs(page, vhost, channel):
    channel.declare("conductor")
    channel.qos(1)
    for number in range(100):
        channel.consume("conductor", f"worker-{number}")
    publisher, tab = channel.wire.channel(), page.tab
    publisher.confirm()
    publisher.put("conductor", *map(envelope, range(103)))
    channel.deliveries(100)
    page.open(f"queues/{vhost}/conductor")
    expect(tab.get_by_text("100 consumers · oldest message:")).to_be_visible()
    for title in ("Consumers", "Unacknowledged"):
        page.choose(title)
        expect(tab.get_by_role("row")).to_have_count(1 + 25)
        tab.get_by_role("main").get_by_role("searchbox").fill("worker-77")
        expect(tab.get_by_role("row")).to_have_count(1 + 1)
    tab.reload()
    expect(tab.get_by_role("table", name="Unacknowledged messages – 1").get_by_role("row").last).to_contain_text("worker-77")
    for verb in ("Pause", "Resume"):
        tab.get_by_role("button", name=f"{verb} deliveries").click()
    page.says("resumed")
    page.choose("Publish and get")
    form = page.unfold("Get messages")
    expect(form).to_be_in_viewport()
    for position, text in (("3", "Showing 1 message."), ("4", "no message at position 4. The queue has 3 ready messages.")):
        form.get_by_label("Peek from position").fill(position)
        form.get_by_role("button", name="Get messages").click()
        page.says(text)


def test_user_without_the_read_permission_stays_logged_in(chromium, api, vhost, channel, name):
    channel.declare("private")
    api.put(f"/users/{q(name)}", {"password": "secret", "tags": "management"})
    api.put(f"/permissions/{vhost}/{q(name)}", {"configure": "^$", "write": "^$", "read": "^$"})
    with opened(chromium, api.port) as page:
        page.log_in(name, "secret")
        page.ready("")
        page.open(f"queues/{vhost}/private")
        for title in ("Messages", "Unacknowledged", "Messages"):
            page.choose(title)
            expect(page.tab.get_by_role("tabpanel")).to_contain_text("401")
    api.delete(f"/users/{q(name)}")


def test_refresh_keeps_the_focus_on_every_kind_of_control(page, api, channel, vhost, name):
    for queue in ("b", "a"):
        channel.declare(queue)
        channel.bind("b", "amq.direct", queue)
        api.put(f"/policies/{vhost}/{queue}", {"pattern": queue, "definition": {"max-length": 9}})
    channel.put("b", b"x")
    page.tab.evaluate("name => import('./main.js').then((main) => { main.session.vhost = name; })", name)
    for where, tab in (("queues", None), ("policies", None), ("connections", None), (f"queues/{vhost}/b", "Bindings"), (None, "Activity")):
        if where:
            page.open(where)
        if tab:
            page.choose(tab)
        controls = page.tab.locator("main :is(th input, td input, td a, td button):visible")
        expect(controls.first).to_be_visible()
        for control in controls.all():
            control.focus()
            page.refresh()
            expect(control).to_be_focused()


def test_phone_shows_the_counts_of_queues_without_scrolling_sideways(page, channel, name):
    queue = TOPICS[0] + uuid.uuid4().hex
    channel.declare(queue)
    channel.put(queue, *[b"x"] * 7)
    page.tab.set_viewport_size({"width": 360, "height": 740})
    page.open("queues")
    page.tab.get_by_label("Filter by name").fill(queue)
    expect(page.row(queue).locator("td:visible")).to_have_text(["", name, queue, "running", "7", "0", "0"])
    assert page.tab.locator("html, .scroll").evaluate_all("all => all.every((box) => box.scrollWidth <= box.clientWidth)")


def test_activity_tab_shows_waits_and_publishers(page, channel, vhost):
    channel.declare("q")
    channel.put("q", *[b"x"] * 7)
    channel.get("q")
    page.open(f"queues/{vhost}/q")
    page.choose("Activity")
    expect(page.tab.get_by_role("table", name="first delivery").get_by_role("img", name="100 %")).to_be_visible()
    expect(page.row("guest").get_by_role("cell", name="7", exact=True)).to_have_count(2)


def test_the_page_shows_the_replicas_and_the_move(pytestconfig, tmp_path, chromium):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as cluster:
        first, _, full = cluster.start().nodes
        ctl(first, "set_policy", "home", "^orders$", json.dumps({"ha-mode": "nodes", "ha-params": [name_of(first)]}))
        assert cluster.apis[0].put("/queues/%2F/orders", {"durable": True}).status == 201
        ctl(full, "set_disk_free_limit", str(1 << 60))
        ctl(first, "set_replicas", "orders", "3", code=69)
        cluster.apis[0].eventually("/queues/%2F/orders", lambda queue: queue.get("requested_replicas") == 3 and "no room" in queue["replica_move"])
        with opened(chromium, cluster.apis[0].port) as page:
            page.log_in()
            page.ready("")
            page.open("queues/%2F/orders")
            expect(page.tab.get_by_text(f"3 (waiting: {name_of(full)} has no room")).to_be_visible()
            ctl(full, "set_disk_free_limit", "1000000")
            expect(page.tab.get_by_text("3 of 3 online").first).to_be_visible(timeout=1000 * DEADLINE_S)
