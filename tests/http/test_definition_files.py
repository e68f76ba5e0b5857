"""Definitions as people have them give the same result on every way in."""

import json
import shlex
import subprocess

import pytest
from harness.management import q, start

pytestmark = pytest.mark.leveret_only

# The password "tulip", hashed with SHA-512.
HASH = "c2FsdMCCaFNrOBAi/ejbGon+954Ertjt4TgroAVuhzNWz9rH5vbsX6ShbcDPghymyS9ElB57wYWLic92linZ7MAuQpU="
PATTERNS = {"a-b.c": r"^[\w-.]+$", "long": r"^l[\w-.]{1,255}$", "a.b+": r"^\Qa.b+\E"}


def definitions(name):
    """A file without optional fields, with PCRE patterns and with one misspelt binding."""
    policies = [
        {"vhost": name, "name": queue, "pattern": pattern, "priority": at, "definition": {"max-length": 1}}
        for at, (queue, pattern) in enumerate(PATTERNS.items())
    ]
    binding = {"vhost": name, "source": "x", "destination_type": "queue"}
    return {
        "users": [{"name": name, "password_hash": HASH, "tags": "management"}],
        "vhosts": [{"name": name}],
        "permissions": [{"user": name, "vhost": name, "configure": r"^\Qa.\E", "write": "", "read": ""}],
        "policies": policies,
        "exchanges": [{"vhost": name, "name": "x", "type": "fanout"}],
        "queues": [{"vhost": name, "name": queue} for queue in PATTERNS],
        "bindings": [{**binding, "destination": "long"}, {**binding, "destination": "lnog"}],
    }


def check(managed, name):
    api, vhost = managed.api, q(name)
    queues = api.get(f"/queues/{vhost}").json
    assert {(queue["name"], queue["policy"], queue["durable"]) for queue in queues} == {(n, n, True) for n in PATTERNS}
    assert api.get(f"/exchanges/{vhost}/x").json["durable"]
    assert [b["destination"] for b in api.get(f"/exchanges/{vhost}/x/bindings/source").json] == ["long"]
    listed = api.get(f"/queues/{vhost}?page=1&use_regex=true&name={q(PATTERNS['a.b+'])}").json
    assert [queue["name"] for queue in listed["items"]] == ["a.b+"]
    user = api.user(name, "tulip")
    assert [user.put(f"/queues/{vhost}/{queue}").status for queue in ("a.1", "ax1")] == [201, 401]
    api.eventually("/whoami", lambda _: f"queue 'lnog' in vhost '{name}'" in managed.server.log())
    api.delete(f"/vhosts/{vhost}")
    api.delete(f"/users/{vhost}")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("way", ["post", "form", "ctl"])
def test_a_file_from_windows_is_imported(managed, name, tmp_path, way, encoding):
    file = json.dumps(definitions(name), indent=1).replace("\n", "\r\n").encode(encoding)
    if way == "post":
        assert managed.api.post("/definitions", file).status == 204
    elif way == "form":
        form = b"--b\r\nContent-Disposition: form-data; name=file; filename=d.json\r\n\r\n" + file + b"\r\n--b--\r\n"
        assert managed.api.post("/definitions", form, **{"Content-Type": "multipart/form-data; boundary=b"}).status == 204
    else:
        (tmp_path / "d.json").write_bytes(file)
        command = [*shlex.split(managed.server.ctl()), "import_definitions", tmp_path / "d.json"]
        assert "Warning: binding of 'x' to queue 'lnog'" in subprocess.check_output(command, text=True)
    check(managed, name)


@pytest.mark.parametrize("encoding", ["latin-1", "utf-16-le"])
def test_a_file_in_another_encoding_is_refused(managed, tmp_path, encoding):
    (file := tmp_path / "d.json").write_text('{"vhosts": [{"name": "é"}]}', encoding=encoding)
    reason = "line 1 is not UTF-8; save the file as UTF-8"
    reply = managed.api.post("/definitions", file.read_bytes())
    assert (reply.status, reply.json["reason"]) == (400, reason)
    command = [*shlex.split(managed.server.ctl()), "import_definitions", file]
    assert f"{file}: {reason}" in subprocess.run(command, capture_output=True, text=True, check=False).stderr


def test_a_directory_is_imported_at_startup(launch, name, tmp_path):
    file = definitions(name)
    file["users"].append({"name": "guest", "password": "guest", "tags": "administrator"})
    file["permissions"].append({"user": "guest", "vhost": name, "configure": ".*", "write": ".*", "read": ".*"})
    (tmp_path / "2-queues").write_text(json.dumps({"queues": file.pop("queues")}))
    (tmp_path / "1-rest.json").write_text(json.dumps(file), encoding="utf-8-sig")
    (tmp_path / "1-rest.json.bak").write_text(json.dumps({"users": [{"name": "former"}]}))
    sha512 = "rabbit_password_hashing_sha512"
    managed = start(launch, "directory", load_definitions=str(tmp_path), password_hashing_module=sha512)
    with managed.server:
        check(managed, name)
        assert [(user["name"], user["hashing_algorithm"]) for user in managed.api.get("/users").json] == [("guest", sha512)]
        assert "1-rest.json.bak" in managed.server.log()
