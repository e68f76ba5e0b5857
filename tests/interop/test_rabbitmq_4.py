"""Leveret with `leveret.compatibility = rabbitmq-4` against a running RabbitMQ 4.2."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from admin import HttpAdmin
from differential import Run, Side
from harness import management, rabbitmq4
from harness.options import address

pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def rabbitmq(tmp_path_factory):
    rabbitmq4.install()
    server = rabbitmq4.RabbitMQ4(tmp_path_factory.mktemp("rabbitmq4") / "node")

    def configured(_name, **settings):
        server.settings = settings
        return server

    try:
        yield management.start(configured, plugins=("rabbitmq_management", "rabbitmq_shovel"))
    finally:
        server.close()


@pytest.fixture(scope="module")
def leveret(launch):
    return management.start(launch, **{"leveret.compatibility": "rabbitmq-4"})


def api_url(node):
    return f"http://127.0.0.1:{node.server.settings['management.tcp.port']}"


def test_random_operations_get_the_same_answers(rabbitmq, leveret, pytestconfig):
    """LEVERET_TEST_SEED repeats one seed."""
    chosen = os.environ.get("LEVERET_TEST_SEED")
    for seed in [int(chosen)] if chosen else range(90 if pytestconfig.getoption("--long") else 12):
        Run(seed, *(Side(address(node.server), HttpAdmin(api_url(node))) for node in (rabbitmq, leveret))).run(150)


@pytest.mark.parametrize("which", ["rabbitmq", "leveret"])
def test_protocol_suite(request, which):
    node = request.getfixturevalue(which)
    options = ["-q", "-n", "4", "--tb=short", "--broker", node.server.url(), "--http-api", api_url(node)]
    done = subprocess.run([sys.executable, "-m", "pytest", *options], cwd=Path(__file__).parents[1] / "spec", check=False)
    assert done.returncode == 0


def test_exported_definitions_import(rabbitmq, leveret):
    shovel = {"src-protocol": "local", "src-uri": "amqp:///v", "src-queue": "quorum", "dest-uri": "amqp:///v", "dest-queue": "classic"}
    objects = {
        "/vhosts/v": {"default_queue_type": "quorum"},
        **{f"/queues/v/{kind}": {"durable": True, "arguments": {"x-queue-type": kind}} for kind in ("classic", "quorum", "stream")},
        "/policies/v/p": {"pattern": "", "definition": {"delivery-limit": -1, "target-group-size": 3}},
        "/parameters/shovel/v/s": {"value": shovel},
    }
    for path, body in objects.items():
        assert rabbitmq.api.put(path, body).status < 300
    assert leveret.api.post("/definitions", rabbitmq.api.get("/definitions").json).status < 300
    assert [leveret.api.get(path).status for path in objects] == [200] * len(objects)
