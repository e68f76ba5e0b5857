"""A user has two passwords for a while: `change_password --keep-old`, `list_old_password_clients` and `clear_old_password`."""

import base64
import hashlib
import json
import shlex
import socket
import struct
from contextlib import ExitStack, closing

import pika
import pytest
from harness.cluster import ctl, name_of, rows
from harness.management import Three, start
from harness.manual import shell_blocks
from harness.paths import ROOT
from harness.servers import free_port
from test_backup import connect, run
from test_nodes import until

pytestmark = pytest.mark.leveret_only

WARNING = "their next login will fail"
NAMED = {"leveret.node_name": "one@host"}
PAGE = ROOT / "docs/operate/passwords.md"


def add_user(node, user, password):
    ctl(node, "add_user", user, password)
    ctl(node, "set_permissions", user, ".*", ".*", ".*")
    ctl(node, "set_user_tags", user, "management")


def working(node, user, *passwords):
    """Those of the passwords with which the user can log in."""

    def works(password):
        try:
            connect(node, user=f"{user}:{password}").close()
        except pika.exceptions.ProbableAuthenticationError:
            return False
        return True

    return [password for password in passwords if works(password)]


def listed(node, *user):
    found = rows(node, "list_old_password_clients", *user)
    return sorted((row["node"], row["protocol"], row["password"], bool(row["connection"])) for row in found)


def connect_mqtt(port, user, password):
    fields = b"".join(struct.pack(">H", len(text)) + text.encode() for text in ("device", user, password))
    body = b"\0\4MQTT\4\xc2\0\0" + fields
    client = socket.create_connection(("127.0.0.1", port), timeout=30)
    client.sendall(bytes([0x10, len(body)]) + body)
    assert client.recv(4, socket.MSG_WAITALL) == b"\x20\2\0\0"
    return client


def test_clients_of_all_nodes_are_listed_until_they_have_the_new_password(pytestconfig, tmp_path):
    with ExitStack() as stack:
        three = stack.enter_context(closing(Three(pytestconfig.getoption("--binary"), tmp_path)))
        nodes, mqtt_port = three.nodes, free_port()
        nodes[1].settings["mqtt.listeners.tcp.1"] = f"127.0.0.1:{mqtt_port}"
        three.start()
        names = [name_of(node) for node in nodes]
        change, list_clients, end = shell_blocks(PAGE)[0].splitlines()

        def follow(line):
            return ctl(nodes[0], *shlex.split(line, comments=True)[2:])

        add_user(nodes[0], "nova", "secret")
        early, late = (connect(node, user="nova:secret") for node in (nodes[0], nodes[2]))
        assert listed(nodes[1]) == []
        assert WARNING not in follow(change)
        stack.enter_context(connect_mqtt(mqtt_port, "nova", "secret"))
        renewed = connect(nodes[1], user="nova:new-secret")
        assert three.apis[2].user("nova", "secret").get("/whoami").status == 200
        assert three.apis[0].user("nova", "new-secret").get("/whoami").status == 200
        others = [(names[1], "mqtt", "old", True), (names[2], "amqp091", "old", True), (names[2], "http", "old", False)]
        assert listed(nodes[1]) == listed(nodes[2], "nova") == sorted([(names[0], "amqp091", "old", True), *others])
        assert listed(nodes[0], "guest") == []
        early.close()
        until(lambda: listed(nodes[0]) == sorted(others), "the closed connection is listed")
        assert "mqtt" in follow(list_clients)

        assert f"no longer works: 2. They keep running, and {WARNING}" in follow(end)
        assert listed(nodes[0]) == sorted([(names[1], "mqtt", "ended", True), (names[2], "amqp091", "ended", True)])
        late.channel().queue_declare("still-open")
        renewed.close()
        for node, api in zip(nodes, three.apis, strict=True):
            assert working(node, "nova", "secret", "new-secret") == ["new-secret"]
            assert api.user("nova", "secret").get("/whoami").status == 401
        for line in shell_blocks(PAGE)[1].splitlines():
            follow(line)
        until(lambda: listed(nodes[0]) == [], "the connections stay")


@pytest.fixture(scope="module")
def cached(launch):
    """A standalone node whose stored users are behind a login cache."""
    settings = {"auth_backends.1": "cache", "auth_cache.cached_backend": "internal", "auth_cache.cache_ttl": 3_600_000, **NAMED}
    managed = start(launch, "old-password", **settings)
    yield managed
    managed.server.close()


def test_other_changes_of_the_password_end_the_old_one(cached, name):
    node, api = cached.server, cached.api
    add_user(node, name, "first")
    for change, left in (
        (lambda: ctl(node, "change_password", name, "third"), ["third"]),
        (lambda: ctl(node, "change_password", name, "second"), ["second"]),
        (lambda: ctl(node, "change_password", name, "first"), ["first"]),
        (lambda: ctl(node, "clear_password", name), []),
        (lambda: api.put(f"/users/{name}", {"password": "third", "tags": ""}), ["third"]),
        # These keep the current hash.
        (lambda: api.put(f"/users/{name}", api.get(f"/users/{name}").json), ["first", "second"]),
        (lambda: api.put(f"/users/{name}", {"password": "second", "tags": ""}), ["first", "second"]),
        (lambda: ctl(node, "set_user_tags", name, "monitoring"), ["first", "second"]),
        (lambda: ctl(node, "change_password", name, "second", "--keep-old"), ["first", "second"]),
    ):
        ctl(node, "change_password", name, "first")
        ctl(node, "change_password", name, "second", "--keep-old")
        assert working(node, name, "first", "second", "third") == ["first", "second"]
        change()
        assert working(node, name, "first", "second", "third") == left
    assert "already has two passwords" in ctl(node, "change_password", name, "third", "--keep-old", code=69)
    ctl(node, "change_password", name, "first", "--keep-old")
    ctl(node, "clear_old_password", name)
    assert working(node, name, "first", "second", "third") == ["first"]


def hashed(password):
    salt = b"salt"
    return {"password_hash": base64.b64encode(salt + hashlib.sha256(salt + password.encode()).digest()).decode()}


def test_repeated_password_does_not_end_a_rotation(cached, name, tmp_path):
    node, api, both = cached.server, cached.api, ["first", "second"]

    def by_import(fields):
        (path := tmp_path / "users.json").write_text(json.dumps({"users": [{"name": name, "tags": "", **fields}]}))
        ctl(node, "import_definitions", str(path))

    add_user(node, name, "first")
    for send in by_import, lambda fields: api.put(f"/users/{name}", {"tags": "", **fields}):
        ctl(node, "change_password", name, "first")
        exported = {"password_hash": api.get(f"/users/{name}").json["password_hash"]}
        ctl(node, "change_password", name, "second", "--keep-old")
        for fields in {"password": "second"}, {"password": "first"}, exported, hashed("second"):
            send(fields)
            assert working(node, name, *both) == both, fields
        ctl(node, "clear_old_password", name)
        assert working(node, name, *both) == ["second"]
    ctl(node, "change_password", name, "first", "--keep-old")
    by_import({"password": "third"})
    assert working(node, name, *both, "third") == ["third"]
    assert "its old password still works" in node.log() and "its old password has ended" in node.log()


def test_start_with_the_new_password_in_the_definitions_keeps_the_old_one(launch, tmp_path):
    def write(password):
        permissions = {"user": "nova", "vhost": "/", "configure": "", "write": "", "read": ""}
        path.write_text(json.dumps({"vhosts": [{"name": "/"}], "users": [{"name": "nova", "password": password}], "permissions": [permissions]}))

    path = tmp_path / "definitions.json"
    write("first")
    with launch("loaded", load_definitions=str(path)).start() as node:
        ctl(node, "change_password", "nova", "second", "--keep-old")
        write("second")
        node.stop()
        assert working(node.start(), "nova", "first", "second") == ["first", "second"]


def test_plain_change_warns_of_the_connections_that_it_locks_out(cached, name):
    node = cached.server
    add_user(node, name, "first")
    with connect(node, user=f"{name}:first"):
        assert WARNING not in ctl(node, "change_password", name, "first")
        assert WARNING in ctl(node, "change_password", name, "second")
        answer = json.loads(ctl(node, "change_password", name, "third", "--formatter", "json"))
        assert answer["result"] == "ok" and WARNING in answer["warning"]
        assert listed(node, name) == [(name_of(node), "amqp091", "ended", True)]


def test_old_password_survives_restarts_exports_and_backups_and_is_audited(launch, tmp_path):
    with launch("source", **NAMED).start() as source, launch("target").start() as target:
        add_user(source, "nova", "first-secret")
        ctl(source, "change_password", "nova", "second-secret", "--keep-old")
        both = ["first-secret", "second-secret"]
        for end in (source.kill, source.stop):
            end()
            assert working(source.start(), "nova", *both) == both
        assert listed(source) == [(name_of(source), "amqp091", "old", False)]
        ctl(source, "export_definitions", str(tmp_path / "definitions.json"))
        run(source, "backup", tmp_path / "backup")
        for load in (lambda: ctl(target, "import_definitions", str(tmp_path / "definitions.json")), lambda: run(target, "restore", tmp_path / "backup")):
            load()
            assert working(target, "nova", *both) == both
            ctl(target, "delete_user", "nova")
        ctl(source, "clear_old_password", "nova")
        source.stop()
        trail = (source.data_dir / "audit.jsonl").read_text()
        entries = [entry for entry in map(json.loads, trail.splitlines()) if "password" in entry["action"]]
        assert [(entry["action"], entry["object"]) for entry in entries] == [("change_password", "nova"), ("clear_old_password", "nova")]
        assert "keep-old=true" in entries[0]["details"] and "-secret" not in trail + source.log()
