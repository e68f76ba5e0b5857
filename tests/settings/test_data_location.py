"""A node finds its data or refuses to start, after its name or its way of starting has changed."""

import os
import shutil
import subprocess
from contextlib import contextmanager

import pika
import pytest
from harness.federation import until
from harness.paths import ROOT
from harness.servers import free_port, serves

pytestmark = pytest.mark.leveret_only

PACKAGING = ROOT / "broker/packaging"
ENTRY_POINT = ("sh", PACKAGING / "image/usr/local/bin/docker-entrypoint.sh", "start-node")
SERVER = ("rabbitmq-server",)
MNESIA = "var/lib/rabbitmq/mnesia"


class Host:
    """The files of the image and the packages, below SYS_PREFIX."""

    def __init__(self, root, binary):
        self.root, self.port = root, free_port()
        for path in "bin", "etc/rabbitmq", "etc/leveret", "usr/share/leveret", "var/lib/rabbitmq", "var/lib/leveret":
            (root / path).mkdir(parents=True)
        for name in "leveret", "rabbitmq-server":
            (root / "bin" / name).symlink_to(os.path.abspath(binary))
        # The entry point must not drop root for a user that this machine lacks.
        (root / "bin/id").write_text("#!/bin/sh\necho 999\n")
        (root / "bin/id").chmod(0o755)
        for path in "etc/rabbitmq/rabbitmq.conf", "etc/leveret/leveret.conf", "usr/share/leveret/leveret.conf":
            (root / path).write_text(f"listeners.tcp.1 = 127.0.0.1:{self.port}\nmanagement.tcp = none\nprometheus.tcp = none\n")
        self.leveret_server = ("leveret", "server", "--config", root / "etc/leveret/leveret.conf", "--data-dir", root / "var/lib/leveret")

    def launch(self, command, name, **variables):
        variables |= {"PATH": f"{self.root}/bin:{os.environ['PATH']}", "SYS_PREFIX": str(self.root), "RABBITMQ_NODENAME": name}
        with (self.root / "log").open("w") as log:
            return subprocess.Popen(command, env=variables, stdout=log, stderr=log)

    @contextmanager
    def running(self, command, name="rabbit@first", **variables):
        with self.launch(command, name, **variables) as process:
            try:
                until(lambda: process.poll() is not None or serves(self.port), "the node starts or ends")
                assert process.poll() is None, (self.root / "log").read_text()
                with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", self.port)) as connection:
                    yield connection.channel()
            finally:
                process.terminate()

    def fill(self, command):
        with self.running(command) as channel:
            channel.confirm_delivery()
            channel.queue_declare("orders", durable=True)
            channel.basic_publish("", "orders", b"x", pika.BasicProperties(delivery_mode=2))

    def count(self, command, name="rabbit@first", **variables):
        with self.running(command, name, **variables) as channel:
            return channel.queue_declare("orders", durable=True).method.message_count

    def refusal(self, command, name="rabbit@first", **variables):
        with self.launch(command, name, **variables) as process:
            try:
                until(lambda: process.poll() is not None or "startup complete" in (self.root / "log").read_text(), "the node starts or ends")
                assert process.poll() == 1
            finally:
                process.terminate()
        return (self.root / "log").read_text()


@pytest.fixture
def host(pytestconfig, tmp_path):
    return Host(tmp_path, pytestconfig.getoption("--binary"))


def test_container_keeps_its_data_with_a_certificate_and_a_new_host_name(host):
    host.fill(ENTRY_POINT)
    (host.root / "etc/leveret/ca.pem").touch()
    assert host.count(ENTRY_POINT) == 1
    assert host.count(ENTRY_POINT, "rabbit@second") == 1
    with (host.root / "etc/leveret/leveret.conf").open("a") as file:
        file.write("channel_max = 7\n")
    assert f"{MNESIA}/rabbit@second" in host.refusal(ENTRY_POINT, "rabbit@second")


def test_rabbitmq_server_refuses_beside_data_that_it_cannot_take_over(host):
    host.fill(SERVER)
    data = host.root / MNESIA / "rabbit@first"
    assert str(data) in host.refusal(SERVER, "hare@first")
    assert str(data) in host.refusal(SERVER, RABBITMQ_MNESIA_BASE=str(host.root / "srv"))
    with host.running(SERVER):
        assert str(data) in host.refusal(SERVER, "rabbit@second")
    # A member's name cannot change, and RabbitMQ's files must stay.
    for path in data / "cluster/identity", data / "schema.DAT":
        path.parent.mkdir(exist_ok=True)
        path.touch()
        assert str(data) in host.refusal(SERVER, "rabbit@second")
        path.unlink()
    data.rename(f"{data}.old")
    assert f"{data}.old" in host.refusal(SERVER)
    assert host.count(SERVER, RABBITMQ_MNESIA_DIR=f"{data}.old") == 1
    assert host.count(SERVER, RABBITMQ_MNESIA_DIR=str(host.root / "new")) == 0


def test_data_of_the_other_server_or_of_a_moved_volume_stop_the_start(host):
    host.fill(host.leveret_server)
    assert "var/lib/leveret" in host.refusal(SERVER)
    shutil.rmtree(host.root / "var/lib/rabbitmq")
    (host.root / "var/lib/leveret").rename(host.root / "var/lib/rabbitmq")
    for command in ENTRY_POINT, host.leveret_server:
        assert f"there are data in {host.root}/var/lib/rabbitmq" in host.refusal(command)


def test_store_that_was_only_started_does_not_hide_the_data(host):
    for command, name in (host.leveret_server, ""), (SERVER, "rabbit@second"):
        with host.running(command, name):
            pass
    host.fill(SERVER)
    for command, name in (SERVER, "rabbit@second"), (host.leveret_server, ""), (ENTRY_POINT, "rabbit@first"):
        assert f"{MNESIA}/rabbit@first" in host.refusal(command, name)


def test_node_that_a_package_has_only_started_leaves_no_data(host):
    with host.running(SERVER):
        pass
    with host.launch(SERVER, "rabbit@second") as process:
        until(lambda: serves(host.port), "the node starts")
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", host.port)) as connection:
            connection.channel().queue_declare("orders", durable=True)
        process.kill()
    assert (host.root / MNESIA / "rabbit@first/journal").is_dir()
    # Only the journal of the killed node has its queue.
    assert f"there are data in {host.root / MNESIA}/rabbit@second." in host.refusal(SERVER, "hare@second")


def test_node_does_not_start_empty_beside_the_data_of_rabbitmq(host):
    data = host.root / MNESIA / "rabbit@first"
    (data / "msg_stores").mkdir(parents=True)
    starts = [(ENTRY_POINT, "rabbit@first", {}), (ENTRY_POINT, "rabbit@second", {}), (host.leveret_server, "", {})]
    starts += [(SERVER, "hare@first", {"RABBITMQ_MNESIA_DIR": str(named)}) for named in (data, data.parent, data.parent.parent)]
    for command, name, variables in starts:
        log = host.refusal(command, name, **variables)
        assert f"there are data in {data}. They are RabbitMQ's data" in log
    assert [path.name for path in data.iterdir()] == ["msg_stores"]
    # A directory that is named elsewhere serves a migration, and a node that has data is not empty.
    assert host.count(SERVER, RABBITMQ_MNESIA_DIR=str(host.root / "new")) == 0
    (host.root / "new").rename(data.parent / "rabbit@second")
    assert host.count(ENTRY_POINT, "rabbit@second") == 0
