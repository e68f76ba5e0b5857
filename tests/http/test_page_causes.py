"""The web page names causes, catches typing mistakes and fits 1,280 pixels, in Chromium."""

import pytest
from playwright.sync_api import expect
from test_doctor_causes import reject
from test_page_forms import channel, messages_of, page, shared_page, submit  # noqa: F401

# ruff: noqa: F811

pytestmark = pytest.mark.leveret_only


def test_stuck_messages_show_their_cause_and_keep_their_origin(page, api, vhost, channel):
    channel.exchange("dlx")
    channel.declare("work", durable=True, arguments={"x-dead-letter-exchange": "dlx"})
    channel.declare("parked", durable=True)
    reject(channel, "work", "eu", "<b>us")
    api.eventually(f"/queues/{vhost}/work", lambda queue: queue["messages_dlx"] == 2)
    tab = page.tab
    cause = tab.get_by_text("2 messages are stuck: no route, because their exchange has no bindings (exchange 'dlx', routing keys '<b>us', 'eu').")
    page.open("queues")
    expect(page.row("work").get_by_role("cell", name="2 stuck", exact=True)).to_be_visible()
    expect(cause).to_be_in_viewport(ratio=1)
    tab.get_by_role("link", name="Show them").click()
    page.ready(f"queues/{vhost}/work")
    expect(cause).to_be_in_viewport(ratio=1)
    search = tab.get_by_role("form", name="Search")
    expect(search.get_by_label("Stuck for")).to_have_value("any")
    submit(page, search, "Search", Death_reason="rejected")
    expect(search).to_contain_text("Found 2 of 2")
    submit(page, search, "Summarise")
    expect(tab.get_by_role("table", name="by origin").get_by_role("cell")).to_contain_text(["work", "rejected", "2"])
    for source, job, target in (("work", {"action": "move", "destination": {"queue": "parked"}}, "parked"), ("parked", {"action": "replay"}, "work")):
        assert api.post(f"/queues/{vhost}/{source}/messages/jobs", job).status < 300
        api.eventually(f"/queues/{vhost}/{target}", lambda queue: queue["messages_ready"] == 2)


def test_events_of_a_user_are_found_with_a_host_chosen(page, api, name):
    api.put(f"/users/{name}", {"password": "secret", "tags": ""})
    stored = api.get(f"/users/{name}").json
    api.put(f"/users/{name}", {"keep_password": True, "password_hash": stored["password_hash"], "tags": "monitoring"})
    api.delete(f"/users/{name}")
    page.open(f"events?q=PUT+users+{name}")
    expect(page.tab.get_by_text("other virtual hosts")).to_be_visible()
    details = page.row("PUT /api/users").locator("td:nth-child(5) small")
    expect(details).to_have_text(["tags=monitoring (existed)", "password=[hidden] tags= (created)"])


def test_typing_mistakes_are_caught(page, api, vhost, name):
    page.open("queues")
    form = page.unfold("Add a queue")
    for typed, says in (("work ", "“work␣” has a space"), (" ", "“␣” has a space"), ("wo\u200brk", r"wo\u{200b}rk"), ("amq.x", "reserved")):
        submit(page, form, "Add queue", says, Name=typed)
    for typed in ("x-message-ttl = 5 x-max-length = 7", "x-expires=9000,x-max-length=7", "x-dead-letter-exchange: a, x-max-length: 7", "x-expires=1 x-max-length = 7"):
        submit(page, form, "Add queue", "two settings", Name="work", Arguments=typed)
    submit(page, form, "Add queue", Arguments="x-dead-letter-exchange = dlxx")
    expect(page.tab.get_by_role("dialog")).to_contain_text("the exchange dlxx, which does not exist")
    page.agree("Cancel")
    page.says("Cancelled")
    assert api.get(f"/queues/{vhost}").json == []
    submit(page, form, "Add queue", "was added", Arguments="x-dead-letter-exchange = amq.direct\nnote = text/plain; charset=utf-8")

    page.open("users")
    submit(page, page.unfold("Add a user"), "Add user", "colon", Name="a:b", Password="secret")
    page.open("shovels")
    submit(page, page.unfold("Add a shovel"), "Add shovel", "such as amqp://", Name="s", Source="work", Destination="copy", Destination_URI="far:5672")
    api.put(f"/vhosts/{vhost}%20")
    page.open("vhosts")
    expect(page.tab.get_by_role("link", name=f"“{name}␣”")).to_be_visible()
    expect(page.tab.get_by_label("vhost", exact=True)).to_contain_text(f"“{name}␣”")
    submit(page, page.unfold("Add a virtual host"), "Add virtual host", "has a space", Name="shop ")
    api.delete(f"/vhosts/{vhost}%20")


def test_details_tell_texts_from_numbers_and_can_be_searched(page, vhost, channel):
    channel.declare("orders")
    channel.put("orders", b"wanted", headers={"customer": "globex", "number": 7, "text": "7"})
    channel.put("orders", b"other")
    search = messages_of(page, vhost, "orders")
    for typed, found in (("customer: globex", 1), ("customer: acme", 0), ('text: "7"', 1), ("number=8", 0), ("number", 1)):
        submit(page, search, "Search", Header=typed)
        expect(search).to_contain_text(f"Found {found} of 2")
    page.tab.get_by_role("button", name="wanted").click()
    expect(page.tab.get_by_role("dialog").locator("dd div")).to_have_text(["customer: globex", "number: 7", 'text: "7"'])
    page.agree("Close")
    channel.declare("private", exclusive=True)
    page.open(f"queues/{vhost}/private")
    expect(page.tab.locator("button.danger:visible")).to_have_count(0)
    page.open("queues")
    page.row("private").get_by_role("checkbox").check()
    for verb in ("Purge", "Delete"):
        expect(page.tab.get_by_role("button", name=verb, exact=True)).to_be_disabled()


def test_trace_file_keeps_one_format(page, api, vhost, name, channel):
    where = f"/traces/{vhost}/{name}"
    assert api.put(where, {"format": "json", "pattern": "#"}).status == 201
    channel.put("nowhere", b"x")
    api.eventually("/trace-files", lambda files: any(file["name"] == f"{name}.log" and file["size"] for file in files))
    api.delete(where)
    page.open("tracing")
    submit(page, page.unfold("Add a trace"), "Add trace", "has the format json", Name=name, Format="text")
    assert api.put(where, {"format": "json", "pattern": "#"}).status == 201
    api.delete(where)
    api.delete(f"/trace-files/{name}.log")


def test_import_without_a_host_names_the_pages_own_control(page, tmp_path):
    file = tmp_path / "one-host.json"
    file.write_text('{"queues": [{"name": "q", "durable": true, "auto_delete": false, "arguments": {}}]}')
    page.tab.get_by_label("vhost", exact=True).select_option("")
    page.open("definitions")
    page.tab.get_by_label("Definitions file").set_input_files(file)
    page.tab.get_by_role("button", name="Import definitions").click()
    page.says("choose a virtual host at the top")


def test_controls_and_counts_are_in_view_at_1280_pixels(page, api, managed, vhost, name):
    tab = page.tab
    api.post(f"/definitions/{vhost}", {"queues": [{"name": f"q{number}", "durable": False} for number in range(101)]})
    page.open("queues")
    expect(tab.locator("summary", has_text="Add a queue")).to_be_in_viewport(ratio=1)
    tab.get_by_label("Select all on this page").check()
    tops = {tab.get_by_role("button", name=verb, exact=True).bounding_box()["y"] for verb in ("Previous", "Pause", "Delete")}
    assert len(tops) == 1
    value = {"src-uri": managed.server.url(vhost), "src-queue": "q1", "dest-uri": managed.server.url(vhost), "dest-queue": "q2"}
    api.put(f"/parameters/shovel/{vhost}/orders-to-the-warehouse", {"value": value})
    api.eventually(f"/shovels/{vhost}", lambda shovels: [shovel["state"] for shovel in shovels] == ["running"])
    page.open("shovels")
    for verb in ("Restart", "Delete"):
        expect(tab.get_by_role("button", name=verb)).to_be_in_viewport(ratio=1)
    api.put(f"/vhosts/{vhost}", {"description": "https://wiki.example/" + "x" * 300})
    page.open("vhosts")
    delete = page.row(name).get_by_role("button", name="Delete")
    assert delete.evaluate("button => button.getBoundingClientRect().right") < 1280
