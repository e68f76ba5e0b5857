"""The web page as a console, in Chromium: old data, addresses, charts, policies, search, logs and phones."""

import re
import signal
from contextlib import closing

import pytest
from harness.cluster import ctl, name_of
from harness.doctor import connect
from harness.federation import until
from harness.management import Three, q
from harness.page import opened
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only

MARKUP = "<img src=x onerror=window.harm=1>"
LONG = "q-agent-notifier-security_group-update_fanout_0123456789abcdef0123456789abcdef"
SCROLLS_SIDEWAYS = """() => [document.documentElement, ...document.querySelectorAll("main .scroll, main pre")]
    .filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.innerText.slice(0, 60))"""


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
        assert [text for text in page.problems if "Failed to load resource" not in text] == []
        assert page.tab.evaluate("window.harm") is None


def reload(page, where):
    page.tab.reload()
    page.ready(where)


def test_other_nodes_logs_and_the_death_of_the_own_node(chromium, pytestconfig, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as cluster:
        own, second, third = cluster.start().nodes
        api = cluster.apis[0]
        with opened(chromium, api.port) as page:
            tab, banner, main = page.tab, page.tab.locator("#outdated"), page.tab.locator("main")
            page.log_in()
            page.ready("")
            for other in cluster.apis[1:]:
                other.eventually("/whoami", bool)
            assert cluster.apis[1].user(MARKUP).get("/whoami").status == 401
            page.menu("Logs")
            tab.get_by_label("Filter lines").fill("ONERROR")
            expect(page.row("None.")).to_be_visible()
            page.refresh()
            tab.get_by_role("link", name=name_of(second)).click()
            expect(page.row(MARKUP)).to_contain_text("warning")
            expect(tab.get_by_role("row")).to_have_count(2)
            assert tab.evaluate("window.harm") is None

            page.open("cluster")
            expect(tab.get_by_text("Safe to stop, one at a time")).to_contain_text(name_of(third))
            expect(banner).to_be_hidden()
            # A node that hangs gives no error. The browser's clock skips the wait.
            own.process.send_signal(signal.SIGSTOP)
            tab.evaluate("() => { const now = Date.now; Date.now = () => now() + 11_000; }")
            expect(banner).to_contain_text(re.compile(r"does not answer\.The data below is \d\d s old"))
            expect(main).not_to_have_css("opacity", "1")
            own.process.send_signal(signal.SIGCONT)
            page.refresh()
            expect(banner).to_be_hidden()
            expect(main).to_have_css("opacity", "1")

            own.kill()
            page.refresh()
            expect(banner).to_contain_text(f"{name_of(own)} does not answer.")
            expect(main).not_to_have_css("opacity", "1")
            expect(banner.get_by_role("link")).to_have_text([name_of(second), name_of(third)])
            banner.get_by_role("link", name=name_of(third)).click()
            page.log_in()
            page.ready("cluster")
            assert tab.url == f"http://127.0.0.1:{cluster.apis[2].port}/#/cluster"
            tab.goto(tab.url.replace("#/cluster", f"#/logs/{q(name_of(own))}"))
            expect(banner).to_contain_text("read its log on its host")
            expect(banner.get_by_role("link")).to_have_text([name_of(second)])
        refusal = cluster.apis[2].get(f"/nodes/{q(name_of(own))}/log").refusal
        assert refusal == (503, "service_unavailable", f"{name_of(own)} does not answer; read its log on its host")


def test_recent_log_is_filtered_and_bounded(managed, api, name):
    node = api.get("/overview").json["node"]
    log = f"/nodes/{q(node)}/log"
    for user in (f"{name}-1", f"{name}-2\n" + "x" * 3000):
        assert api.user(user).get("/whoami").status == 401
    first, second = api.get(f"{log}?search={name.upper()}&level=warning").json
    assert first["level"] == "warning" and first["number"] < second["number"]
    until(lambda: first["message"] in managed.server.log(), "the log's thread has written the line")
    assert "\n" not in second["message"] and len(second["message"]) <= 2049
    assert api.get(f"{log}?search={name}&limit=1").json == [second]
    assert api.get(f"{log}?search={name}&level=error").json == []
    for query in ("limit=0", "limit=501", "limit=x", "level=loud"):
        assert api.get(f"{log}?{query}").status == 400
    assert api.get("/nodes/nobody/log").status == 404


def test_deleted_queue_is_dimmed_and_a_failure_ends_no_login(page, api, vhost, channel):
    channel.declare("gone")
    page.open(f"queues/{vhost}/gone")
    assert api.delete(f"/queues/{vhost}/gone").status == 204
    page.refresh()
    expect(page.tab.locator("#outdated")).to_contain_text("does not exist.The data below is")
    expect(page.tab.locator("main")).not_to_have_css("opacity", "1")

    page.tab.route("**/api/users?*", lambda route: route.fulfill(status=401, json={"reason": "Not administrator user"}))
    page.open("users")
    expect(page.tab.locator("#outdated")).to_contain_text("Not administrator user")
    page.tab.route("**/api/whoami", lambda route: route.fulfill(status=503, json={"reason": "starting"}), times=1)
    page.tab.reload()
    expect(page.tab.get_by_role("alert").filter(has_text="keeps trying")).to_be_visible()
    page.open("queues")


def test_address_carries_the_choices_to_another_browser(chromium, page, api, vhost, name, channel):
    for queue in ("job-a", "job-b", "other"):
        channel.declare(queue)
    channel.put("job-b", b"wanted", b"not")
    tab, addresses = page.tab, []
    tab.get_by_label("vhost", exact=True).select_option(name)
    page.menu("Queues")
    tab.get_by_label("Filter by name").fill("job")
    for _ in range(2):
        tab.get_by_role("columnheader", name="Name").get_by_role("button").click()
    tab.get_by_text("Columns").click()
    tab.get_by_label("Leader").check()
    addresses.append(tab.url)
    page.open(f"queues/{vhost}/job-b")
    tab.get_by_label("Charts show the").select_option(label="last hour")
    page.choose("Messages")
    tab.get_by_label("Body contains").fill("wanted")
    tab.keyboard.press("Enter")
    expect(tab.get_by_text("Found 1 of 2 messages.")).to_be_visible()
    addresses.append(tab.url)

    with opened(chromium, api.port) as other:
        other.tab.goto(addresses[0])
        other.log_in()
        expect(other.tab.locator("td.name")).to_have_text(["job-b", "job-a"])
        expect(other.tab.get_by_text("Queues – 2 of 3")).to_be_visible()
        expect(other.tab.get_by_label("vhost", exact=True)).to_have_value(name)
        expect(other.tab.get_by_role("columnheader", name="Leader")).to_be_visible()
        other.tab.goto(addresses[1])
        expect(other.tab.get_by_text("Found 1 of 2 messages.")).to_be_visible()
        expect(other.tab.get_by_label("Charts show the")).to_have_value("3600")


def test_refresh_and_reload_keep_the_work_in_progress(page, vhost, name, channel):
    for number in range(40):
        channel.declare(f"q{number:02}")
    tab = page.tab
    page.open(f"queues?vhost={vhost}")
    tab.get_by_label("Select q05").check()
    form = page.unfold("Add a queue")
    form.get_by_label("Name").fill("half typed")
    form.get_by_label("Durable").uncheck()
    form.get_by_role("button", name="x-key-order").click()
    tab.get_by_role("link", name="q07").select_text()
    channel.declare("a new first row")
    channel.put("q07", b"x")
    page.refresh()
    expect(tab.get_by_role("row").nth(1)).to_contain_text("a new first row")
    assert tab.evaluate("String(getSelection())") == "q07"

    tab.evaluate("scrollTo(0, 300)")
    reload(page, "queues")
    expect(tab.get_by_text("Queues – 41 of 41")).to_be_visible()
    expect(tab.locator("td input:checked")).to_have_attribute("aria-label", "Select q05")
    expect(form.get_by_label("Name")).to_be_visible()
    expect(form.get_by_label("Name")).to_have_value("half typed")
    expect(form.get_by_label("Durable")).not_to_be_checked()
    expect(form.get_by_label("Arguments")).to_have_value("x-key-order = fair")
    assert tab.evaluate("scrollY") == 300

    page.open("federation")
    form = page.unfold("Add an upstream")
    form.get_by_label("Name").fill("kept")
    form.get_by_label("URI").fill("amqp://user:secret@host")
    reload(page, "federation")
    expect(form.get_by_label("Name")).to_have_value("kept")
    expect(form.get_by_label("URI")).to_have_value("")


def test_nodes_charts_show_the_values_under_the_pointer(page, api):
    node = api.get("/nodes").json[0]
    for field, values in (("mem_used", [3 << 20, 2 << 20, 1 << 20]), ("absence", [0, 0, 0])):
        node[f"{field}_details"] = {"samples": [{"sample": value, "timestamp": 15_000 - 5000 * age} for age, value in enumerate(values)]}
    page.open(f"cluster/{q(node['name'])}")
    expect(page.tab.locator(".chart")).to_have_count(8)
    page.tab.route(re.compile(r"/api/nodes/.*node_stats_age"), lambda route: route.fulfill(json=node))
    page.refresh()
    chart, tip = page.tab.get_by_role("img", name="Memory: used 3.0 MiB"), page.tab.get_by_role("tooltip")
    chart.hover()
    expect(tip).to_contain_text("used 2.0 MiB")
    page.refresh()
    expect(tip).to_contain_text("used 2.0 MiB")
    chart.click()
    page.tab.keyboard.press("ArrowLeft")
    expect(tip).to_contain_text("used 1.0 MiB")
    page.tab.get_by_role("img", name="Availability").hover()
    expect(tip).to_contain_text(f"{node['name']} up")


def test_policy_is_edited_in_place_with_a_preview(page, api, vhost, channel):
    channel.declare(MARKUP)
    channel.put(MARKUP, *[b"x"] * 5)
    policy, tab = f"/policies/{vhost}/short", page.tab
    assert api.put(policy, {"pattern": "^none$", "apply-to": "classic_queues", "priority": 3, "definition": {"max-length": 9}}).status == 201
    before = api.get(policy).json
    page.open(f"policies?vhost={vhost}")
    page.row("short").get_by_role("button", name="Edit").click()
    editor = tab.locator("tr.editor")
    expect(editor.get_by_label("Definition")).to_have_value(re.compile('"max-length": 9'))
    editor.get_by_label("Pattern").fill("img")
    editor.get_by_label("Definition").fill("max-length = many")
    page.refresh()
    expect(editor.get_by_label("Definition")).to_be_focused()
    reload(page, "policies")
    expect(editor.get_by_label("Pattern")).to_have_value("img")
    editor.get_by_role("button", name="Preview").click()
    page.says("400")

    editor.get_by_label("Definition").fill("max-length = 2")
    editor.get_by_role("button", name="Preview").click()
    expect(editor).to_contain_text("This affects 1 queue, moves 0, and drops 3 messages.")
    expect(editor.get_by_role("table", name="Affected queues").get_by_role("cell")).to_have_text([MARKUP, "none", "short"])
    editor.get_by_role("button", name="Save policy").click()
    expect(tab.get_by_role("dialog")).to_contain_text("drops 3 messages")
    assert api.get(policy).json == before
    page.agree("Set it")
    expect(editor).to_have_count(0)
    assert api.get(policy).json == before | {"pattern": "img", "definition": {"max-length": 2}}

    page.open(f"queues/{vhost}/{q(MARKUP)}")
    tab.get_by_role("link", name="short", exact=True).click()
    expect(editor.get_by_label("Pattern")).to_have_value("img")
    editor.get_by_role("button", name="Cancel").click()
    page.row("short").get_by_role("button", name="Clear").click()
    expect(tab.get_by_role("dialog").get_by_role("cell")).to_have_text([MARKUP, "short", "none"])
    assert api.get(policy).status == 200
    page.agree("Clear it")
    expect(page.row("short")).to_have_count(0)


def test_effects_are_under_their_cause(page):
    def finding(summary, **more):
        return {"kind": "any", "severity": "warning", "summary": summary, "evidence": [], "advice": "Look.", "command": None, **more}

    findings = [finding("the conductor is down", effects=[finding(MARKUP)]), finding("a lesser problem")]
    page.tab.route("**/api/doctor", lambda route: route.fulfill(json={"findings": findings, "notes": []}))
    page.refresh()
    causes = page.tab.locator(".doctor > details")
    expect(causes.locator("> summary")).to_have_text(["warning the conductor is down (1 effect)", "warning a lesser problem"])
    expect(causes.first.get_by_role("group", name="Effects").get_by_text(MARKUP)).to_be_visible()


def test_menu_search_and_consumers(page, api, vhost, name, channel):
    tab, wanted = page.tab, f"{name}{MARKUP}"
    menu = tab.get_by_role("navigation", name="Pages")
    expect(menu.get_by_role("group")).to_have_count(5)
    expect(menu.get_by_role("group", name="Clients").get_by_role("link")).to_have_text(["Connections", "Channels", "Consumers"])
    for queue, tag in ((wanted, "first"), ("other", "second")):
        channel.declare(queue)
        channel.consume(queue, tag)
    page.open(f"consumers?vhost={vhost}")
    expect(tab.get_by_text("Consumers – 2 of 2")).to_be_visible()
    for text, tag in (("onerror", "first"), ("second", "second")):
        tab.get_by_label("Filter by queue").fill(text)
        expect(tab.locator("tbody tr")).to_have_text([re.compile(tag)])

    assert api.put(f"/exchanges/{vhost}/{q(wanted)}", {"type": "fanout"}).status == 201
    assert api.put(f"/users/{q(wanted)}", {"password": "secret", "tags": ""}).status == 201
    tab.locator("h1").click()
    tab.keyboard.press("/")
    tab.keyboard.insert_text(wanted.upper())
    tab.keyboard.press("Enter")
    expect(tab.locator("caption")).to_have_text(["Queues – 1", "Exchanges – 1", "Users – 1"])
    tab.get_by_role("table", name="Exchanges").get_by_role("link").click()
    expect(tab.get_by_role("heading", level=1)).to_have_text(f"Exchange {wanted}")
    tab.go_back()
    expect(tab.locator("caption")).to_have_count(3)
    connection = api.get(f"/vhosts/{vhost}/connections").json[0]["name"]
    tab.get_by_role("search").get_by_role("searchbox").fill(connection)
    expect(tab.get_by_role("table", name="Connections – 1").get_by_role("link")).to_have_attribute("href", f"#/connections/{q(connection)}")
    api.delete(f"/users/{q(wanted)}")


def test_search_that_is_due_does_not_change_the_next_address(page):
    tab = page.tab
    page.open("search?q=amq.topic")
    tab.clock.install()
    tab.clock.pause_at(tab.evaluate("Date.now()") / 1000 + 1)
    tab.get_by_role("search").get_by_role("searchbox").fill("amq.topi")
    page.open("exchanges")
    # The view has not opened yet when the timer of the typing ends.
    tab.route("**/api/vhosts?*", lambda route: None, times=1)
    with tab.expect_request("**/api/vhosts?*"):
        tab.go_back()
    tab.clock.run_for(300)
    assert "q=amq.topic" in tab.url


def test_no_view_scrolls_sideways_on_a_phone(page, managed, api, vhost, name, channel):
    channel.declare(LONG, arguments={"x-message-ttl": 600_000, "x-dead-letter-exchange": LONG})
    channel.bind(LONG, "amq.topic", LONG)
    channel.put(LONG, LONG.encode(), LONG.encode())
    channel.qos(1)
    channel.consume(LONG, LONG)
    ctl(managed.server, "set_policy", "-p", name, LONG, LONG, '{"max-length": 9}')
    assert api.put(f"/calls/{vhost}").status == 204
    assert api.put(f"/vhost-limits/{vhost}/max-queues", {"value": 9}).status == 204
    (consumer,) = api.get(f"/consumers/{vhost}").json
    client, tab = consumer["channel_details"], page.tab
    tab.set_viewport_size({"width": 360, "height": 740})
    tab.get_by_role("button", name="Menu").click()
    expect(tab.get_by_role("link", name="Definitions")).to_be_visible()
    assert tab.evaluate(SCROLLS_SIDEWAYS) == []
    lists = tab.locator("#nav a").evaluate_all("links => links.map((link) => link.dataset.page)")
    page.menu("Queues")
    expect(tab.get_by_role("navigation", name="Pages")).to_be_hidden()
    objects = [f"cluster/{q(client['node'])}", f"connections/{q(client['connection_name'])}", f"channels/{q(client['name'])}"]
    objects += [f"exchanges/{vhost}/amq.topic", "users/guest", f"vhosts/{vhost}", "search", f"queues/{vhost}/{LONG}"]
    for where in lists + objects:
        view = f"logs/{q(client['node'])}" if where == "logs" else where
        page.open(f"{view}?vhost={vhost}&q=a&policies.edit={vhost}/{LONG}" if where in ("search", "policies") else f"{view}?vhost={vhost}")
        tab.locator("main details").evaluate_all("all => all.forEach((details) => { details.open = true; })")
        assert tab.evaluate(SCROLLS_SIDEWAYS) == [], where
    for button in tab.get_by_role("tab").all():
        button.click()
        page.refresh()
        assert tab.evaluate(SCROLLS_SIDEWAYS) == [], button.text_content()
