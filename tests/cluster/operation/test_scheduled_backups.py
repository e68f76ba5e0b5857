"""A node's scheduled backups, and a new node or cluster that awaits a restore."""

import contextlib
import json
import os
import stat
import subprocess

import pytest
from harness import management
from harness.cluster import Cluster, ctl, rows
from harness.doctor import connect
from harness.federation import until
from harness.scrape import scrape, total
from harness.servers import serves
from test_backup import parse, run, words_of
from wire import Refused

pytestmark = pytest.mark.leveret_only

MIB = 1 << 20
AGE = "leveret_backup_age_seconds"
FAILED = "the scheduled backup failed"


def names(folder):
    return sorted(path.name for path in folder.glob("leveret-2*.backup"))


def test_node_keeps_a_few_verified_backups_and_reports_their_age(launch, tmp_path):
    folder = tmp_path / "backups"
    folder.write_text("in the way")
    node = management.start(launch, "scheduled", **{"leveret.backup.interval": "1s", "leveret.backup.keep": 2, "leveret.backup.dir": folder})
    with node.server:
        until(lambda: FAILED in node.server.log(), "the failure is logged")
        series = scrape(node.metrics)
        assert (total(series, "leveret_backup_interval_seconds"), total(series, AGE)) == (1, None)
        client = connect(node.server)
        client.declare("jobs", durable=True)
        client.put("jobs", b"one", b"two", delivery_mode=2)

        prepared = tmp_path / "prepared"
        prepared.mkdir()
        old = ["leveret-20010101T000000Z.backup", "leveret-20020101T000000Z.backup", "leveret-backup-killed.partial"]
        # The second file is from a time when the clock was wrong.
        foreign = ["monday.backup", "leveret-30000101T000000Z.backup"]
        for name in old + foreign:
            (prepared / name).write_text("a file")
        folder.unlink()
        folder.symlink_to(prepared)
        until(lambda: not any((folder / name).exists() for name in old), "two new backups have replaced the old files")
        assert total(scrape(node.metrics), AGE) < 3600
        checklist = json.loads(ctl(node.server, "doctor", "--production", "--formatter", "json", code=None).splitlines()[0])["checklist"]
        assert [line["fault"] for line in checklist if line["name"] == "backup"] == [None]

        node.server.stop()
        newest = folder / names(folder)[-1]
        assert stat.S_IMODE(newest.stat().st_mode) == 0o600 and len(parse(newest.read_bytes())[1]["jobs"]) == 2
        assert all((folder / name).exists() for name in foreign)

        # The files are the schedule's only record.
        node.server.settings |= {"leveret.backup.interval": "1d", "leveret.backup.keep": 1}
        node.server.start()
        until(lambda: names(folder) == [newest.name], "only the newest backup is left")
        until(lambda: total(scrape(node.metrics), AGE) is not None, "its age is reported")
        assert "the scheduled backup" not in node.server.log()


@pytest.fixture
def small_disk(tmp_path):
    """A tmpfs of 48 MiB."""
    folder = tmp_path / "disk"
    folder.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=48m", "leveret-test", folder], capture_output=True, check=False).returncode != 0:
        pytest.skip("mounting a small disk needs root")
    yield folder
    subprocess.run(["umount", "-l", folder], check=True)


def test_backups_yield_their_space_and_raise_no_disk_alarm(launch, small_disk):
    settings = {"leveret.backup.interval": "1s", "journal.segment_size_bytes": MIB, "disk_free_limit.absolute": 24 * MIB}
    with launch("small", data_dir=small_disk / "node", **settings).start() as node:
        client, folder = connect(node), node.data_dir / "backups"
        client.declare("jobs", durable=True)
        until(lambda: len(names(folder)) >= 2, "there are two small backups")
        # The journal leaves about 11 MiB above the limit, which would just fit a backup.
        for _ in range(36):
            client.put("jobs", os.urandom(MIB // 4), delivery_mode=2)
        failures = node.log().count(FAILED)
        until(lambda: node.log().count(FAILED) >= failures + 2, "a backup of the whole backlog has failed")
        assert "set leveret.backup.dir to a folder on another disk" in node.log()
        (kept,) = names(folder)
        run(node, "restore", "--verify", folder / kept)
        assert "disk alarm" not in node.log()
        ctl(node, "check_local_alarms")
        client.call("queue.purge", queue="jobs")
        until(lambda: len(names(folder)) >= 2, "the backups resume")


@pytest.mark.parametrize("size", (1, 3), ids=("standalone", "cluster"))
def test_new_nodes_admit_no_client_until_the_restore_has_ended(pytestconfig, launch, tmp_path, size):
    # As after `leveret init`, the configuration has the first passwords.
    first = {"default_user": "admin", "default_pass": "first", "default_users.app.password": "first", "default_users.former.password": "first"}
    backup, definitions = tmp_path / "backup", tmp_path / "definitions.json"
    with launch("lost", **first).start() as lost:
        ctl(lost, "change_password", "app", "second")
        ctl(lost, "delete_user", "former")
        client = connect(lost, "app", "second")
        client.declare("jobs", durable=True)
        client.put("jobs", b"saved", delivery_mode=2)
        run(lost, "backup", backup)
        # A node that has data ignores the setting.
        lost.settings["leveret.await_restore"] = "true"
        lost.restart()
        assert connect(lost, "app", "second").get("jobs")

    settings = first | {"leveret.await_restore": "true", "leveret.backup.interval": "1d"}
    with contextlib.ExitStack() as stack:
        if size == 1:
            definitions.write_text(json.dumps({"users": [{"name": "imported", "password": "first", "tags": ""}]}))
            nodes = [stack.enter_context(launch("new", load_definitions=definitions, **settings))]
        else:
            nodes = stack.enter_context(contextlib.closing(Cluster(pytestconfig.getoption("--binary"), tmp_path / "new", **settings))).nodes

        def start_and_check_closed(nodes):
            for node in nodes:
                node.start(wait=False)
            for node in nodes:
                until(lambda node=node: "refuses clients until a restore has ended" in node.log(), "the node has started")
                assert not serves(node.port) and rows(node, "list_users") == []

        start_and_check_closed(nodes)
        nodes[-1].stop()
        start_and_check_closed(nodes[-1:])
        assert "awaits the restore of a backup" in ctl(nodes[0], "doctor", code=None)
        ctl(nodes[0], "resume_listeners")
        assert "awaits a restore" in ctl(nodes[0], "check_readiness", code=69)
        assert "Restore the whole backup" in run(nodes[0], "restore", "--vhost", "/", backup, code=69)
        assert "awaits a restore" in run(nodes[0], "backup", tmp_path / "empty", code=69)

        # An alarm keeps the restore from ending until it is killed.
        for node in nodes:
            ctl(node, "set_disk_free_limit", "1000000GB")
        with subprocess.Popen(words_of(nodes[0], "restore", backup)) as restore:
            until(lambda: "jobs" in ctl(nodes[0], "list_queues", code=None), "the queue exists")
            restore.kill()
        assert not any(serves(node.port) or (node.data_dir / "backups").exists() for node in nodes)
        for node in nodes:
            ctl(node, "set_disk_free_limit", "1MB")

        run(nodes[-1], "restore", backup)
        for node in nodes:
            node.wait_serving()
            until(lambda node=node: names(node.data_dir / "backups"), "the node has taken a backup")
        assert {user["user"] for user in rows(nodes[0], "list_users")} == {"admin", "app"}
        assert connect(nodes[0], "app", "second").bodies("jobs") == [b"saved"]
        with pytest.raises(Refused):
            connect(nodes[0], "app", "first")
