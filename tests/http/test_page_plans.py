"""The web page's dialogs show the broker's plan, and its notices say what happened, in Chromium."""

import pytest
from harness.management import q
from harness.servers import free_port
from playwright.sync_api import expect
from test_page_forms import asks, channel, is_warning, page, shared_page, submit, user  # noqa: F401

pytestmark = pytest.mark.leveret_only


def test_choosing_a_host_keeps_the_typed_permissions(page, api, vhost, name, user):  # noqa: F811
    api.put(f"/permissions/{vhost}/{q(user)}", {"configure": "^a", "write": "^a", "read": "^a"})
    page.open(f"users/{q(user)}")
    form = page.tab.locator("details", has_text="Set permissions in a virtual host")
    expect(form.get_by_label("Configure")).to_have_value("^a")
    submit(page, form, "Set permissions", "are set", Configure="^b", Write="^c", Virtual_host="/")
    granted = api.get(f"/permissions/%2F/{q(user)}").json
    assert [granted[part] for part in ("configure", "write", "read")] == ["^b", "^c", "^a"]


def test_bulk_deletion_asks_again_until_its_plan_holds(page, api, vhost, channel):  # noqa: F811
    channel.declare("q")
    page.open("queues")
    page.row("q").last.get_by_role("checkbox").check()
    channel.put("q", b"a")
    page.tab.get_by_role("button", name="Delete", exact=True).click()
    for messages in "1 message:", "2 messages", "3 messages":
        asks(page, f"1 queue with {messages}")
        assert api.get(f"/queues/{vhost}/q").status == 200
        channel.put("q", b"later")
        page.agree("Delete 1 queue")
    page.says("Deleted 1 queue. This removed 4 messages.")


def test_selected_messages_of_a_replaced_queue_are_left_alone(page, vhost, channel):  # noqa: F811
    channel.declare("q")
    channel.put("q", b"a", b"b")
    page.open(f"queues/{vhost}/q?tab=messages")
    page.tab.get_by_label("Select message 1").check()
    channel.delete("q")
    channel.declare("q")
    channel.put("q", b"x", b"y", b"z")
    expect(page.act("delete")).to_contain_text("deleted and declared again")
    expect(page.tab.get_by_role("form", name="Search")).to_contain_text("Found 3 of 3")
    expect(page.tab.get_by_label("Select message 1")).not_to_be_checked()

    channel.get("q", no_ack=False)
    page.act("delete")
    page.agree("Delete 2 messages")
    expect(page.tab.get_by_role("form", name="Act on messages")).to_contain_text("Deleted 2 of 2 messages.")
    page.tab.get_by_role("button", name="Purge queue").click()
    page.agree("Purge it")
    page.says("Purged 0 messages from the queue q. The queue q keeps 1 unacknowledged message.")


def test_publish_is_sent_once_and_names_a_duplicate(page, api, vhost, channel):  # noqa: F811
    channel.declare("q")
    api.put(f"/exchanges/{vhost}/x", {"type": "x-message-deduplication", "arguments": {"x-cache-size": 10}})
    api.post(f"/bindings/{vhost}/e/x/q/q", {"routing_key": ""})
    page.open(f"exchanges/{vhost}/x")
    form = page.unfold("Publish a message")
    button = form.get_by_role("button", name="Publish")
    submit(page, form, "Publish", "Published.")
    # The second click of a double click, after the first one's request has ended.
    button.dispatch_event("click", {"detail": 2})
    submit(page, form, "Publish", "Published.", Headers="x-deduplication-header = k")
    submit(page, form, "Publish", "is a duplicate, and was not stored in q")
    assert is_warning(page) and len(channel.bodies("q")) == 2


def test_shovel_that_has_ended_shows_its_result(page, channel):  # noqa: F811
    for queue in "ab":
        channel.declare(queue, durable=True)
    channel.put("a", b"1", b"2")
    page.open("shovels")
    submit(page, page.unfold("Add a shovel"), "Add shovel", "was added", Name="once", Source="a", Destination="b", Ends="queue-length")
    expect(page.row("finished")).to_contain_text("has moved 2 messages")


def test_shovel_to_a_url_has_that_type(page, channel, api, vhost):  # noqa: F811
    channel.declare("a", durable=True)
    page.open("shovels")
    # The queue stays empty, so nothing is posted.
    url, form = f"http://127.0.0.1:{free_port()}/hook", page.unfold("Add a shovel")
    submit(page, form, "Add shovel", "name a queue or an exchange", Name="hook", Source="a")
    submit(page, form, "Add shovel", "was added", Destination_URI=url, Destination_type="URL")
    assert api.get(f"/parameters/shovel/{vhost}/hook").json["value"]["dest-uri"] == url
    page.row("hook").get_by_role("button", name="Edit").click()
    expect(page.tab.locator("form", has_text="Save shovel").get_by_label("Destination type")).to_have_value("URL")
