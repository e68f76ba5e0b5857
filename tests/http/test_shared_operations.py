"""The CLI and the HTTP API run the same operations, and show a user the same objects."""

import json
import time

import pytest
from harness.federation import channel_to
from test_remote_ctl import call

pytestmark = pytest.mark.leveret_only

EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}


def failure(api, verb, *args, **options):
    return api.post("/ctl", {"v": 1, "verb": verb, "args": args, "options": options}).json["error"]


def test_both_refuse_a_virtual_host_that_no_client_can_open(managed, api, name):
    longest = name.ljust(255, "x")
    assert "longer than 255 bytes" in call(managed, "add_vhost", longest + "x", code=65)
    assert api.put(f"/vhosts/{longest}x").refusal == (400, "bad_request", "a name is longer than 255 bytes")
    call(managed, "add_vhost", longest)
    call(managed, "delete_vhost", longest)


@pytest.mark.parametrize("kind", ["user", "vhost"])
def test_both_trim_tags_and_drop_empty_ones(managed, api, name, kind):
    path = f"/{kind}s/{name}"
    assert api.put(path, {"tags": [" a ", ""]}).status == 201
    assert api.get(path).json["tags"] == ["a"]
    call(managed, f"set_{kind}_tags", name, " b ", "")
    assert api.get(path).json["tags"] == ["b"]
    api.delete(path)


def test_limit_of_closed_connections_holds_for_the_whole_cluster(three):
    connections = [three.managed(at).connect() for at in (1, 1, 2, 2)]
    assert "Closed 3 connections" in call(three.managed(0), "close_all_connections", "--limit", "3", "test")
    three.apis[0].eventually("/connections", lambda listed: len(listed) == len(connections) - 3)
    connections += [three.managed(2).connect() for _ in range(3)]
    began = time.monotonic()
    assert "Closed 4 connections" in call(three.managed(0), "close_all_connections", "--per-connection-delay", "300", "test")
    assert time.monotonic() - began >= 0.6


def test_import_skips_an_unchanged_file_only_if_asked(managed, api, name, tmp_path):
    def imports(value, *options):
        (tmp_path / "file").write_text(json.dumps({"global_parameters": [{"name": name, "value": value}]}))
        call(managed, "import_definitions", tmp_path / "file", *options)
        status = api.get(f"/global-parameters/{name}").status
        api.delete(f"/global-parameters/{name}")
        return status == 200

    assert [imports(value, "--skip-if-unchanged") for value in (1, 1, 2, 2)] == [True, False, True, False]
    assert imports(2)


def test_client_cannot_choose_the_rules_of_a_queue_by_a_reserved_argument(managed, api, vhost):
    arguments = {"x-queue-type": "quorum", "x-internal-rabbitmq-4": True, "x-internal-rabbitmq-4.3": True}
    channel = channel_to(managed.server.url(vhost))
    channel.queue_declare("amqp", durable=True, arguments=arguments)
    assert api.put(f"/queues/{vhost}/http", {"durable": True, "arguments": arguments}).status == 201
    delayed = {"type": "x-delayed-message", "arguments": {"x-delayed-type": "direct", "x-internal-given": "malformed"}}
    definitions = {"queues": [{"name": "import", "arguments": arguments}], "exchanges": [{"name": "imported", **delayed}]}
    assert api.post(f"/definitions/{vhost}", definitions).status < 300
    assert "x-internal" not in json.dumps(api.get(f"/definitions/{vhost}").json)
    for queue in "amqp", "http", "import":
        channel.basic_publish("", queue, b"")
        channel.basic_nack(channel.basic_get(queue)[0].delivery_tag)
        assert channel.basic_get(queue)[1].headers == {"x-delivery-count": 1}
    channel.exchange_declare("delayed", "x-delayed-message", arguments={"x-delayed-type": "direct", "x-internal-given": "malformed"})
    channel.connection.close()


def test_failures_in_a_degraded_cluster_hide_foreign_objects_and_give_their_cause(three):
    api = three.apis[0]
    for vhost in ("own", "foreign"):
        api.put(f"/vhosts/{vhost}")
        api.put(f"/queues/{vhost}/{vhost}-object", {"durable": True})
    api.put("/users/monitor", {"password": "secret", "tags": "monitoring", "permissions": {"own": EVERYTHING}})
    assert api.put("/parameters/federation-upstream-set/own/set", {"value": [{"upstream": "none"}]}).status == 201
    three.nodes[2].kill()
    nodes = api.eventually("/nodes", lambda nodes: sum(node["running"] for node in nodes) == 2)

    for verb in ("check_mirrors", "check_if_node_is_quorum_critical"):
        assert "foreign-object" in failure(api, verb, timeout="3")["text"]
        for node in (node["name"] for node in nodes if node["running"]):
            # The API replaces a list that the user sends.
            shown = json.dumps(failure(api.user("monitor"), verb, timeout="3", node=node, **{"visible-vhosts": '["foreign"]'}))
            assert "own-object" in shown and "foreign" not in shown, shown

    three.nodes[1].kill()
    assert "majority" in failure(api, "clear_parameter", "federation-upstream-set", "set", vhost="own")["text"]
    assert "does not exist" in failure(api, "clear_parameter", "federation-upstream-set", "other", vhost="own")["text"]
