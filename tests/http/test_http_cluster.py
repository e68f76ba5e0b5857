"""Any node answers for the whole cluster, and tells the truth while one of them is down."""

import json
import signal
import time

import pika
import pytest
from harness.benchmark import report_figure
from harness.cluster import ctl, name_of, rows
from harness.management import DEADLINE_S, GROUPS, q
from harness.servers import serves
from prometheus_client.parser import text_string_to_metric_families

# For as long a list may take while a node hangs.
HUNG_S = 5


def is_served(queue):
    return queue["state"] == "running"


def names(items):
    return [item["name"] for item in items]


def exposed(three, api):
    """The metrics of the node that has this API."""
    metrics = three.metrics[three.apis.index(api)]
    return text_string_to_metric_families(metrics.send("GET", "/metrics").body.decode())


def value(families, family, sample):
    """The only value of a series without labels."""
    (only,) = [s.value for s in families[family] if s.name == sample]
    return only


def members(three):
    return sorted(name_of(node) for node in three.nodes)


def test_every_node_tells_the_same_of_queues_wherever_they_are_led(three, name):
    assert three.apis[0].put(f"/vhosts/{name}").status == 201
    queues = [f"q{n:02}" for n in range(40)]
    for at, queue in enumerate(queues):
        # Made at any node, known at all of them at once.
        assert three.apis[at % 3].put(f"/queues/{name}/{queue}", {"durable": at % 2 == 0}).status == 201
        assert three.apis[(at + 1) % 3].get(f"/queues/{name}/{queue}").status == 200
    body = {"routing_key": queues[7], "properties": {}, "payload": "x", "payload_encoding": "string"}
    for api in three.apis:
        assert api.post(f"/exchanges/{name}/amq.default/publish", body).json == {"routed": True}
    for api in three.apis:
        listed = api.eventually(
            f"/queues/{name}", lambda found: found[7].get("messages") == 3 and all(is_served(x) and len(x["synchronised_slave_nodes"]) == 2 for x in found)
        )
        assert names(listed) == queues
        for queue in listed:
            assert queue["leader"] == queue["node"]
            assert sorted(queue["members"]) == sorted(queue["online"]) == members(three)
            others = sorted(set(members(three)) - {queue["node"]})
            assert sorted(queue["slave_nodes"]) == sorted(queue["synchronised_slave_nodes"]) == others

    def places(api):
        return [(queue["name"], queue["node"], queue.get("messages")) for queue in api.get(f"/queues/{name}").json]

    def same(seen):
        leaders = {node for _, node, _ in seen[0]}
        return seen[0] == seen[1] == seen[2] and len(leaders) > 1

    # A leadership may move between two questions, and they spread by and by.
    deadline = time.monotonic() + DEADLINE_S
    while not same(seen := [places(api) for api in three.apis]):
        assert time.monotonic() < deadline, seen
    page = three.apis[1].get(f"/queues/{name}?page=2&page_size=15").json
    assert (names(page["items"]), page["total_count"]) == (queues[15:30], 40)
    for api in three.apis:
        assert api.eventually("/overview", lambda o: o["queue_totals"].get("messages", 0) >= 3)
    assert three.apis[2].delete(f"/vhosts/{name}").status == 204


def test_connections_of_every_node_are_listed_and_closed_from_any(three, name):
    connections = [three.managed(at).connect() for at in range(3)]
    for at, connection in enumerate(connections):
        channel = connection.channel()
        channel.queue_declare(f"{name}-{at}", auto_delete=True)
        channel.basic_consume(f"{name}-{at}", lambda *_: None, consumer_tag=f"tag-{name}-{at}")
    tags = {f"tag-{name}-{at}" for at in range(3)}
    for api in three.apis:
        found = api.eventually("/consumers", lambda all: tags <= {c["consumer_tag"] for c in all})
        own = {c["channel_details"]["node"] for c in found if c["consumer_tag"] in tags}
        assert sorted(own) == members(three)
        assert len(api.get("/connections").json) >= 3
        assert len(api.get("/channels").json) >= 3
        totals = api.get("/overview").json["object_totals"]
        assert totals["connections"] >= 3 and totals["consumers"] >= 3
    (third,) = [
        c["channel_details"]["connection_name"] for c in found if c["consumer_tag"] == f"tag-{name}-2"
    ]
    assert three.apis[0].get(f"/connections/{q(third)}").json["node"] == name_of(three.nodes[2])
    assert three.apis[0].delete(f"/connections/{q(third)}", **{"X-Reason": "from afar"}).status == 204
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match="from afar"):
        while True:
            connections[2].process_data_events(0.1)
    for connection in connections[:2]:
        connection.close()


def test_members_of_a_queue_say_how_far_they_are(three, name):
    assert three.apis[0].put(f"/queues/%2F/{name}", {"durable": True}).status == 201
    for api in three.apis:
        status = api.eventually(
            f"/queues/quorum/%2F/{name}/status",
            lambda found: sorted(m["Raft State"] for m in found) == ["follower", "follower", "leader"]
            and len({m["Commit Index"] for m in found}) == 1
            # All is on all disks.
            and {m["Entries Behind"] for m in found} == {0},
        )
        assert sorted(member["Node Name"] for member in status) == members(three)
        assert {member["Membership"] for member in status} == {"voter"}
        for node in members(three):
            assert api.post(f"/queues/quorum/%2F/{name}/replicas/add", {"node": node}).status == 204
            assert api.delete(f"/queues/quorum/replicas/on/{q(node)}/shrink").status == 503
            assert api.delete(f"/reset/{q(node)}").status == 204
    assert three.apis[2].delete(f"/queues/%2F/{name}").status == 204


def test_what_one_node_changes_all_know(three, name):
    first, second, third = three.apis
    assert first.put(f"/users/{name}", {"password": "secret", "tags": "management"}).status == 201
    assert second.put(f"/permissions/%2F/{name}", {"configure": ".*", "write": ".*", "read": ".*"}).status == 201
    assert third.user(name).get("/whoami").json["name"] == name
    assert third.put(f"/policies/%2F/{name}", {"pattern": "^nothing", "definition": {"max-length": 5}}).status == 201
    assert first.get(f"/policies/%2F/{name}").json["definition"] == {"max-length": 5}
    exported = second.get("/definitions").json
    assert name in names(exported["users"]) and name in names(exported["policies"])
    assert third.post("/definitions", {"queues": [{"name": name, "vhost": "/", "durable": True}]}).status in (201, 204)
    assert first.get(f"/queues/%2F/{name}").status == 200
    assert second.delete(f"/queues/%2F/{name}").status == 204
    assert third.delete(f"/policies/%2F/{name}").status == 204
    assert first.delete(f"/users/{name}").status == 204
    assert second.user(name).get("/whoami").status == 401


def test_logins_to_every_node_are_told_by_any(three, name):
    for at, node in enumerate(three.nodes):
        for _ in range(at + 1):
            with pytest.raises(pika.exceptions.AMQPConnectionError):
                pika.BlockingConnection(pika.URLParameters(node.url(user=f"{name}:wrong")))
    for api in three.apis:
        for at, node in enumerate(three.nodes):
            sources = api.get(f"/auth/attempts/{q(name_of(node))}/source").json
            (own,) = [of for of in sources if of["username"] == name]
            assert (own["protocol"], own["remote_address"], own["auth_attempts_failed"]) == ("amqp091", "127.0.0.1", at + 1)
    path = f"/auth/attempts/{q(name_of(three.nodes[2]))}"
    assert three.apis[0].delete(path).status == 204
    assert name not in {of["username"] for of in three.apis[1].get(f"{path}/source").json}


def test_traces_of_any_node_through_any_other(three, name):
    assert three.apis[0].put(f"/vhosts/{name}").status == 201
    writes, asks, other = three.apis
    node = q(name_of(three.nodes[0]))
    trace, file = f"/traces/node/{node}/{name}/t", f"/trace-files/node/{node}/t.log"
    assert asks.put(trace, {"format": "json", "pattern": "#"}).status == 201
    assert asks.put(trace, {"format": "json", "pattern": "#"}).status == 400
    body = {"routing_key": "nobody", "properties": {}, "payload": "x", "payload_encoding": "string"}
    assert other.post(f"/exchanges/{name}/amq.default/publish", body).json == {"routed": False}
    for api in three.apis:
        api.eventually(f"/trace-files/node/{node}", lambda _: api.get(file).body.count(b"\n") == 1)
        # Whoever names no node finds what any has.
        assert api.get("/trace-files/t.log").body == writes.get(file).body
        for of in (trace, f"/traces/{name}/t"):
            assert api.get(of).json["node"] == name_of(three.nodes[0])
        assert names(api.get(f"/traces/node/{node}").json) == names(api.get("/traces").json) == ["t"]
        assert api.get(f"/traces/node/{q(name_of(three.nodes[2]))}").json == []
        assert api.get("/traces/node/nobody").refusal == (400, "bad_request", "Node is not a cluster member")
    assert other.delete(f"/traces/{name}/t").status == 204
    assert other.get(trace).status == 404
    assert asks.delete(file).status == 204
    assert writes.get("/trace-files").json == []
    assert asks.delete(f"/vhosts/{name}").status == 204


def test_rates_of_an_exchange_are_those_of_all_nodes(three, name):
    """Each node counts what it was given; at the times of a window they are added up."""
    assert three.apis[0].put(f"/vhosts/{name}").status == 201
    assert three.apis[0].put(f"/queues/{name}/q").status == 201
    body = {"routing_key": "q", "properties": {}, "payload": "x", "payload_encoding": "string"}
    window = "msg_rates_age=60&msg_rates_incr=5"

    def grown(exchange):
        for api in three.apis:
            assert api.post(f"/exchanges/{name}/amq.default/publish", body).json == {"routed": True}
        stats = exchange.get("message_stats", {})
        samples = [s["sample"] for s in stats.get("publish_in_details", {}).get("samples", [])]
        # Each node alone comes to a third of it.
        return len(samples) == 13 and samples == sorted(samples, reverse=True) and samples[0] > stats["publish_in"] / 2

    for api in three.apis:
        exchange = api.eventually(f"/exchanges/{name}/amq.default?{window}", grown)
        (to,) = exchange["outgoing"]
        assert len(to["stats"]["publish_details"]["samples"]) == 13
    assert three.apis[0].delete(f"/vhosts/{name}").status == 204


def test_messages_are_looked_at_through_any_node(three, name):
    assert three.apis[0].put(f"/queues/%2F/{name}", {"durable": True}).status == 201
    for payload in ("a", "b"):
        body = {"routing_key": name, "properties": {}, "payload": payload, "payload_encoding": "string"}
        assert three.apis[0].post("/exchanges/%2F/amq.default/publish", body).json == {"routed": True}
    for api in three.apis:
        assert [m["payload"] for m in api.get(f"/queues/%2F/{name}/peek?count=5").json] == ["a", "b"]
    assert three.apis[0].delete(f"/queues/%2F/{name}").status == 204


def test_all_nodes_give_the_cluster_one_name(three):
    """Grafana's dashboards put together what has the same."""
    seen = {api.get("/cluster-name").json["name"] for api in three.apis}
    for api in three.apis:
        (identity,) = [family for family in exposed(three, api) if family.name == "rabbitmq_identity_info"]
        (sample,) = identity.samples
        seen |= {sample.labels["rabbitmq_cluster"], sample.labels["rabbitmq_cluster_permanent_id"]}
    assert seen == {name_of(three.nodes[0]), three.apis[0].get("/global-parameters/internal_cluster_id").json["value"]}


def test_what_becomes_of_messages_is_counted(three, name):
    """Each node counts what it did as the leader of a queue."""
    three.whole()

    def counted():
        prefix, sums = "rabbitmq_global_messages_dead_lettered_", {}
        for api in three.apis:
            for family in exposed(three, api):
                if family.name.startswith(prefix):
                    why = family.name.removeprefix(prefix)
                    sums[why] = sums.get(why, 0) + sum(sample.value for sample in family.samples)
        return sums

    before = counted()
    connection = three.managed(0).connect()
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare(name, exclusive=True, arguments={"x-dead-letter-exchange": "amq.fanout", "x-max-length": 1})
    for body in (b"dropped", b"rejected"):
        channel.basic_publish("", name, body)
    method, _, body = channel.basic_get(name)
    assert body == b"rejected"
    channel.basic_reject(method.delivery_tag, requeue=False)
    channel.basic_publish("", name, b"expired", pika.BasicProperties(expiration="1"))
    deadline = time.monotonic() + DEADLINE_S
    while not all((now := counted())[why] > before[why] for why in ("maxlen", "rejected", "expired")):
        assert time.monotonic() < deadline, (before, now)
        time.sleep(0.2)
    connection.close()


def test_every_group_is_led_once_and_metrics_say_by_whom(three):
    three.whole()
    deadline = time.monotonic() + DEADLINE_S
    while True:
        led = []
        for metrics in three.metrics:
            for line in metrics.send("GET", "/metrics").body.decode().splitlines():
                if line.startswith("leveret_group_leader{") and line.endswith(" 1"):
                    led.append(line.split('"')[1])
        if len(led) == len(set(led)) == 1 + GROUPS:
            return
        # A leadership may just be on its way.
        assert time.monotonic() < deadline, led
        time.sleep(0.2)


def led(three):
    """How many groups of queues each node leads, once every group is led."""
    deadline = time.monotonic() + DEADLINE_S
    while True:
        nodes = three.apis[0].get("/nodes").json
        counts = [sum(g["leads"] and g["group"] > 0 for g in node.get("raft_groups", [])) for node in nodes]
        if sum(counts) == GROUPS:
            return counts
        # One is just on its way.
        assert time.monotonic() < deadline, counts
        time.sleep(0.05)


def test_leaders_are_spread_when_it_is_asked_for(three, name):
    """By themselves they are, too, but one a second: five would not be there when the request is answered."""
    three.whole()
    assert three.apis[0].put(f"/queues/%2F/{name}", {"durable": True}).status == 201
    requests = (
        lambda: three.apis[0].post("/rebalance/queues").status == 204,
        lambda: "Number of quorum queues" in ctl(three.nodes[1], "rebalance", "all"),
    )
    for spread in requests:
        ctl(three.nodes[2], "drain")
        assert led(three)[2] == 0
        ctl(three.nodes[2], "revive")
        assert spread()
        counts = led(three)
        assert max(counts) - min(counts) <= 1, counts
    rows = json.loads(ctl(three.nodes[0], "rebalance", "quorum", "--formatter", "json"))
    assert [row["Node name"] for row in rows] == members(three)
    assert sum(row["Number of replicated classic queues"] for row in rows) >= 1
    assert three.apis[0].delete(f"/queues/%2F/{name}").status == 204


def test_a_drained_node_does_what_is_asked_over_http(three, name):
    three.whole()
    api = three.apis[2]
    ctl(three.nodes[2], "drain")
    # Clients that are late are sent away ten times a second.
    answers = {api.put(f"/queues/%2F/{name}", {"durable": True}).status for _ in range(300)}
    ctl(three.nodes[2], "revive")
    assert answers == {201, 204}
    assert api.delete(f"/queues/%2F/{name}").status == 204


def test_the_truth_while_a_node_is_down(three, name):
    three.whole()
    survivors, lost = three.apis[:2], name_of(three.nodes[2])
    queues = [f"{name}-{n}" for n in range(20)]
    for queue in queues:
        assert survivors[0].put(f"/queues/%2F/{queue}", {"durable": True}).status == 201
    for path in ("node-is-quorum-critical", "reached-target-cluster-size", "ready-to-serve-clients"):
        survivors[0].eventually(f"/health/checks/{path}", lambda _: True)
    three.nodes[2].kill()
    rest = sorted(set(members(three)) - {lost})
    for api in survivors:
        # Its connections break before it is known that nobody listens there any more.
        nodes = api.eventually("/nodes", lambda all: not all[2]["running"] and not all[2]["silent"])
        assert names(nodes) == members(three)
        assert [node["running"] for node in nodes] == [True, True, False]
        assert "mem_used" not in nodes[2] and nodes[2]["being_drained"] is False
        assert all(not node["safe_to_stop"] and f"start {lost} first" in node["unsafe_because"] for node in nodes[:2])
        assert api.get(f"/nodes/{q(lost)}").json["running"] is False
        api.eventually("/vhosts/%2F", lambda vhost: sorted(vhost["cluster_state"]) == rest)
        assert api.post(f"/vhosts/%2F/start/{q(rest[0])}").status == 204
        refused = api.post(f"/vhosts/%2F/start/{q(lost)}")
        assert (refused.status, refused.json["error"]) == (400, "bad_request")

        def led_by_survivors(found):
            own = [queue for queue in found if queue["name"] in queues]
            return len(own) == 20 and all(is_served(queue) and queue["node"] in rest for queue in own)

        for queue in api.eventually("/queues/%2F", led_by_survivors):
            if queue["name"] in queues:
                assert sorted(queue["members"]) == members(three)
                assert sorted(queue["online"]) == rest
                assert lost not in queue["synchronised_slave_nodes"]
                assert lost in queue["slave_nodes"]
        # One more, and nothing would be served.
        critical = api.get("/health/checks/node-is-quorum-critical")
        assert (critical.status, critical.json["status"]) == (503, "failed")
        assert api.get("/health/checks/reached-target-cluster-size").status == 503
        assert api.get("/health/checks/ready-to-serve-clients").status == 200
        assert api.get("/health/checks/alarms").status == 200
        assert api.get(f"/auth/attempts/{q(lost)}").json == "not_available"
        assert api.delete(f"/auth/attempts/{q(lost)}").status == 503
        leaders = "/health/checks/quorum-queues-without-elected-leaders/all-vhosts"
        api.eventually(leaders, lambda check: check["status"] == "ok")
        # It serves, and changes.
        body = {"routing_key": queues[0], "properties": {"delivery_mode": 2}, "payload": "x", "payload_encoding": "string"}
        assert api.post("/exchanges/%2F/amq.default/publish", body).json == {"routed": True}
        assert api.get("/aliveness-test/%2F").json == {"status": "ok"}
        # The disk that is away lacks it; how far it was knows only who led the queue before.
        lacks = {name: name == lost for name in members(three)}
        api.eventually(
            f"/queues/quorum/%2F/{queues[0]}/status",
            lambda found: {m["Node Name"]: m["Entries Behind"] != 0 for m in found} == lacks,
        )
        # It saw that others lead now, and how long nobody did.
        seen = {family.name: family.samples for family in exposed(three, api)}
        assert value(seen, "leveret_failovers", "leveret_failovers_total") > 0
        assert value(seen, "leveret_failover_pause_seconds", "leveret_failover_pause_seconds_count") > 0
        assert value(seen, "leveret_commit_seconds", "leveret_commit_seconds_count") > 0
        assert {s.value for s in seen["leveret_group_spare_members"]} == {0}
        assert {s.labels["member"] for s in seen["leveret_replication_lag_entries"]} <= set(members(three))
        assert value(seen, "rabbitmq_raft_log_commit_index", "rabbitmq_raft_log_commit_index") > 0
    three.nodes[2].start()
    three.whole()
    for api in three.apis:
        api.eventually(f"/queues/%2F/{queues[0]}", lambda queue: queue.get("messages") == 2)
        api.eventually("/health/checks/node-is-quorum-critical", lambda check: check["status"] == "ok")
        api.eventually("/nodes", lambda nodes: all(node["safe_to_stop"] for node in nodes))
    for queue in queues:
        assert three.apis[2].delete(f"/queues/%2F/{queue}").status == 204


def test_a_node_that_hangs_holds_up_no_list(three, name):
    """Its connections stay open, and nothing comes back over them: the first list waits until it counts as silent, the others not at all."""
    three.whole()
    assert three.apis[0].put(f"/queues/%2F/{name}", {"durable": True}).status == 201
    lists = ("/connections", "/channels", "/consumers", "/exchanges", "/queues", "/queues?page=1", "/vhosts", "/overview", "/nodes")
    hung = three.nodes[2]
    hung.signal(signal.SIGSTOP)
    try:
        for api in three.apis[:2]:
            for path in (*lists, f"/queues/%2F/{name}"):
                before = time.monotonic()
                assert api.get(path).status == 200
                took = time.monotonic() - before
                report_figure("slowest list", took, HUNG_S)
            nodes = api.eventually("/nodes", lambda all: not all[2]["running"])
            assert nodes[2]["silent"] is True
            queues = api.eventually("/queues/%2F", lambda found: all(is_served(queue) for queue in found))
            assert name in names(queues)
    finally:
        hung.signal(signal.SIGCONT)
    three.whole()
    assert three.apis[2].delete(f"/queues/%2F/{name}").status == 204


def test_a_node_that_hangs_holds_up_no_command(three, name):
    """Each is the first that is asked of the node since it hangs."""
    assert three.apis[0].put(f"/queues/%2F/{name}", {"durable": True}).status == 201
    hung = three.nodes[2]
    for words in (["cluster_status"], ["list_queues"], ["list_connections"], ["quorum_status", name], ["-n", name_of(hung), "status"]):
        three.whole()
        hung.signal(signal.SIGSTOP)
        try:
            before = time.monotonic()
            ctl(three.nodes[0], *words, code=69 if "-n" in words else 0)
            took = time.monotonic() - before
        finally:
            hung.signal(signal.SIGCONT)
        report_figure("slowest command", took, HUNG_S)
    three.whole()
    assert three.apis[2].delete(f"/queues/%2F/{name}").status == 204


def test_hung_members_are_partitions(three):
    """Without a majority the node cannot mark them down, and their processes may still run."""
    three.whole()
    own, *others = members(three)
    for node in three.nodes[1:]:
        node.signal(signal.SIGSTOP)
    try:
        three.apis[0].eventually(f"/nodes/{q(own)}", lambda node: node["partitions"] == others)
    finally:
        for node in three.nodes[1:]:
            node.signal(signal.SIGCONT)
    three.whole()
    three.apis[0].eventually("/nodes", lambda all: [node.get("partitions") for node in all] == [[], [], []])


def test_a_minority_says_so(three):
    """One node of three that runs answers, and says what it cannot do."""
    three.whole()
    client = three.managed(0).connect()
    for node in three.nodes[1:]:
        node.kill()
    api = three.apis[0]
    deadline = time.monotonic() + DEADLINE_S
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker):
        while time.monotonic() < deadline:
            client.process_data_events(0.1)
    assert api.get("/health/checks/ready-to-serve-clients").status == 503
    nodes = api.eventually("/nodes", lambda all: sum(node["running"] for node in all) == 1)
    (own,) = [node for node in nodes if node["running"]]
    assert own["being_in_minority"] is True
    api.eventually(f"/nodes/{q(own['name'])}", lambda node: node["partitions"] == [])
    assert api.get("/vhosts/%2F").json["cluster_state"] == {own["name"]: "stopped"}
    assert rows(three.nodes[0], "list_vhosts", "cluster_state")[0]["cluster_state"] == [f"{own['name']}: stopped"]
    assert b'vhost_status{vhost="/"} 0' in three.metrics[0].send("GET", "/metrics/detailed?family=vhost_status").body
    assert [row["Term"] for row in rows(three.nodes[0], "metadata_store_status") if row["Raft State"] == "noproc"] == [None, None]
    check = api.get("/health/checks/is-in-service")
    assert (check.status, check.json["reason"]) == (503, "the node cannot reach a majority of its cluster")
    for check in ("check_readiness", "node_health_check"):
        assert "cannot reach a majority" in ctl(three.nodes[0], check, code=69)
    # Charts use these as liveness probes.
    for check in ("ping", "check_running", "check_virtual_hosts"):
        ctl(three.nodes[0], check)
    assert api.get("/health/checks/virtual-hosts").status == 200
    # It sends clients away, and says that it does not listen for them.
    port, listens = three.nodes[0].port, f"/health/checks/port-listener/{three.nodes[0].port}"
    while serves(port) or api.get(listens).status != 503:
        assert time.monotonic() < deadline
        time.sleep(0.1)
    assert port not in {listener["port"] for listener in api.get("/overview").json["listeners"]}
    assert api.get("/overview").status == 200
    three.start()
    three.whole()
    api.eventually("/health/checks/ready-to-serve-clients", lambda check: check["status"] == "ok")
    ctl(three.nodes[0], "node_health_check")


def test_each_member_lists_its_inter_node_port(three):
    overview = three.apis[0].eventually("/overview", lambda found: len({one["node"] for one in found["listeners"]}) == 3)
    listed = sorted(one["port"] for one in overview["listeners"] if one["protocol"] == "clustering")
    assert listed == sorted(int(node.settings["cluster.listen"].rsplit(":", 1)[1]) for node in three.nodes)
