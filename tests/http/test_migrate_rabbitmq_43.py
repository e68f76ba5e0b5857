"""`leveret migrate` from a source that checks passive declares, and to a destination that does not answer."""

import socket
import subprocess

import pytest
from harness import rabbitmq4
from harness.doctor import connect
from harness.management import DEADLINE_S, start

pytestmark = pytest.mark.leveret_only


@pytest.fixture(scope="module")
def old(launch):
    managed = start(launch, "old", **{"leveret.compatibility": "rabbitmq-4.3"})
    with managed.server:
        yield managed


@pytest.fixture
def migrate(pytestconfig, tmp_path):
    def migrate(source, destination, *words, code):
        addresses = ["--from", f"amqp+http://{source}", "--to", f"amqp+http://guest:guest@{destination}"]
        command = [pytestconfig.getoption("--binary"), "migrate", *addresses, "--state", tmp_path / "state", *words]
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=DEADLINE_S)
        assert done.returncode == code, done.stdout
        return done.stdout

    return migrate


def migrate_with_narrow_permissions(old, launch, migrate):
    old.api.put("/users/reader", {"password": "secret", "tags": "administrator"})
    old.api.put("/permissions/%2F/reader", {"configure": "^$", "write": "^$", "read": "^orders$"})
    channel, source = connect(old.server), f"reader:secret@127.0.0.1:{old.api.port}"
    channel.declare("orders", durable=True)
    channel.put("orders", b"order")
    assert "the same broker" in migrate(source, f"localhost:{old.api.port}", "--dry-run", code=1)
    new = start(launch, "new", **{"leveret.compatibility": "rabbitmq-4"})
    with new.server:
        migrate(source, f"127.0.0.1:{new.api.port}", "--dry-run", code=0)
        channel.declare("empty and forbidden", durable=True)
        assert "Set `leveret.compatibility = rabbitmq-4.3`" in migrate(source, f"127.0.0.1:{new.api.port}", code=0)
        assert connect(new.server).bodies("orders") == [b"order"]
        channel.put("empty and forbidden", b"stays")
        assert "empty and forbidden" in migrate(source, f"127.0.0.1:{new.api.port}", code=1)


def test_source_user_needs_only_to_read_the_queues_with_messages(old, launch, migrate):
    migrate_with_narrow_permissions(old, launch, migrate)


@pytest.mark.timeout(900)
def test_the_same_from_rabbitmq(launch, migrate, tmp_path):
    rabbitmq4.install_43()
    with rabbitmq4.RabbitMQ43(tmp_path / "rabbitmq") as server:
        source = start(lambda _, **settings: server.settings.update(settings) or server)
        migrate_with_narrow_permissions(source, launch, migrate)


def test_destination_that_accepts_and_never_answers_ends_the_run(old, migrate):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert "does not answer" in migrate(f"guest:guest@127.0.0.1:{old.api.port}", f"127.0.0.1:{silent.getsockname()[1]}", code=1)
