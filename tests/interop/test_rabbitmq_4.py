"""Leveret with `leveret.compatibility = rabbitmq-4` against a running RabbitMQ 4.2."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from admin import HttpAdmin
from differential import Run, Side
from harness import management, rabbitmq4
from harness.exports import assert_imported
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
        yield management.start(configured, plugins=("rabbitmq_management", "rabbitmq_shovel", "rabbitmq_federation", "rabbitmq_consistent_hash_exchange"))
    finally:
        server.close()


@pytest.fixture(scope="module")
def leveret(launch):
    return management.start(launch, **{"leveret.compatibility": "rabbitmq-4"})


def api_url(node):
    return f"http://127.0.0.1:{node.server.settings['management.tcp.port']}"


def test_random_operations_get_the_same_answers(rabbitmq, leveret, pytestconfig):
    """LEVERET_TEST_SEED chooses the seeds, separated by spaces."""
    chosen = os.environ.get("LEVERET_TEST_SEED", "").split()
    differences = []
    for seed in map(int, chosen) if chosen else range(90 if pytestconfig.getoption("--long") else 12):
        try:
            Run(seed, *(Side(address(node.server), HttpAdmin(api_url(node))) for node in (rabbitmq, leveret))).run(150)
        except AssertionError as difference:
            differences.append(str(difference))
    if differences:
        pytest.fail("\n\n".join(differences), pytrace=False)


@pytest.mark.parametrize("which", ["rabbitmq", "leveret"])
def test_protocol_suite(request, which):
    node = request.getfixturevalue(which)
    options = ["-q", "-n", "4", "--tb=short", "--broker", node.server.url(), "--http-api", api_url(node)]
    done = subprocess.run([sys.executable, "-m", "pytest", *options], cwd=Path(__file__).parents[1] / "spec", check=False)
    assert done.returncode == 0


SHOVEL = {"src-protocol": "local", "src-uri": "amqp:///v", "src-queue": "quorum", "src-predeclared": True}
POLICIES = {
    "classic_queues": {"queue-version": 2, "queue-leader-locator": "balanced", "consumer-timeout": 3_600_000, "overflow": "reject-publish-dlx"},
    "quorum_queues": {"delivery-limit": -1, "target-group-size": 3, "dead-letter-strategy": "at-least-once", "max-in-memory-length": 0},
    "queues": {"queue-master-locator": "balanced"},
    "streams": {"max-age": "7D", "initial-cluster-size": 1, "stream-max-segment-size-bytes": 1_000_000, "stream-filter-size-bytes": 32},
    "exchanges": {"alternate-exchange": "amq.fanout", "federation-upstream-set": "set"},
}
ARGUMENTS = {
    "classic": {"x-max-priority": 5, "x-queue-version": 2, "x-queue-leader-locator": "client-local"},
    "quorum": {"x-delivery-limit": -1, "x-quorum-target-group-size": 3, "x-consumer-timeout": 3_600_000},
    "stream": {"x-max-age": "1h", "x-stream-filter-size-bytes": 32},
}
OBJECTS = {
    "/vhosts/v": {"default_queue_type": "quorum", "description": "Zürich", "tags": "a,b"},
    "/vhost-limits/v/max-queues": {"value": 100},
    "/users/nova": {"password": "secret", "tags": "monitoring"},
    "/user-limits/nova/max-channels": {"value": 100},
    "/permissions/v/nova": dict.fromkeys(("configure", "write", "read"), "^nova"),
    "/topic-permissions/v/nova": {"exchange": "amq.topic", "write": "^a", "read": ".*"},
    **{f"/queues/v/{kind}": {"durable": True, "arguments": {"x-queue-type": kind, **more}} for kind, more in ARGUMENTS.items()},
    "/queues/v/default": {"durable": True},
    **{f"/exchanges/v/{kind}": {"type": kind, "durable": True} for kind in ("topic", "x-consistent-hash", "x-local-random")},
    "/parameters/federation-upstream/v/up": {"value": {"uri": "amqp://", "queue-type": "quorum", "resource-cleanup-mode": "never"}},
    "/parameters/federation-upstream-set/v/set": {"value": [{"upstream": "up"}]},
    **{f"/policies/v/{kind}": {"pattern": "^p", "apply-to": kind, "definition": keys} for kind, keys in POLICIES.items()},
    "/operator-policies/v/cap": {"pattern": "^p", "apply-to": "queues", "definition": {"target-group-size": 3, "queue-master-locator": "random"}},
    "/parameters/shovel/v/s": {"value": {**SHOVEL, "dest-protocol": "local", "dest-uri": "amqp:///v", "dest-queue": "classic", "dest-predeclared": True}},
    "/global-parameters/cluster_tags": {"value": {"region": "eu"}},
}


def test_exported_definitions_import(rabbitmq, leveret, tmp_path):
    """`settings/rabbitmq-4.2.json` is an indented copy of the file that `rabbitmqctl` writes here."""
    for path, body in OBJECTS.items():
        assert (answer := rabbitmq.api.put(path, body)).status < 300, answer
    assert rabbitmq.api.post("/bindings/v/e/topic/q/quorum", {"routing_key": "a.#"}).status < 300
    file = tmp_path / "definitions.json"
    subprocess.run([rabbitmq.server.home / "rabbitmqctl", "export_definitions", file], env=rabbitmq.server.environment(), check=True)
    whole = rabbitmq.api.get("/definitions").json
    for path, export in ("", whole), ("", json.loads(file.read_text())), ("/v", rabbitmq.api.get("/definitions/v").json):
        leveret.api.delete("/vhosts/v")
        if path:
            leveret.api.put("/vhosts/v", OBJECTS["/vhosts/v"])
        assert (answer := leveret.api.post(f"/definitions{path}", export)).status < 300, answer
        assert_imported(export, leveret.api.get(f"/definitions{path}").json)
