"""The web page's forms do what they say, in Chromium: adds, edits, exact values, questions and results."""

import json
import re
from contextlib import contextmanager

import pytest
from harness.doctor import connect
from harness.management import q
from harness.page import opened
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only

BIG = 1234567890123456789


@pytest.fixture
def channel(managed, vhost, name):
    channel = connect(managed.server, vhost=name)
    yield channel
    channel.wire.close()


@contextmanager
def logged_in(chromium, api, *login):
    with opened(chromium, api.port) as page:
        page.tab.set_viewport_size({"width": 1280, "height": 800})
        page.log_in(*login)
        page.ready("")
        yield page
        assert [text for text in page.problems if "Failed to load resource" not in text] == []


@pytest.fixture(scope="module")
def shared_page(chromium, managed):
    with logged_in(chromium, managed.api) as page:
        yield page


@pytest.fixture
def page(shared_page, vhost):
    shared_page.open(f"search?vhost={vhost}")
    return shared_page


@pytest.fixture
def user(api, name):
    """An administrator with the password `secret`."""
    assert api.put(f"/users/{q(name)}", {"password": "secret", "tags": "administrator"}).status == 201
    yield name
    api.delete(f"/users/{q(name)}")


def submit(page, form, verb, says=None, **fields):
    for label, value in fields.items():
        field = form.get_by_label(label.replace("_", " "), exact=True)
        if field.evaluate("field => field.localName") == "select":
            field.select_option(value)
        else:
            field.fill(value)
    page.tab.evaluate("document.getElementById('status').textContent = ''")
    form.get_by_role("button", name=verb, exact=True).click()
    if says:
        page.says(says)


def asks(page, *texts):
    """The open question has these texts in view."""
    for text in texts:
        expect(page.tab.get_by_role("dialog").get_by_text(text)).to_be_in_viewport(ratio=1)


def is_warning(page):
    return page.tab.get_by_role("status").get_attribute("class") == "bad"


def messages_of(page, vhost, queue):
    page.open(f"queues/{vhost}/{queue}?tab=messages")
    search = page.tab.get_by_role("form", name="Search")
    expect(search).to_contain_text("Found")
    return search


def test_add_never_overwrites(page, api, vhost, name, user, channel):
    for queue in ("a", "b"):
        channel.declare(queue)
    here = f"amqp:///{vhost}"
    api.put(f"/exchanges/{vhost}/x", {"type": "direct", "durable": True})
    api.put(f"/policies/{vhost}/x", {"pattern": "^none$", "definition": {"max-length": 1}})
    api.put(f"/parameters/shovel/{vhost}/x", {"value": {"src-uri": here, "src-queue": "a", "dest-uri": here, "dest-queue": "b"}})
    api.put(f"/parameters/federation-upstream/{vhost}/x", {"value": {"uri": here}})
    before = api.get("/definitions").json
    for where, title, fields in (
        ("users", "a user", {"Name": user, "Password": "other"}),
        ("vhosts", "a virtual host", {"Name": name, "Description": "other"}),
        ("queues", "a queue", {"Name": "a"}),
        ("exchanges", "an exchange", {"Name": "x"}),
        ("policies", "a policy", {"Name": "x", "Pattern": "other", "Definition": "max-length = 2"}),
        ("shovels", "a shovel", {"Name": "x", "Source": "b", "Destination": "a"}),
        ("federation", "an upstream", {"Name": "x", "URI": "amqp://"}),
    ):
        page.open(where)
        submit(page, page.unfold(f"Add {title}"), f"Add {title.split(' ', 1)[1]}", "exists already. Nothing was changed.", **fields)
    assert api.get("/definitions").json == before


def test_user_forms_change_only_what_the_user_changed(page, api, vhost, user):
    grant, login = f"/permissions/{vhost}/{q(user)}", f"/users/{q(user)}"
    api.put(grant, {"configure": r"^ann\.", "write": r"^ann\.", "read": ""})
    page.open(f"users/{q(user)}")
    form = page.tab.locator("details", has_text="Set permissions in a virtual host")
    expect(form.get_by_label("Configure")).to_have_value(r"^ann\.")
    submit(page, form, "Set permissions", "are set", Read="mine")
    assert [api.get(grant).json[part] for part in ("configure", "write", "read")] == [r"^ann\.", r"^ann\.", "mine"]

    form.get_by_label("Read").fill("again")
    api.put(grant, {"configure": "", "write": "theirs", "read": "theirs"})
    submit(page, form, "Set permissions", "changed Read to “theirs”. Nothing was saved.")
    assert api.get(grant).json["read"] == "theirs"
    submit(page, form, "Set permissions", "are set")
    assert [api.get(grant).json[part] for part in ("configure", "write", "read")] == ["", "theirs", "again"]
    form.get_by_label("Read").fill("late")
    api.delete(grant)
    submit(page, form, "Set permissions", "deleted this meanwhile")
    assert api.get(grant).status == 404

    form = page.unfold("Change the password or the tags")
    api.put(login, {"password": "secret", "tags": "management"})
    submit(page, form, "Change", "Changed the password of", New_password="new")
    assert api.user(user, "new").get("/whoami").json["tags"] == ["management"]
    submit(page, form, "Change", "The tag “admin” allows nothing.", Tags="management, admin")
    assert is_warning(page) and api.user(user, "new").get("/whoami").json["tags"] == ["management", "admin"]

    submit(page, page.unfold("Set topic permissions"), "Set topic permissions", "are set", Write="^a")
    page.row("amq.topic").get_by_role("button", name="Clear").click()
    page.agree("Clear topic permissions")
    page.says("Cleared")
    assert api.get(f"{login}/topic-permissions").json == []


def test_editors_keep_exact_values_passwords_and_the_changes_of_others(page, api, managed, vhost):
    policy, editor = f"/policies/{vhost}/p", page.tab.locator("tr.editor")
    stored = {"pattern": "^none$", "priority": BIG, "definition": {"max-length-bytes": BIG, "max-length": 1}}
    api.put(policy, stored)
    page.open("policies")
    page.row("^none$").get_by_role("button", name="Edit").click()
    editor.get_by_label("Definition").fill(f"max-length-bytes = {BIG}\nmax-length = 2\ndead-letter-routing-key = 7")
    api.put(policy, stored | {"pattern": "^other$", "definition": stored["definition"] | {"expires": 5000}})
    page.tab.reload()
    page.ready("policies")
    submit(page, editor, "Save policy", "is set")
    saved = api.get(policy).json
    assert (saved["pattern"], saved["priority"]) == ("^other$", BIG)
    assert saved["definition"] == {"max-length-bytes": BIG, "max-length": 2, "expires": 5000, "dead-letter-routing-key": "7"}

    remote, here = managed.server.url(vhost), f"amqp:///{vhost}"
    shovel = {"src-uri": remote, "src-queue": "missing", "src-predeclared": True, "dest-uri": here, "dest-queue": "b", "src-prefetch-count": 3}
    for where, component, value, label in (("shovels", "shovel", shovel, "Save shovel"), ("federation", "federation-upstream", {"uri": remote}, "Save upstream")):
        api.put(f"/parameters/{component}/{vhost}/link", {"value": value})
        page.open(where)
        row = page.row("link").filter(has_text=f"127.0.0.1:{managed.server.port}")
        if component == "shovel":
            expect(row).to_contain_text(re.compile("failing, and retries.*missing"))
        row.get_by_role("button", name="Edit").click()
        expect(editor.get_by_label("URI").first).to_have_value(re.compile("guest:••••@"))
        submit(page, editor, label, "is saved", Acknowledges="on-publish")
        assert api.get(f"/parameters/{component}/{vhost}/link").json["value"] == value | {"ack-mode": "on-publish"}

    api.put(f"/vhost-limits/{vhost}/max-queues", {"value": 77})
    page.open("limits")
    form = page.unfold("Set a limit of a virtual host")
    form.get_by_label("Limit", exact=True).select_option("max-queues")
    expect(form.get_by_label("Value")).to_have_value("77")
    submit(page, form, "Set limit", "is set", Limit="max-bytes", Value=str(BIG))
    assert api.get(f"/vhost-limits/{vhost}").json[0]["value"] == {"max-queues": 77, "max-bytes": BIG}


def test_values_stay_exact_and_text_stays_text(page, api, vhost):
    api.put(f"/vhosts/{vhost}", {"default_queue_type": "quorum"})
    page.open("queues")
    submit(page, page.unfold("Add a queue"), "Add queue", "with the type classic", Name="q", Type="classic", Arguments=f"x-max-length-bytes = {2**63 - 1}")
    page.open(f"queues/{vhost}/q?tab=publish-and-get")
    form = page.unfold("Publish a message")
    for typed, advice in (("content-type = a", "Write content_type."), ("correlationId = a", "Write correlation_id."), ("delivery_mode = 1", "Use the field")):
        submit(page, form, "Publish", advice, Properties=typed)
    headers = f'id = {BIG}\nsha = 1234e5\nzip = 01234\nversion = 1.10\nhalf = 0.5\nquoted = "7"\nlong = {BIG}123\nlist = [{BIG}, 1.0]'
    submit(page, form, "Publish", "Published.", Headers=headers, Properties=f"message_id = 1.10\ncorrelation_id = {BIG}\npriority = 3", Payload=f'{{"id":{BIG}}}')
    (message,) = api.get(f"/queues/{vhost}/q/peek?count=9").json
    expected = {"id": BIG, "sha": "1234e5", "zip": "01234", "version": "1.10", "half": 0.5, "quoted": "7", "long": f"{BIG}123", "list": [BIG, 1.0]}
    assert message["properties"] == {"message_id": "1.10", "correlation_id": str(BIG), "priority": 3, "delivery_mode": 2, "headers": expected}
    getting = page.unfold("Get messages")
    submit(page, getting, "Get messages", "Showing 1 message.")
    for text in (f"id: {BIG}", f"list: [{BIG},1.0]", f'"id": {BIG}'):
        expect(getting).to_contain_text(re.compile(re.escape(text).replace(r'":\ ', '": ?')))
    submit(page, form, "Publish", "routed to no queue", Routing_key="nowhere")
    assert is_warning(page)

    page.choose("Bindings")
    form = page.unfold("Bind this queue to an exchange")
    submit(page, form, "Bind", "Bound", Exchange="amq.headers", Arguments=f"id = {BIG}")
    submit(page, form, "Bind", "exists already")
    page.open("definitions")
    with page.tab.expect_download() as saved:
        page.tab.get_by_role("button", name="Export definitions").click()
    assert f"vhost-{vhost}" in saved.value.suggested_filename
    exported = api.get(f"/definitions/{vhost}").json
    assert json.loads(saved.value.path().read_text()) == exported and exported["bindings"][0]["arguments"] == {"id": BIG}
    api.delete(f"/queues/{vhost}/q")
    page.tab.get_by_label("Definitions file").set_input_files(saved.value.path())
    page.tab.get_by_role("button", name="Import definitions").click()
    page.agree("Import it")
    page.says("2 of 2 objects created or changed")
    assert api.get(f"/queues/{vhost}/q").json["arguments"]["x-max-length-bytes"] == 2**63 - 1


def test_actions_on_messages_name_their_object_and_take_only_that(page, vhost, name, channel):
    tab, large = page.tab, b"x" * 60_000
    channel.declare("q")
    channel.confirm()
    channel.put("q", b"taken", large, *(b"%d" % number for number in range(2, 31)))
    page.open(f"queues/{vhost}/q?tab=publish-and-get")
    form = page.unfold("Get messages")
    submit(page, form, "Get messages", "Nothing was changed.", Peek_from_position="5", Mode="ack_requeue_false")
    submit(page, form, "Get messages", Peek_from_position="1")
    asks(page, f"Remove the first message of the queue q in {name}?")
    channel.call("basic.get", queue="q", no_ack=True)
    page.agree("Remove")
    asks(page, "the effect is no longer the one that was shown")
    page.agree("Remove")
    expect(form.get_by_label("Payload")).to_have_text(large.decode())

    page.choose("Messages")
    search = tab.get_by_role("form", name="Search")
    for row in (1, 2):
        tab.get_by_role("row").nth(row).get_by_role("checkbox").check()
    for button, position in (("Next", "page 2"), ("Previous", "page 1")):
        search.get_by_role("button", name=button).click()
        expect(search).to_contain_text(position)
    page.act("delete")
    asks(page, f"Delete 2 messages from the queue q in {name}?")
    page.agree("Delete 2 messages")
    expect(search).to_contain_text("of 27 messages.")

    page.act("delete")
    asks(page, "No message is selected")
    assert channel.bodies("q") == [b"%d" % number for number in range(4, 31)]
    channel.put("q", b"new")
    page.agree("Delete 27 messages")
    expect(tab.get_by_role("form", name="Act on messages")).to_contain_text("The other 27 no longer matched.")

    page.choose("Overview")
    channel.put("q", b"newer")
    page.choose("Messages")
    expect(search).to_contain_text("Found 2 of 2 messages.")
    tab.get_by_role("button", name="Purge queue").click()
    asks(page, "This deletes 2 messages.")
    page.agree("Purge it")
    expect(search).to_contain_text("Found 0 of 0 messages.")
    tab.get_by_role("button", name="Delete queue").click()
    asks(page, f"Delete the queue q in {name}?")
    tab.go_back()
    expect(tab.get_by_role("dialog")).to_have_count(0)


def test_harm_is_in_view(page, api, vhost, name, channel):
    tab = page.tab
    api.put(f"/exchanges/{vhost}/dlx", {"type": "fanout"})
    for number in range(21):
        channel.declare(f"q{number}", arguments={"x-dead-letter-exchange": "dlx"} if number == 7 else {})
        channel.put(f"q{number}", b"a", b"b")
    api.eventually(f"/vhosts/{vhost}", lambda found: found.get("messages") == 42)
    page.open("policies")
    form = page.unfold("Add a policy")
    submit(page, form, "Add policy", Name="short", Pattern="^q", Definition="max-length = 1")
    asks(page, f"Set the policy short in {name}?", "drops 21 messages", "Set it")
    page.agree("Cancel")
    page.open(f"exchanges/{vhost}/dlx")
    tab.get_by_role("button", name="Delete this exchange").click()
    asks(page, "It is the dead-letter exchange of q7.")
    page.open("vhosts")
    page.row(name).get_by_role("button", name="Delete").click()
    asks(page, "21 queues with 42 messages")
    page.open("shovels")
    form = page.unfold("Add a shovel")
    submit(page, form, "Add shovel", "endless loop", Name="s", Source="q1", Destination="q1")
    submit(page, form, "Add shovel", "The queue q does not exist", Source="q")
    submit(page, form, "Add shovel", Source="q2", Destination="typo")
    asks(page, "The queue typo does not exist")
    page.agree("Cancel")
    assert api.get(f"/parameters/shovel/{vhost}").json == [] and len(api.get(f"/queues/{vhost}").json) == 21


def test_import_of_definitions_says_what_it_will_do_and_has_done(page, api, vhost, channel):
    channel.declare("q")
    channel.put("q", b"a", b"b", b"c")
    api.put(f"/exchanges/{vhost}/x", {"type": "topic"})
    api.eventually(f"/queues/{vhost}/q", lambda queue: queue["messages"] == 3)
    page.open("definitions")

    def load(text, says=None):
        page.tab.get_by_label("Definitions file").set_input_files({"name": "a.json", "mimeType": "application/json", "buffer": text})
        submit(page, page.tab, "Import definitions", says)

    for text in (b"", b'{"name": "left-pad", "files": ["a"]}'):
        load(text, "has no definitions")
    load(b"{", "not valid JSON")
    policy = {"name": "short", "pattern": "^q$", "definition": {"max-length": 1}}
    load(json.dumps({"vhosts": [{"name": "other"}], "policies": [policy | {"vhost": "other"}]}).encode(), "choose “all” at the top")
    load(json.dumps({"policies": [policy], "exchanges": [{"name": "x", "type": "fanout"}]}).encode())
    asks(page, "drops 2 messages", "adds 1 and replaces 0")
    page.agree("Import it")
    page.says(re.compile("1 of 2 objects created or changed. 1 warning: exchange 'x'.*stays unchanged"))
    assert is_warning(page)


def test_import_and_copy_of_messages_say_what_happened(page, vhost, channel):
    tab = page.tab
    channel.declare("refusing", arguments={"x-max-length": 10, "x-overflow": "reject-publish"})
    channel.declare("dropping", arguments={"x-max-length": 3})
    channel.declare("copies")
    array = json.dumps([{"payload": str(number), "payload_encoding": "string", "properties": {"headers": {"id": BIG}}} for number in range(100)], indent=1)
    messages_of(page, vhost, "refusing")
    form = tab.get_by_role("form", name="Act on messages")
    form.get_by_label("Action").select_option("import")
    form.get_by_label("JSON Lines file").set_input_files({"name": "a.json", "mimeType": "application/json", "buffer": array.encode()})
    page.act("import")
    page.agree("Import 100 messages")
    expect(form).to_contain_text(re.compile(r"stopped after \d+ of"))
    count = channel.declare("refusing", passive=True).message_count
    expect(form).to_contain_text(f"stopped after {count} of 100 messages")

    expect(page.act("copy", Destination="dropping")).to_contain_text('in the field "If full"')
    form.get_by_label("If full").select_option("drop")
    page.act("copy")
    asks(page, "drops or dead-letters messages")
    page.agree("Cancel")

    page.act("copy", Destination="copies", Per_second=5)
    asks(page, f"{count} to copies")
    tab.route("**/messages/jobs/*", lambda route: route.abort())
    page.agree(f"Copy {count} messages")
    expect(form).to_contain_text("the job continues")
    tab.unroute("**/messages/jobs/*")
    expect(form).to_contain_text(f"Copied {count} of {count} messages.")


def test_own_login_and_the_next_user(chromium, api, vhost, name, user):
    with logged_in(chromium, api, user, "secret") as page:
        tab = page.tab
        expect(tab.locator("#node-name")).to_contain_text(api.get("/overview").json["node"])
        page.open(f"users/{q(user)}")
        form = page.unfold("Change the password or the tags")
        submit(page, form, "Change", "Changed the password", New_password="new")
        page.refresh()
        submit(page, form, "Change", Tags="monitoring")
        asks(page, "You lose your own access")
        page.agree("Remove it")
        page.ready("")
        tab.get_by_label("vhost", exact=True).select_option(name)
        expect(tab.get_by_text("You have no permissions in this virtual host.")).to_be_visible()
        expect(tab.get_by_role("heading", name=f"Virtual host {name}")).to_be_visible()
        expect(tab.locator(".tile", has_text="ready")).to_have_text("0ready")
        expect(tab.locator("#outdated")).to_be_hidden()

        page.open("cluster")
        tab.get_by_role("button", name="Log out").click()
        api.put(f"/users/{q(user)}", {"password": "secret", "tags": "policymaker"})
        page.log_in(user, "secret")
        page.ready("")
        expect(tab.get_by_label("vhost", exact=True)).to_have_value("")
        for title in ("Shovels", "Federation"):
            page.menu(title)
            page.ready(title.lower())
            expect(tab.locator("#outdated")).to_be_hidden()


def test_searches_errors_streams_and_long_names(page, api, vhost, name, channel):
    tab = page.tab
    for queue in ("Zürich orders", "W" * 75):
        channel.declare(queue)
    channel.consume("Zürich orders", "worker")
    api.put(f"/queues/{vhost}/log", {"durable": True, "arguments": {"x-queue-type": "stream"}})
    tab.goto(f"{page.base}#/queues/{vhost}")
    expect(tab.get_by_text("Queues – 3 of 3")).to_be_visible()
    assert tab.locator("html, .scroll").evaluate_all("all => all.every((box) => box.scrollWidth <= box.clientWidth)")
    tab.get_by_label("Filter by name").fill("orders zurich ")
    expect(tab.get_by_text("Queues – 1 of 3")).to_be_visible()
    tab.get_by_label("Regular expression").check()
    tab.get_by_label("Filter by name").fill("(")
    expect(tab.get_by_text("“(” is not a valid regular expression.")).to_be_visible()

    for text, found in (("prefetch_count", 0), ("worker ", 1)):
        page.open("search")
        page.open(f"queues/{vhost}/{q('Zürich orders')}?tab=consumers&consumers.filter={q(text)}")
        expect(tab.get_by_text(f"Consumers – {found}")).to_be_visible()
    assert api.user(name).get("/whoami").status == 401
    assert len(api.get(f"/nodes/{q(api.get('/overview').json['node'])}/log?search={q(f'{name} denied ')}").json) == 1

    messages_of(page, vhost, "log")
    expect(tab.get_by_role("button", name="Purge queue")).to_be_hidden()
    assert not {"Move", "Delete"} & set(tab.get_by_label("Action").locator("option").all_text_contents())
    page.open("policies")
    form = page.unfold("Add a policy")
    submit(page, form, "Add policy", 'cannot have "max-lenght"', Name="p", Pattern="^q", Definition="max-lenght = 1")


def test_deleting_the_file_of_a_running_trace_stops_it(page, api, vhost, name):
    for trace in (f"{name}-a", f"{name}-b"):
        assert api.put(f"/traces/{vhost}/{q(trace)}", {"format": "text", "pattern": "#"}).status == 201
    assert api.delete(f"/trace-files/{q(name)}-b.log").status == 204
    page.open("tracing")
    page.row(f"{name}-a.log").get_by_role("button", name="Delete").click()
    asks(page, "This also stops the trace")
    page.agree("Delete it")
    page.says("stopped its trace")
    page.row(f"{name}-b").get_by_role("button", name="Stop").click()
    page.says("Its file was deleted earlier.")
    assert api.get(f"/traces/{vhost}").json == []
