"""The calls that Ansible, Puppet, Kubernetes, Nagios and the Go client rabbit-hole make."""

import json
import os
import shlex
import subprocess
from pathlib import Path

import pytest
from harness.management import start

pytestmark = pytest.mark.leveret_only


def ctl(managed, *words, tool=None):
    binary, _, *target = shlex.split(managed.server.ctl())
    program = [tool] if tool else [binary, "ctl"]
    return subprocess.run([*program, *target, *words], capture_output=True, text=True, check=False)


@pytest.fixture
def plugins(managed, tmp_path):
    tool = tmp_path / "rabbitmq-plugins"
    tool.symlink_to(os.path.abspath(managed.server.binary))
    return lambda *words: ctl(managed, *words, tool=tool)


def test_directories_names_the_file_that_enable_changes(plugins):
    path = Path(json.loads(plugins("directories", "--quiet", "--formatter", "json").stdout)["enabled_plugins_file"])
    plugins("enable", "rabbitmq_tracing")
    assert "rabbitmq_tracing" in path.read_text()
    plugins("disable", "rabbitmq_tracing")
    assert "rabbitmq_tracing" not in path.read_text()


def test_ansibles_plugin_module_converges(plugins):
    def task(*names):
        """What `rabbitmq_plugin` does without `new_only`. Returns whether it reports a change."""
        listed = [name for name in plugins("list", "-E", "-m").stdout.splitlines() if " " not in name]
        changes = [("disable", name) for name in listed if name not in names]
        changes += [("enable", name) for name in names if name not in listed]
        for verb, name in changes:
            assert plugins(verb, "--online", name).returncode == 0, (verb, name)
        return bool(changes)

    assert [task("rabbitmq_management", "rabbitmq_shovel") for _ in range(2)] == [True, False]
    assert [task("rabbitmq_management") for _ in range(2)] == [True, False]
    assert "rabbitmq_shovel" in plugins("list", "-e", "-m").stdout.split()
    # Its port would stay open.
    assert plugins("disable", "rabbitmq_management").returncode == 69

    wanted = ["rabbitmq_management", "rabbitmq_peer_discovery_k8s", "rabbitmq_prometheus"]
    assert plugins("set", *wanted).returncode == 0
    assert plugins("list", "-E", "-m", "--silent").stdout.split() == wanted


def test_puppet_checks_a_password(managed, api, name):
    def check(user, password):
        call = f'rabbit_access_control:check_user_pass_login(list_to_binary("{user}"), list_to_binary("{password}")).'
        done = ctl(managed, "eval", call)
        assert done.returncode == 0, done.stderr
        return "refused" not in done.stdout

    api.put(f"/users/{name}", {"password": '-a"b', "tags": ""})
    assert [check(name, r"-a\"b"), check(name, "wrong"), check(name, ""), check("nobody", "x")] == [True, False, False, False]
    api.delete(f"/users/{name}")
    assert ctl(managed, "eval", "halt().").returncode == 69


def test_four_health_checks_need_no_login(api):
    nobody = api.user(None)
    for check in ("reached-target-cluster-size", "ready-to-serve-clients", "is-in-service", "below-node-connection-limit"):
        assert nobody.get(f"/health/checks/{check}").json == {"status": "ok"}, check
    assert nobody.get("/health/checks/alarms").status == 401


def test_the_startup_probe_waits_for_the_target_size(launch):
    managed = start(launch, "hint", **{"cluster_formation.target_cluster_size_hint": 3})
    with managed.server:
        answer = managed.api.user(None).get("/health/checks/reached-target-cluster-size")
        assert (answer.status, answer.json["online"], answer.json["target"]) == (503, 1, 3)
        assert "missing" not in answer.json


def test_nagios_finds_a_value_and_a_limit_for_each_resource(api):
    node = api.get("/nodes").json[0]
    for used, limit in (("mem_used", "mem_limit"), ("proc_used", "proc_total"), ("fd_used", "fd_total"), ("sockets_used", "sockets_total")):
        assert 0 < node[used] < node[limit], used


def test_a_new_queue_has_a_sample(api, vhost):
    api.put(f"/queues/{vhost}/q")
    queue = api.eventually(f"/queues/{vhost}/q?lengths_age=1800&lengths_incr=30", lambda queue: "messages_details" in queue)
    assert queue["messages_details"]["samples"][0]["sample"] == 0


def test_federation_parameters_are_validated(api, vhost):
    path = f"/parameters/federation-upstream/{vhost}/u"
    assert api.put(path, {"value": {}}).refusal == (400, "bad_request", 'Validation failed\n\nKey "uri" not found in u\n')
    assert api.put(path, {"value": {"uri": "amqp://"}}).status == 201
    invalid = {"component": "federation-upstream", "name": "u", "value": {"url": "amqp://u:s3cret@h"}}
    status, _, reason = api.post(f"/definitions/{vhost}", {"parameters": [invalid]}).refusal
    assert status == 400 and "its value is invalid" in reason and "s3cret" not in reason
    assert api.get(path).json["value"].keys() == {"uri"}


def test_ram_nodes_are_listed_as_removed_and_unused(managed, api):
    listed = api.get("/deprecated-features").json
    assert [(feature["name"], feature["deprecation_phase"]) for feature in listed] == [("ram_node_type", "removed")]
    assert api.get("/deprecated-features/used").json == []
    assert "ram_node_type" in ctl(managed, "list_deprecated_features").stdout
    assert "ram_node_type" not in ctl(managed, "list_deprecated_features", "--used").stdout


def cluster_id(api):
    (listed,) = (p["value"] for p in api.get("/global-parameters").json if p["name"] == "internal_cluster_id")
    assert api.get("/global-parameters/internal_cluster_id").json["value"] == listed
    return listed


def test_the_cluster_id_is_unique_and_survives_a_restart(launch, api):
    other = start(launch, "other")
    with other.server:
        first = cluster_id(other.api)
        assert first.startswith("rabbitmq-cluster-id-") and first != cluster_id(api)
        assert first in ctl(other, "list_global_parameters").stdout
        assert first in other.metrics.send("GET", "/metrics").body.decode()
        other.server.restart()
        other.api.eventually("/whoami", lambda _: True)
        assert cluster_id(other.api) == first


def test_members_agree_on_the_cluster_id_and_on_pcre_patterns(three):
    assert len({cluster_id(api) for api in three.apis}) == 1
    policy = {"pattern": r"^[\w-.]+$", "definition": {"max-length": 1}}
    assert three.apis[0].put("/policies/%2F/pcre", policy).status == 201
    assert [api.get("/policies/%2F/pcre").json["pattern"] for api in three.apis] == [policy["pattern"]] * 3
