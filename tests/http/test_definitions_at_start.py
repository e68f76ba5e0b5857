"""A start imports only what is new in `load_definitions`, and undoes no change."""

import json
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from harness.management import Three, start

pytestmark = pytest.mark.leveret_only

EVERYTHING = dict.fromkeys(("configure", "write", "read"), ".*")


def write(path, motto="first", bobs_read=".*"):
    users = [{"name": "guest", "password": "guest", "tags": "administrator"}, {"name": "ann", "password": "old", "tags": "management"}, {"name": "bob"}]
    file = {
        "users": users,
        "vhosts": [{"name": "/"}],
        "permissions": [{"user": "guest", "vhost": "/", **EVERYTHING}, {"user": "bob", "vhost": "/", **EVERYTHING, "read": bobs_read}],
        "policies": [{"vhost": "/", "name": "short", "pattern": "q", "definition": {"max-length": 10}}],
        "queues": [{"vhost": "/", "name": "q"}],
        "global_parameters": [{"name": "motto", "value": motto}],
    }
    path.write_text(json.dumps(file))
    return str(path)


def change(api):
    for path in "/users/bob", "/policies/%2F/short", "/queues/%2F/q":
        assert api.delete(path).status == 204
    assert api.put("/users/ann", {"password": "new", "tags": "management"}).status == 204


def restarted(server, api):
    """Restarts a node, checks that the changes hold, and returns the file's global parameter."""
    server.restart()
    assert api.eventually("/policies", lambda _: True) == []
    assert [api.get(path).status for path in ("/users/bob", "/queues/%2F/q")] == [404, 404]
    assert api.user("ann", "new").get("/whoami").status == 200
    return api.get("/global-parameters/motto").json["value"]


def test_restart_imports_only_changed_objects(launch, tmp_path):
    server, api, _ = start(launch, load_definitions=write(file := tmp_path / "d.json"))
    with server:
        change(api)
        assert restarted(server, api) == "first"
        write(file, "second", bobs_read="")
        assert restarted(server, api) == "second"
        write(file)
        assert restarted(server, api) == "first"


def test_restart_declares_the_non_durable_objects_again(launch, tmp_path):
    file = Path(write(tmp_path / "d.json"))
    binding = {"vhost": "/", "source": "brief", "destination": "q", "destination_type": "queue"}
    file.write_text(json.dumps(json.loads(file.read_text()) | {"exchanges": [{"vhost": "/", "name": "brief", "type": "fanout", "durable": False}], "bindings": [binding]}))
    server, api, _ = start(launch, load_definitions=str(file))
    with server:
        server.restart()
        assert len(api.eventually("/bindings/%2F/e/brief/q/q", lambda _: True)) == 1


def test_start_with_an_empty_file_forgets_none_of_its_objects(launch, tmp_path):
    (folder := tmp_path / "definitions").mkdir()
    server, api, _ = start(launch, load_definitions=str(Path(write(folder / "all")).parent))
    with server:
        change(api)
        (folder / "all").write_text("")
        server.restart()
        write(folder / "all")
        assert restarted(server, api) == "first"


def test_restored_node_undoes_no_change_of_its_original(launch, tmp_path):
    file, backup = write(tmp_path / "d.json"), tmp_path / "backup"
    server, api, _ = start(launch, load_definitions=file)
    with server:
        change(api)
        subprocess.run([server.binary, "backup", backup, "--data-dir", server.data_dir], check=True)
    server, api, _ = start(launch)
    with server:
        subprocess.run([server.binary, "restore", backup, "--data-dir", server.data_dir], check=True)
        server.settings["load_definitions"] = file
        assert restarted(server, api) == "first"


def test_first_start_after_an_upgrade_undoes_nothing(launch, tmp_path):
    server, api, _ = start(launch)
    with server:
        server.settings["load_definitions"] = write(file := tmp_path / "d.json")
        assert api.post("/definitions", file.read_bytes()).status == 204
        change(api)
        server.stop()
        # Without this file the directory counts as that of release 0.1.0.
        (server.data_dir / "checkpoints/group-4294967295.checkpoint").unlink()
        assert "the definitions differ from the broker's objects" in server.start().log()
        assert restarted(server, api) == "first"


def test_deleted_default_user_and_virtual_host_stay_deleted(launch):
    server, api, _ = start(launch)
    with server:
        assert [api.delete(path).status for path in ("/vhosts/%2F", "/users/guest")] == [204, 204]
        server.restart()
        assert api.get("/whoami").status == 401


def test_nodes_get_a_changed_file_one_after_another(pytestconfig, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path / "cluster", **{"cluster.queue_groups": 1})) as cluster:
        files = [tmp_path / f"{number}.json" for number in range(3)]
        for node, file in zip(cluster.nodes, files, strict=True):
            node.settings["load_definitions"] = write(file)
        cluster.start()
        first, second, _ = zip(cluster.nodes, cluster.apis, strict=True)
        change(first[1])
        write(files[0], "second")
        assert restarted(*first) == "second"
        assert restarted(*second) == "second"
        first[1].put("/global-parameters/motto", {"value": "mine"})
        write(files[1], "second")
        assert restarted(*second) == "mine"
        write(files[0])
        assert restarted(*first) == "first"
