"""What is going on: overview, nodes, connections, channels, consumers, rates, health checks."""

import shlex
import socket
import subprocess
import threading
import time
import urllib.parse

import pika
import pytest
from harness.benchmark import report_figure
from harness.cluster import ctl
from harness.management import DEADLINE_S, q, start
from harness.slow_disk import slow_syncs


def test_overview(api, managed):
    overview = api.eventually("/overview", lambda o: o["object_totals"]["exchanges"] >= 7 and o["churn_rates"])
    for key in ("management_version", "rabbitmq_version", "cluster_name", "node", "rates_mode", "exchange_types"):
        assert overview[key], key
    assert overview["node"] in [node["name"] for node in api.get("/nodes").json]
    ports = {(listener["protocol"], listener["port"]) for listener in overview["listeners"]}
    assert {("amqp", managed.server.port), ("http", managed.api.port)} <= ports
    assert {"channel_created", "connection_created", "queue_declared"} <= overview["churn_rates"].keys()


def test_nodes(api):
    def complete(nodes):
        return all(node["running"] and node.get("mem_used") and node["uptime"] for node in nodes)

    (node,) = api.eventually("/nodes", complete)
    for key in ("mem_limit", "disk_free", "disk_free_limit", "fd_used", "fd_total", "uptime", "processors"):
        assert node[key] > 0, key
    assert (node["mem_alarm"], node["disk_free_alarm"], node["partitions"]) == (False, False, [])
    assert api.get(f"/nodes/{q(node['name'])}").json["name"] == node["name"]


@pytest.mark.leveret_only
def test_metadata_without_a_virtual_host_is_initialized_and_has_no_data(launch):
    node = start(launch, "empty")
    with node.server:
        assert node.api.get("/nodes").json[0]["applications"][0]["version"] == node.api.get("/overview").json["product_version"]
        ctl(node.server, "delete_vhost", "/")
        assert [node.api.get(f"/health/checks/metadata-store/initialized{kind}").status for kind in ("", "/with-data")] == [200, 503]


def test_memory_in_percent(api):
    node = q(api.get("/overview").json["node"])
    absolute, relative = (api.get(f"/nodes/{node}/memory{of}").json["memory"] for of in ("", "/relative"))
    assert relative.pop("total") == 100 and max(relative.values()) > 0
    assert relative.keys() == absolute.keys() - {"total", "strategy"}
    assert api.get("/nodes/nobody/memory/relative").refusal == (404, "Object Not Found", "Not Found")


@pytest.mark.leveret_only
def test_statistics_are_forgotten(api):
    """RabbitMQ answers the same, but forgets its open connections too, which other tests ask for."""
    node = q(api.get("/overview").json["node"])
    for path in ("/reset", f"/reset/{node}"):
        assert api.delete(path).status == 204, path
    assert api.delete("/reset/nobody").refusal == (404, "Object Not Found", "Not Found")
    assert api.get("/reset").status == 405


def test_a_slash_at_the_end_of_a_path(api):
    assert api.get("/whoami/").json == api.get("/whoami").json
    assert api.get("/queues/%2F/?page=1&page_size=1").json["page"] == 1


@pytest.mark.leveret_only
def test_the_configuration_is_told_without_secrets(api):
    answer = api.get("/config/effective")
    assert answer.headers["content-type"].startswith("text/plain")
    lines = dict(line.split(" = ", 1) for line in answer.body.decode().splitlines())
    assert (lines["management.tcp.port"], lines["default_pass"]) == (str(api.port), "********")


def test_cluster_name(api):
    before = api.get("/cluster-name").json["name"]
    assert api.put("/cluster-name", {"name": "another"}).status == 204
    assert api.get("/cluster-name").json == {"name": "another"}
    assert api.get("/overview").json["cluster_name"] == "another"
    assert api.put("/cluster-name", {"name": before}).status == 204


def test_connections_channels_and_consumers(api, connection, name):
    channel = connection.channel()
    channel.queue_declare(name, exclusive=True)
    channel.basic_qos(prefetch_count=5)
    channel.confirm_delivery()
    channel.basic_consume(name, lambda *_: None, consumer_tag="tag")
    (consumer,) = api.eventually(
        "/consumers", lambda all: any(c["queue"]["name"] == name for c in all) and all
    ) and [c for c in api.get("/consumers").json if c["queue"]["name"] == name]
    assert (consumer["consumer_tag"], consumer["ack_required"], consumer["prefetch_count"]) == ("tag", True, 5)
    details = consumer["channel_details"]
    own = q(details["connection_name"])
    found = api.eventually(f"/connections/{own}", lambda c: c.get("channels") == 1)
    assert (found["user"], found["vhost"], found["state"]) == ("guest", "/", "running")
    assert (found["protocol"], found["ssl"], found["peer_host"]) == ("AMQP 0-9-1", False, "127.0.0.1")
    assert found["client_properties"]["product"] == "Pika Python Client Library"
    assert found["client_properties"]["capabilities"]["consumer_cancel_notify"] is True
    assert (found["auth_mechanism"], found["recv_oct_details"]["rate"] >= 0) == ("PLAIN", True)
    for key in ("recv_oct", "recv_cnt", "send_oct", "send_cnt"):
        assert found[key] > 0, key
    assert found["name"] in [c["name"] for c in api.get("/connections").json]
    (of_connection,) = api.get(f"/connections/{own}/channels").json
    assert of_connection["name"] == details["name"]
    found = api.get(f"/channels/{q(details['name'])}").json
    assert (found["number"], found["confirm"], found["prefetch_count"]) == (channel.channel_number, True, 5)
    assert [c["consumer_tag"] for c in found["consumer_details"]] == ["tag"]
    queue = api.eventually(f"/queues/%2F/{name}", lambda queue: queue.get("consumers") == 1)
    assert queue["exclusive"] is True
    assert [c["consumer_tag"] for c in queue["consumer_details"]] == ["tag"]
    assert api.delete(f"/connections/{own}", **{"X-Reason": "because"}).status == 204
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="because"):
        while True:
            connection.process_data_events(0.1)
    assert api.get("/connections/none").status == 404
    assert api.get("/channels/none").status == 404


def connection_of(api, name):
    return next((c for c in api.get("/connections").json if c.get("user_provided_name") == name), {})


def until(holds):
    deadline = time.monotonic() + DEADLINE_S
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def test_an_alarm_shows_in_the_state_of_connections(api, managed, name):
    url = managed.server.url() + "?heartbeat=0&client_properties=" + q(str({"connection_name": name}))
    connection = pika.BlockingConnection(pika.URLParameters(url))
    channel = connection.channel()
    limit = lambda *words: subprocess.run(
        [*shlex.split(managed.server.ctl()), "set_vm_memory_high_watermark", *words], check=True, capture_output=True
    )
    try:
        until(lambda: connection_of(api, name).get("state") == "running")
        limit("absolute", "1")
        until(lambda: connection_of(api, name)["state"] == "blocking")
        channel.basic_publish("", "nobody", b"")
        until(lambda: connection_of(api, name)["state"] == "blocked")
    finally:
        limit("0.8")

    def runs():
        # RabbitMQ tells how a connection is only when something came over it.
        channel.basic_publish("", "nobody", b"")
        return connection_of(api, name)["state"] == "running"

    until(runs)
    connection.close()


def test_an_alarm_holds_up_no_request(api, managed):
    """What is published over HTTP is small and few: it goes through, and the health checks that publish with it."""
    limit = lambda *words: subprocess.run(
        [*shlex.split(managed.server.ctl()), "set_vm_memory_high_watermark", *words], check=True, capture_output=True
    )
    message = {"routing_key": "aliveness-test", "properties": {}, "payload": "", "payload_encoding": "string"}
    try:
        limit("absolute", "1")
        until(lambda: api.get("/health/checks/alarms").status == 503)
        begun = time.monotonic()
        assert api.get("/aliveness-test/%2F").json == {"status": "ok"}
        assert api.post("/exchanges/%2F/amq.default/publish", message).json == {"routed": True}
        assert api.get("/aliveness-test/%2F").json == {"status": "ok"}
        report_figure("requests during the alarm", time.monotonic() - begun, 5)
    finally:
        limit("0.8")
    until(lambda: api.get("/health/checks/alarms").status == 200)
    assert api.delete("/queues/%2F/aliveness-test").status == 204


@pytest.mark.leveret_only
def test_who_publishes_faster_than_the_disk_is_in_flow(launch, tmp_path, name):
    managed = start(launch, "slow-disk")
    api = managed.api
    set_delay_ms = slow_syncs([managed.server], tmp_path)
    managed.server.restart()
    api.eventually("/whoami", lambda _: True)
    # A real disk may be faster than this client.
    set_delay_ms(managed.server, 1000)
    url = managed.server.url() + "?heartbeat=0&client_properties=" + q(str({"connection_name": name}))
    connection = pika.BlockingConnection(pika.URLParameters(url))
    channel = connection.channel()
    channel.queue_declare(name, durable=True, arguments={"x-max-length": 1})
    body, seen = b"x" * 4_000_000, {}

    def flows():
        for _ in range(8):
            channel.basic_publish("", name, body, pika.BasicProperties(delivery_mode=2))
        seen.update(connection_of(api, name))
        return seen["state"] == "flow"

    until(flows)
    (of,) = [c for c in api.get("/channels").json if c["connection_details"]["name"] == seen["name"]]
    assert of["state"] == "flow"
    set_delay_ms(managed.server, 0)
    # It is told for five seconds.
    until(lambda: connection_of(api, name)["state"] == "running")
    channel.queue_delete(name)
    connection.close()
    managed.server.close()


def test_what_a_channel_has_open(api, connection, name):
    channel = connection.channel()
    channel.queue_declare(name, exclusive=True)
    channel.basic_publish("", name, b"1")
    channel.tx_select()
    method, _, _ = channel.basic_get(name)
    channel.basic_ack(method.delivery_tag)
    for _ in range(2):
        channel.basic_publish("", name, b"2")

    def found(channels):
        own = [c for c in channels if c.get("transactional") and c["vhost"] == "/"]
        return [(c["messages_uncommitted"], c["acks_uncommitted"], c["messages_unconfirmed"]) for c in own] == [(2, 1, 0)]

    api.eventually("/channels", found)
    channel.tx_commit()


def test_logins_are_counted(api, managed):
    node = q(api.get("/overview").json["node"])
    count = lambda: {of["protocol"]: of for of in api.get(f"/auth/attempts/{node}").json}
    before = count()
    connection = managed.connect()
    with pytest.raises(pika.exceptions.AMQPConnectionError):
        pika.BlockingConnection(pika.URLParameters(managed.server.url(user="guest:wrong")))
    after = count()
    number = lambda of, key: of.get("amqp091", {}).get(f"auth_attempts{key}", 0)
    assert [number(after, key) - number(before, key) for key in ("", "_succeeded", "_failed")] == [2, 1, 1]
    assert after["http"]["auth_attempts_succeeded"] > 0
    assert api.get("/auth/attempts/none").status == 404
    assert api.delete(f"/auth/attempts/{node}").status == 204
    assert number(count(), "") == 0
    connection.close()


def test_depth_and_rates(api, connection, name):
    channel = connection.channel()
    channel.queue_declare(name)
    channel.confirm_delivery()
    for _ in range(5):
        channel.basic_publish("", name, b"12345")
    path = f"/queues/%2F/{name}"
    queue = api.eventually(path, lambda queue: queue.get("messages") == 5)
    assert (queue["messages_ready"], queue["messages_unacknowledged"], queue["message_bytes"]) == (5, 0, 25)
    assert api.eventually(path, lambda queue: queue.get("message_stats", {}).get("publish") == 5)
    deadline = time.monotonic() + DEADLINE_S
    rated = False
    while not rated and time.monotonic() < deadline:
        channel.basic_publish("", name, b"12345")
        queue = api.get(path + "?msg_rates_age=60&msg_rates_incr=5&lengths_age=60&lengths_incr=5").json
        details = queue["message_stats"]["publish_details"]
        rated = details["rate"] > 0 and len(details["samples"]) > 1
    assert rated, queue
    assert {"sample", "timestamp"} == details["samples"][0].keys()
    totals = api.get("/overview").json["queue_totals"]
    assert totals["messages"] >= 5
    assert api.get(path + "?msg_rates_age=10&msg_rates_incr=0").status == 400
    channel.queue_delete(name)


def test_health_checks(api, managed, vhost):
    ok = [
        "/aliveness-test/%2F",
        "/healthchecks/node",
        "/health/checks/alarms",
        "/health/checks/local-alarms",
        "/health/checks/virtual-hosts",
        "/health/checks/node-is-quorum-critical",
        "/health/checks/node-is-mirror-sync-critical",
        "/health/checks/certificate-expiration/1/weeks",
        f"/health/checks/port-listener/{managed.server.port}",
        "/health/checks/protocol-listener/amqp091",
    ]
    for path in ok:
        answer = api.get(path)
        assert (answer.status, answer.json["status"]) == (200, "ok"), path
    answer = api.get("/health/checks/port-listener/1")
    assert (answer.status, answer.json["reason"], answer.json["missing"]) == (503, "No active listener", 1)
    answer = api.get("/health/checks/protocol-listener/mqtt")
    assert (answer.status, answer.json["missing"]) == (503, "mqtt")
    assert api.get("/health/checks/port-listener/x").refusal == (400, "bad_request", "Invalid port")
    assert api.get("/health/checks/certificate-expiration/1/foo").status == 400
    assert api.get("/aliveness-test/no-such").status == 404


@pytest.mark.leveret_only
def test_health_checks_of_later_versions(api):
    for path in ("is-in-service", "ready-to-serve-clients", "reached-target-cluster-size"):
        assert api.get(f"/health/checks/{path}").json == {"status": "ok"}
    for scope in ("all-vhosts", "vhost/%2F"):
        leaders = f"/health/checks/quorum-queues-without-elected-leaders/{scope}"
        for path in (leaders, f"{leaders}/", f"{leaders}/pattern/{q('^q[0-9]')}"):
            assert api.get(path).json == {"status": "ok"}, path
        assert api.get(f"{leaders}/pattern/{q('(')}").status == 400


@pytest.mark.leveret_only
def test_a_node_says_that_it_takes_no_more_connections(launch):
    managed = start(launch, "full", connection_max=2)
    paths = [f"/health/checks/{check}" for check in ("below-node-connection-limit", "ready-to-serve-clients")]
    assert [managed.api.get(path).json for path in paths] == [{"status": "ok"}] * 2
    connections = [managed.connect() for _ in range(2)]
    for path in paths:
        answer = managed.api.get(path)
        assert (answer.status, answer.json["reason"]) == (503, "node connection limit is reached")
    connections.pop().close()
    for path in paths:
        managed.api.eventually(path, lambda health: health["status"] == "ok")
    managed.server.close()


@pytest.mark.leveret_only
def test_a_node_whose_listeners_are_suspended_is_not_ready_for_clients(launch):
    managed = start(launch, "suspended")
    ready = "/health/checks/ready-to-serve-clients"
    ctl(managed.server, "suspend_listeners")
    answer = managed.api.get(ready)
    assert (answer.status, answer.json["reason"]) == (503, "the node does not listen for clients")
    ctl(managed.server, "resume_listeners")
    assert managed.api.get(ready).json == {"status": "ok"}
    managed.server.close()


@pytest.mark.leveret_only
def test_no_connection_has_sessions(api, connection):
    own = api.get("/connections").json[0]["name"]
    assert api.get(f"/connections/{q(own)}/sessions").refusal == (400, "bad_request", "connection does not use AMQP 1.0")
    assert api.get("/connections/none/sessions").status == 404


@pytest.mark.leveret_only
def test_it_describes_itself(api):
    description = api.user(None).get("/openapi.json").json
    assert description["openapi"] == "3.1.0"
    assert {"get", "put", "delete"} <= description["paths"]["/api/queues/{vhost}/{queue}"].keys()


@pytest.mark.leveret_only
def test_bounds(managed, api):
    assert api.put("/queues/%2F/q", b"x" * 20_000_001).refusal == (
        400,
        "bad_request",
        "Exceeded HTTP request body size limit",
    )
    # Half a request holds up nobody else, however many there are.
    slow = []
    for _ in range(50):
        sock = socket.create_connection(("127.0.0.1", managed.api.port))
        sock.sendall(b"GET /api/whoami HTTP/1.1\r\nHo")
        slow.append(sock)
    assert api.get("/whoami").status == 200
    for sock in slow:
        sock.close()
    with socket.create_connection(("127.0.0.1", managed.api.port)) as sock:
        sock.sendall(b"GET /" + b"a" * 200_000 + b" HTTP/1.1\r\n\r\n")
        sock.settimeout(DEADLINE_S)
        try:
            assert sock.recv(12) in (b"HTTP/1.1 414", b"HTTP/1.1 431", b"HTTP/1.1 400", b"")
        except ConnectionResetError:
            pass
    assert api.get("/whoami").status == 200


def test_many_ask_at_once(api, vhost):
    statuses = []

    def ask(number):
        statuses.append(api.put(f"/queues/{vhost}/q{number % 5}").status)
        statuses.append(api.get(f"/queues/{vhost}").status)

    threads = [threading.Thread(target=ask, args=(number,)) for number in range(20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(statuses) == 40
    assert set(statuses) <= {200, 201, 204}


def test_virtual_hosts_are_listed_while_others_come_and_go(api, name):
    """Once, a list that met a change waited for it, and the change for the list: nothing changed any more."""
    done, failed = threading.Event(), []

    def watch(work):
        try:
            while not done.is_set():
                work()
        except Exception as error:
            failed.append(error)

    work = [lambda: api.get("/vhosts").json, lambda: api.get("/vhosts/%2F").json]
    threads = [threading.Thread(target=watch, args=(ask,), daemon=True) for ask in work * 2]
    for thread in threads:
        thread.start()
    for number in range(100):
        path = f"/vhosts/{q(name)}-{number}"
        assert (api.put(path).status, api.delete(path).status) == (201, 204)
    done.set()
    for thread in threads:
        thread.join()
    assert not failed


def of_channel(connection, channel):
    host, port = connection._impl._transport._sock.getsockname()[:2]
    return lambda c: c["number"] == channel.channel_number and c["connection_details"]["peer_port"] == port


def connected(api, vhost, managed):
    """A connection to the virtual host, where its user may do everything."""
    assert api.put(f"/permissions/{vhost}/guest", {"configure": ".*", "write": ".*", "read": ".*"}).status in (201, 204)
    parameters = pika.URLParameters(managed.server.url())
    parameters.virtual_host = urllib.parse.unquote(vhost)
    return pika.BlockingConnection(parameters)


def test_what_goes_through_channels_exchanges_and_queues(api, vhost, managed):
    """Numbers by channel, by exchange and by queue, and between each two of them, as RabbitMQ has them."""
    name = urllib.parse.unquote(vhost)
    with connected(api, vhost, managed) as connection:
        ch = connection.channel()
        ch.confirm_delivery()
        queues = [ch.queue_declare(queue).method.queue for queue in ("one", "two")]
        for queue in queues:
            ch.queue_bind(queue, "amq.fanout")
        for _ in range(3):
            ch.basic_publish("amq.fanout", "", b"x")
        ch.basic_publish("", "one", b"x")
        ch.basic_publish("amq.topic", "nobody", b"x")
        with pytest.raises(pika.exceptions.UnroutableError):
            ch.basic_publish("amq.topic", "nobody", b"x", mandatory=True)
        for method, _, _ in ch.consume("one", inactivity_timeout=DEADLINE_S):
            ch.basic_ack(method.delivery_tag)
            if method.delivery_tag == 4:
                break
        ch.cancel()
        ch.basic_get("two", auto_ack=True)
        assert ch.basic_get("one", auto_ack=True)[0] is None
        mine = of_channel(connection, ch)

        def counted(channels):
            found = [c for c in channels if mine(c) and c["vhost"] == name]
            stats = found and found[0].get("message_stats", {})
            return stats and stats.get("publish") == 6 and stats.get("ack") == 4 and stats.get("get_empty")

        channels = api.eventually("/channels", counted)
        (channel,) = (c for c in channels if mine(c) and c["vhost"] == name)
        stats = channel["message_stats"]
        numbers = {key: value for key, value in stats.items() if not key.endswith("_details")}
        expected = {"publish": 6, "confirm": 6, "deliver": 4, "deliver_get": 5, "ack": 4, "get_no_ack": 1, "get_empty": 1}
        assert {key: numbers[key] for key in expected} == expected
        assert numbers["return_unroutable"] == 1
        assert stats["publish_details"]["rate"] >= 0

        one = api.eventually(f"/channels/{q(channel['name'])}", lambda c: len(c["deliveries"]) == 2)
        published = {p["exchange"]["name"]: p["stats"]["publish"] for p in one["publishes"]}
        assert published == {"amq.fanout": 3, "": 1, "amq.topic": 2}
        confirmed = {p["exchange"]["name"]: p["stats"]["confirm"] for p in one["publishes"]}
        assert confirmed == published
        (nobody,) = [p["stats"] for p in one["publishes"] if p["exchange"]["name"] == "amq.topic"]
        assert (nobody["return_unroutable"], nobody["drop_unroutable"]) == (1, 1)
        delivered = {d["queue"]["name"]: d["stats"]["deliver_get"] for d in one["deliveries"]}
        assert delivered == {"one": 4, "two": 1}

        def went(exchange):
            return exchange.get("message_stats", {}).get("publish_in") == 3 and len(exchange["outgoing"]) == 2

        fanout = api.eventually(f"/exchanges/{vhost}/amq.fanout", went)
        assert fanout["message_stats"]["publish_out"] == 6
        assert {o["queue"]["name"]: o["stats"]["publish"] for o in fanout["outgoing"]} == {"one": 3, "two": 3}
        (incoming,) = fanout["incoming"]
        assert (incoming["channel_details"]["name"], incoming["stats"]["publish"]) == (channel["name"], 3)
        listed = {x["name"]: x.get("message_stats") for x in api.get(f"/exchanges/{vhost}").json}
        assert listed["amq.fanout"]["publish_in"] == 3 and listed["amq.direct"] is None

        queue = api.eventually(f"/queues/{vhost}/one", lambda queue: len(queue["incoming"]) == 2)
        came = {i["exchange"]["name"]: i["stats"]["publish"] for i in queue["incoming"]}
        assert came == {"": 1, "amq.fanout": 3}
        (delivery,) = queue["deliveries"]
        assert delivery["stats"]["deliver_get"] == 4 and delivery["channel_details"]["name"] == channel["name"]
    # What went through an exchange is known when the channel is gone.
    fanout = api.eventually(f"/exchanges/{vhost}/amq.fanout", lambda x: x["incoming"] == [])
    assert fanout["message_stats"]["publish_in"] == 3


def test_what_goes_through_a_virtual_host(api, vhost, managed):
    """Bytes of its connections and confirms, also of those that are closed; and how many messages of a queue are persistent."""
    with connected(api, vhost, managed) as connection:
        ch = connection.channel()
        ch.confirm_delivery()
        ch.queue_declare("kept", durable=True)
        ch.queue_declare("not-kept")
        for queue in ("kept", "not-kept"):
            for mode in (1, 2, 2):
                ch.basic_publish("", queue, b"x" * 1000, pika.BasicProperties(delivery_mode=mode))
        ch.basic_publish("amq.topic", "nobody", b"x")
        for queue, count in (("kept", 2), ("not-kept", 0)):
            api.eventually(f"/queues/{vhost}/{queue}", lambda q: q.get("messages") == 3 and q["messages_persistent"] == count)
        for _ in range(3):
            ch.basic_get("kept", auto_ack=True)
        api.eventually(f"/queues/{vhost}/kept", lambda q: q["messages_persistent"] == 0)

        def told(one):
            stats = one.get("message_stats", {})
            return (stats.get("confirm"), stats.get("drop_unroutable")) == (7, 1) and one["recv_oct"] > 6000 and one["send_oct"] > 3000

        one = api.eventually(f"/vhosts/{vhost}", told)
        for details in one["recv_oct_details"], one["send_oct_details"], one["message_stats"]["confirm_details"]:
            assert details["rate"] >= 0
        ch.close()
    name = urllib.parse.unquote(vhost)
    api.eventually("/connections", lambda connections: name not in [c["vhost"] for c in connections])
    api.eventually("/vhosts", lambda all: any(one["name"] == name and told(one) for one in all))


def test_publishes_that_are_refused_count_as_no_confirms(api, vhost, managed):
    with connected(api, vhost, managed) as connection:
        ch = connection.channel()
        ch.confirm_delivery()
        ch.queue_declare("full", arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
        ch.basic_publish("", "full", b"x")
        for _ in range(2):
            with pytest.raises(pika.exceptions.NackError):
                ch.basic_publish("", "full", b"x")
        ch.queue_purge("full")
        ch.basic_publish("", "full", b"x")

        def told(channels):
            return [(c["message_stats"]["publish"], c["message_stats"]["confirm"]) for c in channels if "message_stats" in c] == [(4, 2)]

        api.eventually(f"/vhosts/{vhost}/channels", told)


WINDOW = "msg_rates_age=60&msg_rates_incr=5"


def grows(details):
    """What `..._details` has over a window: samples, the newest first, of which the later ones are larger."""
    if "samples" not in details:
        return False
    samples = [sample["sample"] for sample in details["samples"]]
    times = [sample["timestamp"] for sample in details["samples"]]
    assert samples == sorted(samples, reverse=True)
    assert all(later - earlier == 5000 for later, earlier in zip(times, times[1:]))
    return details["rate"] > 0 and len(samples) > 1 and samples[0] > samples[-1] and details["avg_rate"] > 0


def test_rates_of_channels_and_exchanges_over_a_window(api, vhost, managed):
    name = urllib.parse.unquote(vhost)
    with connected(api, vhost, managed) as connection:
        ch = connection.channel()
        ch.queue_declare("one")
        ch.queue_bind("one", "amq.fanout")
        ch.basic_consume("one", lambda *_: None, auto_ack=True)
        mine = of_channel(connection, ch)

        def publish():
            ch.basic_publish("amq.fanout", "", b"x")
            connection.process_data_events(0.05)

        def own(channels):
            return next((c for c in channels if mine(c) and c["vhost"] == name), {})

        def listed(channels):
            publish()
            return grows(own(channels).get("message_stats", {}).get("publish_details", {}))

        channel = own(api.eventually(f"/channels?{WINDOW}", listed))

        def of_one(channel):
            publish()
            (to,), (out,) = channel["publishes"], channel["deliveries"]
            assert (to["exchange"]["name"], out["queue"]["name"]) == ("amq.fanout", "one")
            stats = channel["message_stats"]
            all = stats["deliver_get_details"], to["stats"]["publish_details"], out["stats"]["deliver_get_details"]
            return [grows(details) for details in all] == [True] * 3

        path = f"/channels/{q(channel['name'])}"
        api.eventually(f"{path}?{WINDOW}", of_one)
        assert api.get(path).json["message_stats"]["publish_details"].keys() == {"rate"}

        def of_exchange(exchange):
            publish()
            (came,), (went,) = exchange["incoming"], exchange["outgoing"]
            stats = exchange["message_stats"]
            all = [stats["publish_in_details"], stats["publish_out_details"]]
            all += [came["stats"]["publish_details"], went["stats"]["publish_details"]]
            return [grows(details) for details in all] == [True] * 4

        api.eventually(f"/exchanges/{vhost}/amq.fanout?{WINDOW}", of_exchange)

        def of_queue(queue):
            publish()
            (came,), (went,) = queue["incoming"], queue["deliveries"]
            return grows(came["stats"]["publish_details"]) and grows(went["stats"]["deliver_get_details"])

        api.eventually(f"/queues/{vhost}/one?{WINDOW}", of_queue)

        def of_vhost(vhost):
            publish()
            return grows(vhost["message_stats"]["publish_details"])

        api.eventually(f"/vhosts/{vhost}?{WINDOW}", of_vhost)

        def of_connection(connections):
            publish()
            (own,) = [c for c in connections if c["name"] == channel["connection_details"]["name"]]
            return grows(own["recv_oct_details"]) and grows(own["send_oct_details"])

        api.eventually("/connections?data_rates_age=60&data_rates_incr=5", of_connection)
        for path in (path, f"/exchanges/{vhost}/amq.fanout", "/channels"):
            assert api.get(f"{path}?msg_rates_age=10&msg_rates_incr=0").status == 400


@pytest.mark.leveret_only
def test_long_lists_have_no_windows(api, vhost):
    """RabbitMQ makes all of the samples, whatever that takes."""
    for number in range(26):
        assert api.put(f"/queues/{vhost}/q{number}").status == 201
    api.eventually(f"/queues/{vhost}", lambda queues: all("messages_details" in queue for queue in queues))
    window = "lengths_age=500&lengths_incr=1"
    assert {"samples" in queue["messages_details"] for queue in api.get(f"/queues/{vhost}?{window}").json} == {False}

    def whole(page):
        return [len(queue["messages_details"]["samples"]) for queue in page["items"]] == [501] * 5

    # They are looked at every five seconds.
    api.eventually(f"/queues/{vhost}?{window}&page=1&page_size=5", whole)
