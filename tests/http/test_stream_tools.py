"""The stream protocol's clients in the HTTP API, `rabbitmq-streams`, the metrics and the web page."""

import json
import subprocess
import sys

import pytest
from harness import manual
from harness.federation import until
from harness.management import DEADLINE_S, Three, q
from harness.page import opened
from harness.paths import ROOT
from harness.protocols import enable, start_with_protocols
from harness.stream_brokers import rabbitmq_with_streams, stream_client, streams_tool
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only
GROUP = {"single-active-consumer": "true", "name": "billing"}


@pytest.fixture(scope="module")
def leveret(launch):
    managed = start_with_protocols(launch)
    with managed.server:
        yield managed


@pytest.fixture(scope="module")
def rabbitmq(tmp_path_factory):
    with rabbitmq_with_streams(tmp_path_factory.mktemp("streams") / "rabbitmq") as managed:
        yield managed


@pytest.fixture
def broker(leveret, name):
    """The node, with a virtual host called `name`."""
    assert leveret.api.put(f"/vhosts/{name}").status == 201
    return leveret


def listed(server, *words):
    return json.loads(streams_tool(server, *words, "--quiet", "--formatter", "json"))


def fall_behind(publisher, consumer, consumer_name="billing"):
    """Leaves a consumer of `orders` at offset 1 without credit, three messages before the end."""
    publisher.create("orders")
    publisher.declare_publisher("orders", "shop", publisher=7)
    consumer.subscribe("orders", properties={"name": consumer_name}, subscription=3, credit=1)
    for number in range(5):
        publisher.publish(b"order", publisher=7)
        assert number >= 2 or consumer.chunk().first_offset == number
        if number == 0:
            consumer.credit(1, subscription=3)


def store(client, stream, reference, offset, api, vhost):
    client.store_offset(stream, reference, offset)
    api.eventually(f"/stream/{q(vhost)}/{stream}/tracking", lambda found: reference in found["offsets"])


def add_user(api, name, **permissions):
    api.put(f"/users/{name}", {"password": "secret", "tags": "management"})
    api.put(f"/permissions/{name}/{name}", {"configure": ".*", "write": ".*", "read": ".*", **permissions})
    return api.user(name)


def test_publishers_consumers_and_lag_are_listed(broker, name):
    server, api, metrics = broker
    with stream_client(server, name) as client:
        fall_behind(client, client)
        (connection,) = api.eventually(f"/stream/connections/{name}", lambda found: found and "state" in found[0])
        assert (connection["protocol"], connection["state"]) == ("stream", "running")
        details = {field: connection[field] for field in ("name", "user", "node", "peer_host", "peer_port")}
        common = {"queue": {"name": "orders", "vhost": name}, "connection_details": details}
        publisher = {**common, "publisher_id": 7, "reference": "shop", "published": 5, "confirmed": 5, "errored": 0}
        position = {"subscription_id": 3, "credits": 0, "offset": 1, "offset_lag": 3, "active": True, "activity_status": "up"}
        consumer = {**common, **position, "consumed": 2, "properties": {"name": "billing"}}
        path = f"/stream/connections/{name}/{q(connection['name'])}"
        for route in (f"/stream/publishers/{name}", f"/stream/publishers/{name}/orders", f"{path}/publishers"):
            api.eventually(route, lambda found: found == [publisher])
        for route in (f"/stream/consumers/{name}/", f"{path}/consumers"):
            api.eventually(route, lambda found: found == [consumer])

        assert listed(server, "list_stream_consumers", "-p", name) == [{**position, "stream": "orders", "messages_consumed": 2, "properties": {"name": "billing"}}]
        counts = {"messages_published": 5, "messages_confirmed": 5, "messages_errored": 0}
        assert listed(server, "list_stream_publishers", "-p", name) == [{"publisher_id": 7, "stream": "orders", "reference": "shop", **counts}]
        row = {"conn_name": connection["name"], "subscriptions": 1, "connection_state": "running"}
        assert row in listed(server, "list_stream_connections", *row)
        series = f'stream_consumer_max_offset_lag{{vhost="{name}",queue="orders"}} 3\n'
        assert f"rabbitmq_{series}" in metrics.send("GET", "/metrics/per-object").body.decode()
        assert f"rabbitmq_detailed_{series}" in metrics.send("GET", "/metrics/detailed?family=stream_consumer_metrics").body.decode()
        assert b"\nrabbitmq_stream_consumer_max_offset_lag 3\n" in metrics.send("GET", "/metrics").body

        other = add_user(api, name)
        assert [other.get(f"/stream/{kind}").json for kind in ("connections", "publishers", "consumers")] == [[], [], []]
        assert [answer.status for answer in (other.get(path), other.get(f"{path}/consumers"), other.delete(path))] == [401] * 3
        assert api.delete(path.replace(name, "%2F")).status == 404
        assert api.delete(path).status == 204
        with pytest.raises(ConnectionError):
            client.chunk()
    api.eventually(f"/stream/consumers/{name}", lambda found: found == [])


def test_stored_offsets_are_listed_and_reset(broker, name):
    server, api, _ = broker
    with stream_client(server, name) as client:
        fall_behind(client, client)
        store(client, "orders", "billing", 1, api, name)
    path = f"/stream/{name}/orders/tracking"
    assert api.get(path).json == {"offsets": {"billing": 1}, "writers": {"shop": 5}}
    assert api.get(f"{path}?type=writer").json == {"writers": {"shop": 5}}
    assert api.get(f"/stream/{name}/none/tracking").status == 404
    assert listed(server, "list_stream_tracking", "orders", "--offset", "-p", name) == [{"type": "offset", "name": "billing", "tracking_value": 1}]
    reset = ["reset_offset", "-p", name, "--stream", "orders", "--reference"]
    assert "no stored offset" in streams_tool(server, *reset, "nobody", code=69)
    assert "Done" in streams_tool(server, *reset, "billing")
    api.eventually(path, lambda found: found["offsets"] == {"billing": 0})


def test_super_streams_and_their_groups(broker, name):
    server, api, _ = broker

    def bindings(exchange):
        found = api.get(f"/exchanges/{name}/{exchange}/bindings/source").json
        return sorted((binding["arguments"]["x-stream-partition-order"], binding["routing_key"], binding["destination"]) for binding in found)

    add = ["add_super_stream", "invoices", "-p", name, "--partitions", "2", "--max-age", "P1DT1M5S", "--max-length-bytes", "20mb"]
    assert "Super stream invoices has been created" in streams_tool(server, *add)
    assert bindings("invoices") == [(0, "0", "invoices-0"), (1, "1", "invoices-1")]
    arguments = {"x-queue-type": "stream", "x-max-age": "86465s", "x-max-length-bytes": 20_000_000, "x-queue-leader-locator": "balanced"}
    assert api.get(f"/queues/{name}/invoices-1").json["arguments"] == arguments
    path = f"/stream/super-streams/{name}/regions"
    for body in ({}, {"partitions": 0}, {"partitions": "x"}, {"partitions": 1, "binding-keys": "a"}):
        assert api.put(path, body).status == 400, body
    assert api.put(path, {"binding-keys": "emea, amer", "arguments": {"max-length-bytes": 5000}}).status == 204
    assert bindings("regions") == [(0, "emea", "regions-emea"), (1, "amer", "regions-amer")]
    assert api.put(path, {"partitions": 1}).status == 400

    with stream_client(server, name) as client:
        for number in (0, 1):
            client.subscribe("invoices-0", properties={**GROUP, "super-stream": "invoices"}, subscription=number)
            assert number or client.answer_update("first")
        api.eventually(f"/stream/consumers/{name}", lambda found: sorted(row["activity_status"] for row in found) == ["single_active", "waiting"])
        assert listed(server, "list_stream_consumer_groups", "-p", name) == [{"stream": "invoices-0", "reference": "billing", "partition_index": 0, "consumers": 2}]
        group = ["-p", name, "--stream", "invoices-0", "--reference"]
        table = streams_tool(server, "list_stream_group_consumers", *group, "billing")
        assert "active (connected)" in table and "waiting (connected)" in table
        assert "OK" in streams_tool(server, "activate_stream_consumer", *group, "billing")
        assert "The group does not exist" in streams_tool(server, "list_stream_group_consumers", *group, "nobody", code=69)
    streams_tool(server, "delete_super_stream", "invoices", "-p", name)
    assert [api.get(route).status for route in (f"/exchanges/{name}/invoices", f"/queues/{name}/invoices-1")] == [404, 404]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("check", [test_publishers_consumers_and_lag_are_listed, test_stored_offsets_are_listed_and_reset, test_super_streams_and_their_groups])
def test_rabbitmq_does_the_same(rabbitmq, name, check):
    assert rabbitmq.api.put(f"/vhosts/{name}").status == 201
    check(rabbitmq, name)


def test_refused_requests_change_nothing(broker, name):
    server, api, _ = broker
    path = f"/stream/super-streams/{name}/s"
    for narrow in ({"configure": "^s-"}, {"configure": "^s(-0)?$"}, {"write": "^s-0$"}, {"read": "^$"}):
        assert add_user(api, name, **narrow).put(path, {"partitions": 2}).status == 401, narrow
    for body in ({"partitions": 10**15}, {"binding-keys": " , "}, {"binding-keys": "a,a"}, {"binding-keys": "a," + "b" * 255},
                 {"partitions": 1, "arguments": {"max-age": "soon"}}, {"partitions": 1, "arguments": 5}):
        assert api.put(path, body).status == 400, body
    for words in ("--partitions 0", "--partitions 1 --binding-keys a", "--max-age 7D", "--max-age PT", "--max-length-bytes much"):
        streams_tool(server, "add_super_stream", "s", "-p", name, *words.split(), code=64)
    api.put(f"/vhost-limits/{name}/max-queues", {"value": 2})
    assert "limit" in streams_tool(server, "add_super_stream", "s", "-p", name, code=70)
    assert (api.get(f"/queues/{name}").json, api.get(f"/exchanges/{name}/s").status) == ([], 404)

    api.put(f"/exchanges/{name}/plain", {"type": "direct", "durable": True})
    api.put(f"/queues/{name}/kept", {"durable": True, "arguments": {"x-queue-type": "stream"}})
    api.post(f"/bindings/{name}/e/plain/q/kept", {"routing_key": "0"})
    streams_tool(server, "delete_super_stream", "plain", "-p", name, code=70)
    assert [user.get(f"/stream/{name}/kept/tracking").status for user in (api, api.user(name))] == [200, 401]


def nodes_with(cluster, series):
    return [at for at, metrics in enumerate(cluster.metrics) if series in metrics.send("GET", "/metrics/per-object").body.decode()]


def test_each_node_of_a_cluster_shows_all_clients(pytestconfig, tmp_path):
    cluster = Three(pytestconfig.getoption("--binary"), tmp_path)
    try:
        for node in cluster.nodes:
            enable(node)
            node.settings |= {"cluster_partition_handling": "ignore", "cluster.silence_ms": 5000}
        cluster.start()
        cluster.whole()
        first, second, third = cluster.nodes
        with stream_client(first) as publisher, stream_client(second) as consumer:
            fall_behind(publisher, consumer)
            store(consumer, "orders", "billing", 1, cluster.apis[2], "/")
            for api in cluster.apis:
                api.eventually("/stream/consumers", lambda found: [row["offset_lag"] for row in found] == [3])
                api.eventually("/stream/publishers", lambda found: [row["confirmed"] for row in found] == [5])
                api.eventually("/stream/%2F/orders/tracking?lags=true", lambda found: found["lags"] == {"billing": 3})
            until(lambda: len({row["node"] for row in listed(third, "list_stream_connections")}) == 2, "both connections are listed")
            assert {"type": "sequence", "reference": "shop", "value": 5} in listed(third, "stream_status", "orders", "--tracking")
            until(lambda: [(row["offset"], row["committed_offset"]) for row in listed(third, "stream_status", "orders")] == [(4, 4)] * 3, "all replicas have the last message")
            with pytest.raises(ConnectionError):
                consumer.stats("none")
            for series, owner in (('leveret_stream_consumer_offset_lag{vhost="/",queue="orders",name="billing"} 3', 1),
                                  ('rabbitmq_global_stream_error_stream_does_not_exist_total{protocol="stream"} 1', 1),
                                  ('rabbitmq_global_consumers{protocol="stream"} 1', 1),
                                  ('rabbitmq_global_publishers{protocol="stream"} 1', 0)):
                until(lambda series=series, owner=owner: nodes_with(cluster, series) == [owner], f"only its node reports {series}")
            streams_tool(third, "reset_offset", "--stream", "orders", "--reference", "billing")
            assert publisher.stored_offset("orders", "billing") == 0
            streams_tool(third, "add_super_stream", "invoices")
            publisher.declare_publisher("invoices-2")
            streams_tool(second, "delete_super_stream", "invoices")
            cluster.apis[0].eventually("/stream/publishers", lambda found: len(found) == 1)
    finally:
        cluster.close()


def test_page_shows_clients_and_stored_offsets(leveret, chromium, name):
    markup = "<img src=x>"
    leveret.api.put(f"/vhosts/{name}")
    with stream_client(leveret.server, name) as client, opened(chromium, leveret.api.port) as page:
        fall_behind(client, client, markup)
        store(client, "orders", "stopped", 0, leveret.api, name)
        page.log_in()
        page.ready("")
        page.open(f"queues/{name}/orders")
        expect(page.row("stopped").get_by_role("cell")).to_have_text(["stopped", "0", "4"])
        page.row(markup).get_by_role("link").click()
        expect(page.row(markup).get_by_role("cell")).to_have_text(["orders", markup, "up", "1", "3", "2", "0"])
        expect(page.row("shop").get_by_role("cell")).to_have_text(["orders", "shop", "5", "5", "0"])
        assert page.problems == []


def test_examples_of_the_manual(leveret):
    def follow(page):
        return manual.run(leveret.server, "".join(manual.shell_blocks(ROOT / "docs" / page)))

    follow("clients/stream-protocol.md")
    (code,) = manual.code_blocks(ROOT / "docs/clients/stream-protocol.md", "python")
    command = [sys.executable, "-c", code.replace("5552", str(leveret.server.ports["stream"]))]
    assert [subprocess.check_output(command, timeout=DEADLINE_S) for _ in range(2)] == [b"one\n", b"two\n"]
    assert "billing" in follow("operate/stream-clients.md")
    (event,) = leveret.api.eventually("/events?search=reset_offset&vhost=%2F", bool)
    assert "billing" in event["details"] and "previous=1" in event["details"]
    assert "invoices-2" in follow("clients/super-streams.md")
