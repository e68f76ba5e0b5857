"""The audit trail: in the log, the CLI, the API and the page."""

import base64
import json
import os
import pwd
import re
import subprocess

import pika
import pytest
from harness.cluster import ctl, name_of, rows
from harness.federation import until
from harness.management import Api, start
from harness.page import opened
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only

SYSTEM_USER = pwd.getpwuid(os.getuid()).pw_name
SECRET = "Zq9secretZq9"


@pytest.fixture(scope="module")
def node(launch):
    node = start(launch, "audit", **{"leveret.worker_threads": 8})
    yield node
    node.server.close()


def last(api, fields, count=1):
    return [tuple(entry[field] for field in fields.split()) for entry in api.get(f"/events?limit={count}").json]


def run(server, *words, **environment):
    return subprocess.run([server.binary, *map(str, words)], env={**os.environ, **environment}, timeout=120, check=False).returncode


def test_each_interface_names_its_user_once(node):
    node.api.put("/users/ann", {"password": SECRET, "tags": "monitoring"})
    ctl(node.server, "set_permissions", "ann", "^a", "", "^a")
    ctl(node.server, "add_user", "ann", SECRET, code=None)
    for login in ("guest:guest", f"ann:{SECRET}"):
        for words in (["add_vhost", "v"], ["list_vhosts"]):
            run(node.server, "ctl", "--uri", f"http://{login}@127.0.0.1:{node.api.port}", *words)
    node.api.user("ann", SECRET).delete("/vhosts/v")
    node.api.get("/definitions?secrets=true")
    assert last(node.api, "user via action vhost object details result", 7) == [
        ("guest", "http", "PUT /api/users", "", "ann", "password=[hidden] tags=monitoring (created)", "ok"),
        (SYSTEM_USER, "cli", "set_permissions", "/", "ann", "^a '' ^a", "ok"),
        (SYSTEM_USER, "cli", "add_user", "", "ann", "[hidden]", "failed"),
        ("guest", "http", "add_vhost", "v", "v", "", "ok"),
        ("ann", "http", "add_vhost", "v", "v", "", "refused"),
        ("ann", "http", "DELETE /api/vhosts", "v", "v", "", "refused"),
        ("guest", "http", "GET /api/definitions", "", "", "secrets=true", "ok"),
    ]
    line = r'audit user="guest" via="http" source="127.0.0.1:\d+" action="PUT /api/users" object="ann" .* result="ok"'
    until(lambda: re.search(line, node.server.log()), "the log line")
    assert rows(node.server, "list_events") == node.api.get("/events").json
    assert rows(node.server, "list_events", "--user", "ann", "--vhost", "v", "--search", "delete", "reason") == [{"reason": "Not administrator user"}]
    assert node.api.user("ann", SECRET).get("/events").status == 401
    assert node.api.user("ann", SECRET).post("/ctl", {"v": 1, "verb": "list_events"}).status == 401
    assert node.api.get("/events?limit=-1").status == 400


def test_every_route_that_changes_something_is_recorded(node):
    paths = node.api.get("/openapi.json").json["paths"]
    changes = [(method.upper(), path) for path in paths for method in paths[path] if method != "get" and not path.endswith(("/login", "/publish", "/search", "/summary"))]
    assert len(changes) > 50
    count = len(node.api.get("/events").json)
    for api in (node.api, Api(node.api.port, None)):
        for method, path in changes:
            api.send(method, "/api" + re.sub(r"\{\w+\}", "none", path.removeprefix("/api")), {})
    assert len(node.api.get("/events").json) == count + 2 * len(changes)


def test_purges_count_their_messages(node):
    with node.connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("q")
        for discard in (channel.queue_purge, lambda q: node.api.delete(f"/queues/%2F/{q}/contents"), lambda q: ctl(node.server, "purge_queue", q), channel.queue_delete):
            channel.basic_publish("", "q", b"")
            discard("q")
        channel.queue_delete("q")
        with pytest.raises(pika.exceptions.ChannelClosedByBroker):
            channel.queue_purge("q")
    done = [(action, "q", "messages=1", "ok") for action in ("queue.purge", "DELETE /api/queues/contents", "purge_queue", "queue.delete")]
    assert last(node.api, "action object details result", 5) == [*done, ("queue.purge", "q", "", "failed")]


def test_good_and_bad_requests_leave_no_secret(node):
    for user in ({"pasword": SECRET}, {"password_hash": SECRET}, {"password_hash": SECRET + "!"}, {"password": [SECRET]}):
        node.api.put("/users/s", {"tags": "", **user})
        node.api.post("/definitions", {"users": [{"name": "s", **user}]})
    node.api.put("/users/s", '{"password": "' + SECRET)
    for uri in (f"amqp://u:{SECRET}@127.0.0.1", f"amqp:/u:{SECRET}@127.0.0.1", f"x://u:/ {SECRET}@127.0.0.1", f"amqps://127.0.0.1?password={SECRET}"):
        parameter = {"component": "federation-upstream", "vhost": "/", "name": "s", "value": {"uri": uri}}
        node.api.put("/parameters/federation-upstream/%2F/s", parameter)
        node.api.post("/definitions", {"parameters": [{**parameter, "component": "shovel", "value": {"src-uri": uri}}]})
        for text in (json.dumps(parameter["value"]), uri):
            ctl(node.server, "set_parameter", "federation-upstream", "s", text, code=None)
    node.api.put("/global-parameters/s", {"value": {"k": SECRET}})
    ctl(node.server, "set_global_parameter", "s", json.dumps(SECRET))
    ctl(node.server, "change_password", "s", SECRET)
    node.api.post("/ctl", {"v": 1, "verb": "add_usr", "args": ["s", SECRET]})
    node.api.delete("/users/s", Authorization=f"Bearer {SECRET}")
    node.api.user("guest", SECRET).delete("/users/s")
    node.api.delete("/users/the-end")
    until(lambda: "the-end" in node.server.log(), "the log line")
    everything = node.server.log_path.read_text() + (node.server.data_dir / "audit.jsonl").read_text()
    assert "amqp://127.0.0.1" in everything
    assert not [line for line in everything.splitlines() if SECRET in line or base64.b64encode(SECRET.encode()).decode() in line]


def test_import_backup_and_restore_are_listed_after_a_kill(launch, tmp_path):
    file, backup = tmp_path / "definitions.json", tmp_path / "backup"
    file.write_text(json.dumps({"vhosts": [{"name": "v"}]}))
    with launch("audit-file", load_definitions=str(file)) as server:
        server.start()
        assert run(server, "backup", "--data-dir", server.data_dir, "--vhost", "v", backup) == 0
        ctl(server, "delete_vhost", "v")
        assert run(server, "restore", "--data-dir", server.data_dir, backup) == 0
        server.kill()
        server.start()
        entries = rows(server, "list_events")
    assert entries[0]["source"] == str(file)
    assert [f"{it['via']} {it['action']} {it['details']}" for it in entries] == [
        "file import_definitions vhost 'v'; objects=1 changed=1",
        *("cli backup started vhost=v", "cli backup finished", "cli delete_vhost ", "cli restore started vhost=v", "cli restore finished vhost=v"),
        "file import_definitions objects=0 changed=0",
    ]


def test_entries_survive_a_reset(launch):
    with launch("audit-reset").start() as server:
        for words in ["add_vhost", "v"], ["stop_app"], ["reset"], ["start_app"]:
            ctl(server, *words)
        assert rows(server, "list_vhosts", "name") == [{"name": "/"}]
        assert "add_vhost" in [it["action"] for it in rows(server, "list_events")]


def test_cluster_lists_the_entries_of_a_killed_node(three, tmp_path):
    victim = three.nodes[2]
    forged = json.dumps({"via": "cli", "user": "forged", "source": ""})
    three.apis[0].post("/ctl", {"v": 1, "verb": "add_vhost", "args": ["a"], "options": {"node": name_of(victim), "origin": forged}})
    remote = {"RABBITMQ_ERLANG_COOKIE": three.cookie.read_text(), "RABBITMQ_DIST_PORT": str(three.ports[2]), "SYS_PREFIX": str(tmp_path)}
    (tmp_path / "rabbitmqctl").symlink_to(victim.binary)
    subprocess.run([tmp_path / "rabbitmqctl", "-n", name_of(victim), "add_vhost", "b"], env=remote, cwd=tmp_path, timeout=120, check=True)
    with three.managed(2).connect() as connection:
        channel = connection.channel()
        channel.queue_declare("c")
        channel.queue_purge("c")
    entries = three.apis[1].get("/events").json
    assert [(it["via"], it["user"][:4], it["object"]) for it in entries] == [("http", "gues", "a"), ("cookie", "ctl-", "b"), ("amqp", "gues", "c")]
    assert all(it["node"] == name_of(victim) and it["source"].startswith("127.0.0.1:") for it in entries)
    copy = three.nodes[0].data_dir / "audit.jsonl"
    until(lambda: copy.exists() and "queue.purge" in copy.read_text(), "the copy")
    victim.kill()
    assert rows(three.nodes[0], "list_events") == entries


def test_page_shows_names_as_text(node, chromium):
    markup = "<img src=x onerror=window.harm=1>"
    ctl(node.server, "add_vhost", markup)
    ctl(node.server, "add_vhost", "plain")
    with opened(chromium, node.api.port) as page:
        page.log_in()
        page.ready("")
        page.menu("Events")
        expect(page.tab.get_by_role("row").nth(1)).to_contain_text("plain")
        page.tab.get_by_label("Search", exact=True).fill("onerror")
        expect(page.tab.get_by_role("row")).to_have_count(2)
        expect(page.row(markup)).to_contain_text(SYSTEM_USER)
        assert page.problems == [] and page.tab.evaluate("window.harm") is None
