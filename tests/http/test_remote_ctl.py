"""The command line from elsewhere: `leveret ctl --uri`, with a name and password, over HTTP and HTTPS."""

import json
import os
import re
import subprocess

import pytest
from harness.authority import Authority
from harness.management import start
from harness.options import kind
from harness.servers import free_port

pytestmark = pytest.mark.leveret_only


def call(managed, *words, login="guest:guest", code=0, scheme="http", port=None, **environment):
    """A command: what it wrote, both streams. The exit code must be `code`."""
    at = f"{login}@" if login else ""
    uri = f"{scheme}://{at}127.0.0.1:{port or managed.api.port}"
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("LEVERET_CTL", "RABBITMQ"))}
    done = subprocess.run(
        [managed.server.binary, "ctl", "--uri", uri, *words],
        env={**clean, **environment},
        capture_output=True,
        text=True,
        timeout=150,
        check=False,
    )
    assert done.returncode == code, f"{words}: {done.returncode}\n{done.stdout}{done.stderr}"
    assert not re.search(r"\bsecret\b", done.stderr)
    return done.stdout + done.stderr


@pytest.fixture
def user(managed, name):
    """Makes users: `user("administrator")`; their password is `secret`."""
    made = []

    def make(*tags):
        made.append(f"{name}-{len(made)}")
        call(managed, "add_user", made[-1], "secret")
        call(managed, "set_user_tags", made[-1], *tags)
        return made[-1]

    yield make
    for one in made:
        managed.api.delete(f"/users/{one}")


def test_verbs_are_done_and_shown_as_over_the_socket(managed, name):
    call(managed, "add_vhost", name, "--description", "d")
    shown = json.loads(call(managed, "list_vhosts", "name", "description", "--formatter", "json"))
    assert {"name": name, "description": "d"} in shown
    assert "does not exist" in call(managed, "list_permissions", "-p", f"{name}-not", code=65)
    call(managed, "delete_vhost", name)


def test_a_virtual_host_is_protected_from_deletion(managed, name):
    call(managed, "add_vhost", name)

    def is_protected():
        listed = json.loads(call(managed, "list_vhosts", "name", "protected_from_deletion", "--formatter", "json"))
        return {vhost["name"]: vhost["protected_from_deletion"] for vhost in listed}[name]

    assert is_protected() is False
    call(managed, "enable_vhost_deletion_protection", name)
    assert is_protected() is True
    assert "protected from deletion" in call(managed, "delete_vhost", name, code=65)
    call(managed, "disable_vhost_deletion_protection", name)
    assert is_protected() is False
    call(managed, "delete_vhost", name)
    assert "does not exist" in call(managed, "enable_vhost_deletion_protection", name, code=65)


def test_who_may_what_hangs_on_tags(managed, user, name):
    watcher, nobody, manager = user("monitoring"), user(), user("management")
    for login in (nobody, manager):
        assert "401" in call(managed, "status", login=f"{login}:secret", code=69)
    assert "401" in call(managed, "status", login="guest:wrong", code=69)
    login = f"{watcher}:secret"
    call(managed, "status", login=login)
    call(managed, "list_connections", login=login)
    for verb in (("delete_user", nobody), ("list_parameters",), ("environment",), ("trace",), ("no_such_verb",)):
        code = 64 if verb == ("no_such_verb",) else 69
        call(managed, *verb, login=login, code=code)
    # What is in a virtual host is for who may enter it.
    assert "401" in call(managed, "list_queues", login=login, code=69)
    assert "401" in call(managed, "list_vhost_limits", "--global", login=login, code=69)
    call(managed, "set_permissions", watcher, "", "", "")
    call(managed, "list_queues", login=login)


def test_who_guesses_has_to_wait(managed, user):
    guessed = user("administrator")
    for n in range(20):
        assert "401" in call(managed, "ping", login=f"{guessed}:{n}", code=69)
    assert "429" in call(managed, "ping", login=f"{guessed}:secret", code=75)


def test_some_verbs_are_for_the_machine_of_the_node(managed):
    for verb in ("stop", "shutdown", "join_cluster", "force_standalone_boot", "reset", "force_reset", "wait"):
        words = {"join_cluster": ["a@b"], "wait": ["file"]}.get(verb, [])
        assert "must be run on the" in call(managed, verb, *words, code=69)
        answer = managed.api.post("/ctl", {"v": 1, "verb": verb, "args": words})
        assert answer.status == 200 and "must be run on the" in answer.json["error"]["text"]
    call(managed, "ping")


def test_the_password_need_not_be_on_the_command_line(managed, user, tmp_path):
    ann = user("administrator")
    file = tmp_path / "password"
    file.write_text("secret\n")
    assert "no password" in call(managed, "ping", login=ann, code=65)
    call(managed, "ping", login=ann, LEVERET_CTL_PASSWORD="secret")
    call(managed, "ping", "--password-file", str(file), login=ann)
    call(managed, "ping", "--password-file", str(file), "--username", ann, login=None)
    file.write_text("secret\r\n", encoding="utf-16")
    call(managed, "ping", "--password-file", str(file), login=ann)
    file.write_text("secret\r\n", encoding="utf-16-le")
    assert f"{file}: line 1 is not UTF-8" in call(managed, "ping", "--password-file", str(file), login=ann, code=65)
    call(managed, "ping", "--password-file", str(tmp_path / "nothing"), login=ann, code=65)
    uri = f"http://{ann}:secret@127.0.0.1:{managed.api.port}"
    done = subprocess.run(
        [managed.server.binary, "ctl", "ping", "--quiet"],
        env={**os.environ, "LEVERET_CTL_URI": uri},
        capture_output=True,
        text=True,
        timeout=150,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "Ping succeeded\n")


def test_what_is_no_request_is_refused(managed):
    post = managed.api.post
    for body in ("", "[]", '{"verb": 1}', '{"verb": "ping"}', '{"v": 1, "verb": "ping", "args": [1]}'):
        answer = post("/ctl", body.encode())
        assert answer.status == 400, (body, answer)
    assert "version 7" in post("/ctl", {"v": 7, "verb": "ping"}).json["error"]["text"]
    answer = managed.api.send("POST", "/api/ctl", {"v": 1, "verb": "ping"}, **{"Sec-Fetch-Site": "cross-site"})
    assert answer.status == 403


def test_tls_is_verified(launch, pytestconfig, tmp_path):
    if kind(pytestconfig) != "leveret":
        pytest.skip("of leveret")
    authority = Authority(tmp_path, "one")
    certificate, key = authority.server()
    port = free_port()
    managed = start(
        launch,
        "tls",
        **{
            "management.ssl.port": port,
            "management.ssl.ip": "127.0.0.1",
            "management.ssl.certfile": str(certificate),
            "management.ssl.keyfile": str(key),
        },
    )
    try:
        trusted = {"scheme": "https", "port": port}
        call(managed, "ping", "--cacert", str(authority.pem), **trusted)
        call(managed, "ping", LEVERET_CTL_CACERT=str(authority.pem), **trusted)
        other = Authority(tmp_path / "other", "two")
        assert "certificate" in call(managed, "ping", "--cacert", str(other.pem), code=69, **trusted)
    finally:
        managed.server.close()
