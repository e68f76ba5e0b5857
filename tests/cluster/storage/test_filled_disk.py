"""Another program takes all disk space. The nodes stay up, start again, and let consumers drain."""

import contextlib
import os
import subprocess

import pytest
from harness.cluster import ctl, name_of, status
from test_nodes import PERSISTENT, bodies, connect, until

pytestmark = pytest.mark.leveret_only

SETTINGS = {"journal.segment_size_bytes": 1 << 20, "disk_free_limit.absolute": "1MiB", "journal.checkpoint_interval_ms": 6000}


@pytest.fixture
def disk(request, tmp_path):
    folder, image = tmp_path / "disk", tmp_path / "image"
    folder.mkdir()
    source = ["-t", "tmpfs", "-o", "size=64m", "leveret-test"]
    if request.param == "btrfs":
        subprocess.run(["truncate", "-s", "200M", image], check=True)
        subprocess.run(["mkfs.btrfs", "-q", image], check=True)
        source = ["-o", "loop", image]
    if subprocess.run(["mount", *source, folder], capture_output=True, check=False).returncode != 0:
        pytest.skip("mounting a small disk needs root, and a kernel with its file system")
    yield folder
    subprocess.run(["umount", "-l", folder], check=True)
    image.unlink(missing_ok=True)


def fill(disk):
    with open(disk / "other", "ab", buffering=0) as other:
        for size in 1 << 20, 4096, 4096:
            with contextlib.suppress(OSError):
                while other.write(bytes(size)):
                    pass
            os.fsync(other.fileno())


def move_to(node, folder):
    """The copied files are copy-on-write, as those of earlier releases are."""
    subprocess.run(["mv", node.data_dir, folder], check=True)
    node.data_dir.symlink_to(folder)


def publish_backlog(channel):
    channel.queue_declare("jobs", durable=True)
    channel.confirm_delivery()
    sent = [b"%d" % number + bytes(100_000) for number in range(60)]
    for body in sent:
        channel.basic_publish("", "jobs", body, PERSISTENT)
    return sent


def segments(node):
    return sorted(file.name for file in (node.data_dir / "journal").glob("*.journal"))


@pytest.mark.parametrize(("disk", "count"), [("btrfs", 1), ("btrfs", 3), ("tmpfs", 1)], indirect=["disk"])
def test_nodes_restart_and_drain_on_a_full_disk(disk, launch, cluster_of, request, count):
    if count == 1:
        nodes = [launch("standalone", **SETTINGS).start()]
        request.addfinalizer(nodes[0].close)
    else:
        nodes = cluster_of(SETTINGS).nodes

    def restart(meanwhile):
        for node in nodes:
            assert node.process.poll() is None, node.log()
            node.kill()
        meanwhile()
        for node in nodes:
            node.start(wait=False)
        for node in nodes:
            node.wait_serving()

    def move():
        for number, node in enumerate(nodes):
            move_to(node, disk / str(number))

    restart(move)
    sent = publish_backlog(connect(nodes[0]).channel())
    fill(disk)
    channel = connect(nodes[0]).channel()
    channel.tx_select()
    channel.basic_ack(channel.basic_get("jobs")[0].delivery_tag)
    channel.tx_commit()
    restart(lambda: fill(disk))
    assert all((node.data_dir / "liveness.sock").is_socket() for node in nodes)
    assert bodies(connect(nodes[0]).channel(), "jobs", 59) == sent[1:]
    until(lambda: all(len(segments(node)) <= 4 for node in nodes), "the segments are removed",
          describe=lambda: [segments(node) for node in nodes])


@pytest.mark.parametrize("disk", ["tmpfs"], indirect=True)
def test_paused_replica_without_any_free_space_drops_a_consumed_backlog(disk, cluster_of):
    """The other nodes have their own disks, so only the full node itself can free space on its disk."""
    nodes = cluster_of(SETTINGS).nodes
    full = nodes[2]
    full.kill()
    move_to(full, disk / "data")
    full.start()
    channel = connect(nodes[0]).channel()
    sent = publish_backlog(channel)
    ctl(nodes[0], "check_mirrors")
    fill(disk)
    until(lambda: status(nodes[0])["alarms"], "the alarm")
    until(lambda: all(group["leader"] not in (None, name_of(full)) for group in status(full)["groups"]), "the handover")
    assert bodies(channel, "jobs", len(sent)) == sent
    until(lambda: len(segments(full)) <= 4, "the segments are removed", describe=lambda: segments(full))
    until(lambda: not status(full)["alarms"], "the alarm ends")
