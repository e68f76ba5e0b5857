"""Each option of RabbitMQ 4.3 that a command accepts has an effect, or surface.toml lists it with its reason."""

import json
import re
import shlex
import subprocess
from contextlib import suppress
from fnmatch import fnmatchcase

import pytest
from harness.any_client import Mqtt, Stomp
from harness.federation import channel_to
from harness.paths import ROOT
from harness.protocols import start_with_protocols
from pika.exceptions import AMQPError

from judge import surface

HASH = "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR"
POLICY = """p ^policed '{"max-length":1}'"""
# Commands, and a pattern that their output has only with the option in brackets. After `!`, it has the pattern only without it.
EFFECTS = {
    f"add_user new {HASH} [--pre-hashed-password]; export_definitions -; delete_user new": re.escape(HASH),
    "add_vhost new [--default-queue-type stream]; list_vhosts default_queue_type; delete_vhost new": "stream",
    "add_vhost new [--description added]; list_vhosts description; delete_vhost new": "added",
    "add_vhost new [--tags added]; list_vhosts tags; delete_vhost new": "added",
    "check_certificate_expiration [--unit days]": "day",
    "check_certificate_expiration [--within 77]": "77 week",
    "check_port_connectivity [--address 127.0.0.2]": "!exit 0",
    "close_all_connections -p other [--global] test": "Closed [1-9]",
    "delete_queue used --dry-run [--if-empty]": "not empty",
    "delete_queue used --dry-run [--if-unused]": "in use",
    "hash_password secret [--hashing-algorithm sha512]": r"\S{92}",
    "help [--list-commands]": "!Usage",
    "list [--enabled]": "!rabbitmq_shovel",
    "list [--implicitly-enabled]": "!rabbitmq_event_exchange",
    "list [--minimal]": r"!\[e\*\]",
    "list_deprecated_features [--used]": "!ram_node_type",
    "list_mqtt_connections [--verbose]": "peer_host",
    "list_stomp_connections [--verbose]": "peer_host",
    "list_node_auth_attempt_stats [--by-source]": "guest",
    "list_policies_that_match amq.topic [--object-type exchange]": "of-exchanges",
    "list_user_limits --user guest [--global]": "max-channels",
    "list_user_limits [--user limited]": "max-channels",
    "list_vhost_limits [--global]": "max-queues",
    "log_location [--all]": "connections.log",
    "log_tail [--number 1]": r"!(?s)\d\d:\d\d.*\n.*\d\d:\d\d",
    "memory_breakdown [--unit kb]": " kb",
    "resolve_hostname ::1 [--address-family ipv6]": "exit 0",
    "resolve_hostname localhost --socket missing.sock [--offline]": "exit 0",
    f"set_operator_policy {POLICY} [--apply-to streams]; list_operator_policies": "streams",
    f"set_operator_policy {POLICY} [--priority 77]; list_operator_policies": r"\t77",
    f"set_policy {POLICY} [--apply-to streams]; list_policies": "streams",
    f"set_policy {POLICY} [--priority 77]; list_policies": r"\t77",
    "status [--unit kb]": " kb",
    "stop --socket missing.sock [--idempotent]": "exit 0",
    "update_vhost_metadata other [--default-queue-type quorum]; list_vhosts default_queue_type": "quorum",
    "update_vhost_metadata other [--description changed]; list_vhosts description": "changed",
    "update_vhost_metadata other [--protected-from-deletion]; export_definitions -": r'protected_from_deletion": ?true',
    "update_vhost_metadata other [--tags changed]; list_vhosts tags": "changed",
}
# The options that need a cluster or more steps, by the file that tests them.
TESTED_IN = {
    "cluster/failover/test_nodes.py": ["list_queues --local", "list_queues --offline", "list_queues --online"],
    "cluster/operation/test_rabbitmq_43_tools.py": ["check_for_quorum_queues_without_an_elected_leader --across-all-vhosts"],
    "cluster/operation/test_tools.py": ["wait --pid", "log_tail_stream --duration"],
    "cluster/placement/test_placement.py": ["grow --queue-pattern", "grow --vhost-pattern"],
    "cluster/placement/test_queue_moves.py": [
        "grow_to_count --queue-pattern", "grow_to_count --vhost-pattern", "grow_to_count --errors-only", "rebalance --queue-pattern", "rebalance --vhost-pattern",
    ],
    "http/test_federation.py": ["federation_status --only-down"],
    "http/test_shared_operations.py": ["close_all_connections --limit", "close_all_connections --per-connection-delay", "import_definitions --skip-if-unchanged"],
}


@pytest.fixture(scope="module")
def node(binary, launch, tmp_path_factory):
    managed = start_with_protocols(launch, {"log.file": tmp_path_factory.mktemp("log") / "main.log", "log.console": "true", "log.connection.file": "connections.log"})
    with managed.server:
        for path, body in {
            "/vhosts/other": {},
            "/vhost-limits/other/max-queues": {"value": 9},
            "/users/limited": {"password": "secret", "tags": ""},
            "/user-limits/limited/max-channels": {"value": 9},
            "/policies/%2F/of-exchanges": {"pattern": "topic", "apply-to": "exchanges", "definition": {"alternate-exchange": "none"}},
        }.items():
            assert managed.api.put(path, body).status < 300, path
        yield managed


def test_each_option_is_tested_or_listed():
    tested = {" ".join(re.match(r"(\w+).*\[([\w-]+)", line).groups()) for line in EFFECTS}
    for file, options in TESTED_IN.items():
        text = (ROOT / "tests" / file).read_text()
        tested |= {option for option in options if all(word in text for word in option.split())}
    # The tests of the stream protocol cover its commands.
    skipped = ["*_stream_*", "*_super_stream", "stream_status", "reset_offset", *(name for names in surface.GAPS["Commands"].values() for name in names)]
    commands = [(name.split()[1], switches) for name, switches in json.loads(surface.COPY.read_text())["commands"].items()]
    commands = [(name, switches) for name, switches in commands if not any(fnmatchcase(name, pattern) for pattern in skipped)]
    # The client applies `--timeout` to every command.
    offered = {f"{name} --{switch.replace('_', '-')}" for name, switches in commands for switch in switches if switch != "timeout"}
    surface.assert_listed("Options without their effect", sorted(offered - tested))


@pytest.mark.parametrize("line", EFFECTS, ids=lambda line: "".join(re.match(r"(\w+).*\[([\w-]+)", line).groups()))
def test_option_changes_the_result(node, line, tmp_path):
    def run(command):
        target = [] if "--socket" in command else ["--data-dir", node.server.data_dir]
        done = subprocess.run([node.server.binary, "ctl", "-q", *target, *shlex.split(command)], cwd=tmp_path, capture_output=True, text=True, timeout=120)
        return f"{done.stdout}{done.stderr.partition('Arguments given')[0]}exit {done.returncode}\n"

    channel = channel_to(node.server.url())
    channel.queue_declare("used", durable=True)
    channel.basic_qos(prefetch_count=1)
    channel.basic_consume("used", print)
    for _ in range(2):
        channel.basic_publish("", "used", b"")
    clients = [kind(node) for kind in (Mqtt, Stomp) if kind.__name__.lower() in line]
    outputs = ["".join(map(run, re.sub(r"\[(.*)\]", option, line).split("; "))) for option in ("", r"\1")]
    for client in clients:
        client.close()
    with suppress(AMQPError):
        channel.connection.close()
    pattern = EFFECTS[line]
    found = [bool(re.search(pattern.removeprefix("!"), output)) for output in outputs]
    assert found == [pattern.startswith("!"), not pattern.startswith("!")], outputs
