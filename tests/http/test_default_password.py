"""No migration, import or restore brings the default password back unannounced."""

import json
import re
import subprocess
from contextlib import closing

import pytest
from harness.cluster import ctl
from harness.federation import until
from harness.management import DEADLINE_S, Three, start

pytestmark = pytest.mark.leveret_only
NOTICE = "user 'guest' now has the default password"
LOGGED = "gives a user the default password"
ADMIN = {"password": "secret", "tags": "administrator"}


def with_admin(launch, name):
    node = start(launch, name)
    node.api.put("/users/admin", ADMIN)
    node.api.put("/permissions/%2F/admin", {"configure": ".*", "write": ".*", "read": ".*"})
    return node


@pytest.fixture(scope="module")
def old(launch):
    with (node := with_admin(launch, "old")).server:
        yield node


@pytest.fixture(scope="module")
def running(launch):
    with (node := with_admin(launch, "new")).server:
        yield node


@pytest.fixture(params=["deleted", "changed"])
def new(running, request):
    """A node whose `guest` is deleted, or has another password."""
    admin = running.api.user("admin")
    assert admin.put("/users/guest", {**ADMIN, "password": "changed"}).status in (201, 204)
    if request.param == "deleted":
        admin.delete("/users/guest")
    return running


def has_default_password(node):
    return node.api.get("/whoami").status == 200


def leveret(node, *words):
    done = subprocess.run([node.server.binary, *words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stdout
    return done.stdout


def migrate(old, new, folder, *flags):
    source, destination = (f"amqp+http://admin:secret@127.0.0.1:{node.api.port}" for node in (old, new))
    return leveret(new, "migrate", "--from", source, "--to", destination, "--state", folder / "state", *flags)


def test_migration_leaves_guest_out(old, new, tmp_path):
    for flags in ["--dry-run", "--live"], ["--dry-run"], []:
        assert "user guest is left out" in migrate(old, new, tmp_path, *flags)
    assert not has_default_password(new)


def test_migration_keeps_a_guest_that_the_destination_has_and_names_other_users(old, running, tmp_path):
    running.api.user("admin").put("/users/guest", {**ADMIN, "password": "guest"})
    old.api.put("/users/app", {"password": "guest", "tags": ""})
    said = migrate(old, running, tmp_path)
    assert "user app is imported with the default password" in said and "user guest" not in said
    old.api.delete("/users/app")


def test_import_over_http_answers_with_a_warning(old, new):
    admin, exported = new.api.user("admin"), old.api.get("/definitions").json
    (warning,) = admin.post("/definitions", exported).json["warnings"]
    assert NOTICE in warning and has_default_password(new)
    assert admin.post("/definitions", exported).status == 204


def test_import_command_prints_a_warning(old, new, tmp_path):
    (file := tmp_path / "definitions.json").write_bytes(old.api.get("/definitions").body)
    assert [NOTICE in ctl(new.server, "import_definitions", file) for _ in range(2)] == [True, False]


def test_restore_prints_a_warning(old, new, tmp_path):
    leveret(old, "backup", "--data-dir", old.server.data_dir, tmp_path / "backup")
    assert NOTICE in leveret(new, "restore", "--data-dir", new.server.data_dir, tmp_path / "backup")


def test_import_at_the_start_logs_a_warning(launch, tmp_path):
    (file := tmp_path / "definitions.json").write_text(json.dumps({"vhosts": [{"name": "/"}], "users": [{"name": "guest", "password": "guest"}]}))
    with launch("defined", load_definitions=file).start() as node:
        until(lambda: LOGGED in node.log(), "the node warns")


def test_one_node_of_a_new_cluster_prints_the_generated_password(pytestconfig, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path, **{"leveret.remote_default_user": "true"})) as three:
        three.start()
        (password,) = re.findall(r"user 'admin' with the password (\w+)", "".join(node.log() for node in three.nodes))
        for api in three.apis:
            api.user("admin", password).eventually("/users", lambda users: [user["name"] for user in users] == ["admin"])
