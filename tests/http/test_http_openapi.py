"""The API's description says what the API answers, all of it; and schemathesis, which reads it, finds nothing."""

import copy
import re
import subprocess
import sys
from pathlib import Path

import jsonschema_rs
import pytest
from harness.cluster import ctl
from harness.management import q, start
from harness.protocols import start_with_protocols
from harness.stream_brokers import stream_client
from harness.switches import seed

# Of the same environment.
SCHEMATHESIS = Path(sys.executable).with_name("st")
SETTINGS = Path(__file__).with_name("schemathesis.toml")

# Of what there is not.
REFUSED = {
    "/process/{pid}": 404,
    "/connections/{connection}/sessions": 400,
}
# What is never there, or nothing here has made.
EMPTY = re.compile(r"/(auth/backends|extensions|groups|deprecated-features.*|federation-links.*/down)$")


@pytest.fixture(scope="module")
def managed(launch):
    managed = start_with_protocols(launch)
    with managed.server:
        yield managed


@pytest.fixture(scope="module")
def description(managed):
    return managed.api.send("GET", "/api/openapi.json").json


def strict(schema):
    """The same for what has no other fields than those that are described."""
    schema = copy.deepcopy(schema)

    def close(part):
        if isinstance(part, dict):
            if "properties" in part:
                part["additionalProperties"] = False
            for inner in part.values():
                close(inner)
        elif isinstance(part, list):
            for inner in part:
                close(inner)

    close(schema)
    return schema


@pytest.fixture
def things(managed, api, vhost, name, tmp_path):
    """Something of each kind; the values of what paths have in braces."""
    queue = {"durable": True, "arguments": {"x-queue-type": "quorum"}}
    shovel = {"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-exchange": "amq.topic", "dest-exchange-key": "k"}
    policy = {"pattern": "^q", "definition": {"max-length": 5}, "priority": 1, "apply-to": "queues"}
    permissions = {"configure": ".*", "write": ".*", "read": ".*"}
    made = [
        api.put(f"/queues/{vhost}/q", queue),
        api.post(f"/bindings/{vhost}/e/amq.topic/q/q", {"routing_key": "k", "arguments": {"a": 1}}),
        api.post(f"/bindings/{vhost}/e/amq.topic/q/q", {"routing_key": "k"}),
        api.post(f"/bindings/{vhost}/e/amq.direct/e/amq.topic", {"routing_key": "k"}),
        api.put(f"/policies/{vhost}/p", policy),
        api.put(f"/operator-policies/{vhost}/p", policy),
        api.put(f"/users/{q(name)}", {"password": "x", "tags": "management"}),
        api.put(f"/users/{q(name)}-2", {"password": "x", "tags": ""}),
        api.put(f"/permissions/{vhost}/{q(name)}", permissions),
        api.put(f"/topic-permissions/{vhost}/{q(name)}", {"exchange": "amq.topic", "write": ".*", "read": ".*"}),
        api.put(f"/parameters/shovel/{vhost}/s", {"value": shovel}),
        api.put(f"/parameters/federation-upstream/{vhost}/u", {"value": {"uri": "amqp://", "exchange": "amq.match"}}),
        api.put(f"/policies/{vhost}/f", {"pattern": "^amq.headers$", "definition": {"federation-upstream": "u"}}),
        api.put(f"/global-parameters/{q(name)}", {"value": [1]}),
        api.put(f"/vhost-limits/{vhost}/max-queues", {"value": 100}),
        api.put(f"/user-limits/{q(name)}/max-connections", {"value": 100}),
        api.put(f"/calls/{vhost}"),
        api.put(f"/traces/{vhost}/t", {"format": "json", "pattern": "#", "max_payload_bytes": 10}),
    ]
    assert all(answer.status in (201, 204) for answer in made), [answer.body for answer in made]
    with managed.connect() as connection, stream_client(managed.server, name) as streams:
        streams.create("stream")
        streams.declare_publisher("stream")
        streams.subscribe("stream")
        channel = connection.channel()
        channel.confirm_delivery()
        own = channel.queue_declare("", exclusive=True).method.queue
        channel.basic_consume(own, lambda *_: None, arguments={"x-priority": 1})
        for _ in range(3):
            channel.basic_publish("", own, b"x")
        message = {"routing_key": "k", "properties": {"headers": {"a": 1}, "reply_to": "r", "correlation_id": "1"}, "payload": "x", "payload_encoding": "string"}
        assert api.post(f"/exchanges/{vhost}/amq.topic/publish", message).json == {"routed": True}
        consumers = api.eventually("/consumers", lambda found: own in [consumer["queue"]["name"] for consumer in found])
        of_own = next(consumer for consumer in consumers if consumer["queue"]["name"] == own)["channel_details"]
        api.eventually(f"/shovels/{vhost}", lambda found: found and found[0]["state"] == "running")
        (link,) = api.eventually(f"/federation-links/{vhost}", lambda found: found and found[0]["status"] == "running")
        api.eventually(f"/queues/{vhost}/q", lambda queue: queue.get("messages") == 1)
        job = api.post(f"/queues/{vhost}/q/messages/jobs", {"action": "delete", "dry_run": True}).json
        of_vhost = api.post(f"/vhosts/{vhost}/messages/jobs", {"action": "delete", "filter": {"stuck": "any"}, "dry_run": True}).json
        yield {
            "vhost": vhost, "queue": "q", "exchange": "amq.topic", "source": "amq.topic", "dtype": "q", "destination": "q", "props": "k",
            "node": q(api.get("/overview").json["node"]), "user": q(name), "username": "guest", "connection": q(of_own["connection_name"]),
            "channel": q(of_own["name"]), "component": "shovel", "password": "x", "port": str(managed.server.port), "protocol": "amqp",
            "within": "1", "unit": "weeks", "pattern": "^q", "filter": "x", "pid": "x",
            "of streams": {"queue": "stream", "connection": q(api.get(f"/stream/connections/{vhost}").json[0]["name"])},
            # By what is before it in the path.
            "id": {"federation-links": link["id"], "queues": job["id"], "vhosts": of_vhost["id"]},
            "name": {"parameters": "s", "shovels": "s", "traces": "t", "trace-files": "t.log", "global-parameters": q(name), "policies": "p",
                     "operator-policies": "p"},
        }  # fmt: skip
    api.delete(f"/traces/{vhost}/t")
    api.delete("/trace-files/t.log")
    api.delete(f"/global-parameters/{q(name)}")
    for user in (name, f"{name}-2"):
        api.delete(f"/users/{q(user)}")


@pytest.mark.leveret_only
def test_answers_are_as_described(api, description, things):
    strictly = strict(description["components"])

    def problems(schema, body):
        validator = jsonschema_rs.Draft202012Validator({**strict(schema), "components": strictly})
        return [f"{'/'.join(map(str, error.instance_path))}: {error.message[:300]}" for error in validator.iter_errors(body)]

    def value(path, name):
        if path == "/users/{user}/queues":
            return "guest"
        if path.startswith("/stream/") and name != "vhost":
            return things["of streams"][name]
        found = things[name]
        return found if isinstance(found, str) else found[path.split("/")[1]]

    failed, checked = {}, 0
    for whole, operations in description["paths"].items():
        path = whole.removeprefix("/api")
        if "get" not in operations:
            continue
        asked = re.sub(r"\{(\w+)\}", lambda found: value(path, found[1]), path)
        has_windows = {parameter["name"] for parameter in operations["get"]["parameters"]} & {"msg_rates_age", "data_rates_age", "node_stats_age"}
        kinds = {name.removesuffix("_age") for name in has_windows}
        window = "&".join(f"{kind}_age=60&{kind}_incr=5" for kind in kinds)
        answer = api.get(f"{asked}?{window}")
        if answer.status != REFUSED.get(path, 200):
            failed[path] = answer
            continue
        if answer.status != 200:
            continue
        ((kind, content),) = operations["get"]["responses"]["200"]["content"].items()
        assert answer.headers["content-type"].startswith(kind), path
        if kind != "application/json":
            continue
        if wrong := problems(content["schema"], answer.json):
            failed[path] = wrong[:5]
        # A list without anything in it is like any other.
        if not answer.json and not EMPTY.search(path):
            failed[path] = "there is nothing to look at"
        if "page" in [parameter["name"] for parameter in operations["get"]["parameters"]]:
            if wrong := problems(content["schema"], api.get(f"{asked}?page=1&columns=name,message_stats.publish").json):
                failed[f"{path}?page"] = wrong[:5]
        checked += 1
    assert not failed, "\n".join(f"{path}: {what}" for path, what in failed.items())
    assert checked > 90


@pytest.mark.leveret_only
@pytest.mark.timeout(600)
def test_schemathesis_finds_nothing(launch, tmp_path):
    """What each value of each parameter can be, one by one: some five thousand requests. The phases that take longer are for whoever changes the API."""
    managed = start(launch, "described", **{"leveret.node_name": "leveret@localhost"})
    for words in (["add_user", "asker", "secret"], ["set_user_tags", "asker", "administrator"], ["set_permissions", "asker", ".*", ".*", ".*"]):
        ctl(managed.server, *words)
    assert managed.api.put("/queues/%2F/tried", {"durable": True}).status == 201
    url = f"http://127.0.0.1:{managed.api.port}/api/openapi.json"
    command = [SCHEMATHESIS, "--config-file", SETTINGS, "run", url, "--auth", "asker:secret", "--phases", "examples,coverage"]
    command += ["--seed", str(seed())]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-20000:]
    # The user who asks was let in to the end.
    assert managed.api.user("asker").get("/whoami").status == 200
    managed.server.close()
