"""Imports and concurrent declares share entries of the metadata log. The tests count those entries."""

import itertools
import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import amqp
import pika
import pytest
from harness.benchmark import report_figure
from harness.cluster import ctl, equal_mirrors, name_of
from harness.management import q

pytestmark = pytest.mark.leveret_only


def entries(three):
    """The length of the metadata log."""
    text = three.metrics[0].send("GET", "/metrics").body.decode()
    return int(re.search(r'^leveret_group_commit_index\{group="0"\} (\d+)', text, re.MULTILINE)[1])


def binding(vhost, queue):
    return {"vhost": vhost, "source": "amq.direct", "destination": queue, "destination_type": "queue", "routing_key": queue}


def definitions(vhost, count):
    names = [f"q{n}" for n in range(count)]
    return {
        "vhosts": [{"name": vhost}],
        "policies": [{"vhost": vhost, "name": f"p{n}", "pattern": f"^q{n}$", "definition": {"max-length": 5}} for n in range(20)],
        "queues": [{"vhost": vhost, "name": name} for name in names],
        "bindings": [binding(vhost, name) for name in names],
    }


def imported(api, vhost):
    """The names of a virtual host's queues, and the destinations of its bindings."""
    exported = api.get(f"/definitions/{q(vhost)}").json
    return sorted(queue["name"] for queue in exported["queues"]), sorted(it["destination"] for it in exported["bindings"])


def channel_of(node, vhost):
    return pika.BlockingConnection(pika.URLParameters(f"amqp://guest:guest@127.0.0.1:{node.port}/{q(vhost)}?heartbeat=0")).channel()


def pass_message(three, vhost, queue):
    """Publishes through one node and fetches through another."""
    sender, receiver = (channel_of(node, vhost) for node in three.nodes[1:])
    with sender.connection, receiver.connection:
        sender.confirm_delivery()
        sender.basic_publish("amq.direct", queue, queue.encode(), mandatory=True)
        assert receiver.basic_get(queue, auto_ack=True)[2] == queue.encode()


def test_import_takes_few_entries_ends_at_a_refusal_and_skips_what_exists(three, name, tmp_path):
    file = definitions(name, 600)
    file["bindings"].insert(300, binding(name, "missing"))
    invalid = {"vhost": name, "name": "invalid", "arguments": {"x-max-length": "many"}}
    before = entries(three)
    refused = three.apis[0].post("/definitions", {**file, "queues": [*file["queues"][:50], invalid, *file["queues"][50:]]})
    assert refused.status == 400 and "queue 'invalid'" in refused.json["reason"]
    assert imported(three.apis[1], name) == (sorted(f"q{n}" for n in range(50)), [])

    (path := tmp_path / "definitions.json").write_text(json.dumps(file))
    assert "no queue 'missing'" in ctl(three.nodes[0], "import_definitions", str(path))
    assert imported(three.apis[2], name) == (sorted(f"q{n}" for n in range(600)),) * 2
    pass_message(three, name, "q599")
    # An election adds an entry, and repeats those in flight.
    assert entries(three) - before < 30

    before = entries(three)
    assert three.apis[0].post("/definitions", file).status < 300
    # A node skips nothing while its metadata lease has lapsed, which can happen on a busy machine.
    added = entries(three) - before
    assert added < 30
    report_figure("repeated import", added, 4, "entries")


def test_concurrent_declares_share_entries(three, name):
    three.apis[0].put(f"/vhosts/{q(name)}")
    names = [f"q{n}" for n in range(800)]
    with ExitStack() as stack:
        connections = [stack.enter_context(amqp.Connection(f"127.0.0.1:{three.nodes[0].port}", virtual_host=name)) for _ in range(40)]
        channels = [connection.channel() for connection in connections]
        before = entries(three)
        for queue, channel in zip(names, itertools.cycle(channels)):
            channel.queue_declare(queue, durable=True, auto_delete=False, nowait=True)
        for channel in channels:
            channel.basic_qos(0, 1, False)
    assert entries(three) - before < len(names) / 2
    assert imported(three.apis[1], name) == (sorted(names), [])


def test_import_survives_the_loss_of_the_metadata_leader(three, name):
    leader = next(group["leader"] for group in three.apis[0].get("/nodes").json[0]["raft_groups"] if group["group"] == 0)
    lost = next(node for node in three.nodes if name_of(node) == leader)
    api = next(api for api, node in zip(three.apis, three.nodes, strict=True) if node is not lost)
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(api.post, "/definitions", definitions(name, 20_000))
        api.eventually(f"/bindings/{q(name)}/e/amq.direct/q/q0", bool)
        lost.kill()
        assert answer.result().status < 300
    three.start()
    for api in three.apis:
        api.eventually("/whoami", lambda _: True)
        assert imported(api, name) == (sorted(f"q{n}" for n in range(20_000)),) * 2
    pass_message(three, name, "q19999")
    assert equal_mirrors(three.nodes)
