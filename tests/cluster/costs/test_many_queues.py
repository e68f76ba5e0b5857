"""Thousands of queues: what statistics and lists cost between nodes, and commands that are applied in slices."""

import json
import subprocess
import time
from contextlib import ExitStack, closing

import pika
import pytest
from harness.cluster import Cluster, balance_leaders, ctl, equal_mirrors, name_of, rows
from harness.federation import until
from harness.management import Api
from harness.servers import free_port
from test_peer_bytes import received_bytes
from test_total_bounds import ONE_GROUP, channel_of, length, send

pytestmark = pytest.mark.leveret_only

NAMES = [f"q{number:04}" for number in range(3000)]
# A report of all queues takes 160 bytes for each.
BYTES_MAX = 80 * len(NAMES)
PART_BYTES = 256 << 10
# An argument that makes a list longer than two parts.
PADDING = "p" * 200


def api(node):
    return Api(node.settings["management.tcp.port"])


def get(node, path):
    return api(node).send("GET", "/api" + path).json


def fill(node, vhost):
    queues = [{"vhost": vhost, "name": name, "durable": True, "auto_delete": False, "arguments": {"note": PADDING}} for name in NAMES]
    assert api(node).send("POST", "/api/definitions", {"vhosts": [{"name": vhost}], "queues": queues}).status < 300


@pytest.fixture(scope="module")
def cluster(pytestconfig, tmp_path_factory):
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("many"), **ONE_GROUP)) as cluster:
        for node in cluster.nodes:
            node.settings |= {"management.tcp.ip": "127.0.0.1", "management.tcp.port": free_port()}
        balance_leaders(cluster.start().nodes)
        for node in cluster.nodes:
            api(node).eventually("/whoami", bool)
        fill(cluster.nodes[0], "/")
        yield cluster
        equal_mirrors(cluster.nodes)


@pytest.fixture
def follower(cluster):
    leader = until(lambda: get(cluster.nodes[0], "/queues/%2F/q0000")["leader"], "a leader")
    return next(node for node in cluster.nodes if name_of(node) != leader)


def cost(node, action):
    before = received_bytes(node)
    action()
    return received_bytes(node) - before


def test_sampling_asks_only_for_the_queues_that_changed(follower):
    channel = channel_of(follower)

    def samples():
        # Each query costs bytes too.
        time.sleep(1)
        return get(follower, "/queues/%2F/q0001?lengths_age=1&lengths_incr=1")["messages_details"]["samples"]

    def await_sampling():
        before = samples()
        until(lambda: samples() != before, "the next sampling")

    send(channel, "", "q0001", 2)
    # The first sampling after the import has all queues.
    until(lambda: [sample["sample"] for sample in samples()] == [2, 2], "the length is sampled")
    until(lambda: cost(follower, await_sampling) < BYTES_MAX, "a sampling omits the idle queues")


def test_page_asks_only_for_its_rows(follower):
    send(channel_of(follower), "", "q0013", 3)

    def read_page():
        page = get(follower, "/queues/%2F?page=2&page_size=10")
        assert [(queue["name"], queue["messages"]) for queue in page["items"]] == [(name, 3 * (name == "q0013")) for name in NAMES[10:20]]
        assert page["total_count"] == len(NAMES) and page["items"][3]["memory"] and "oldest_message_age_ms" in page["items"][3]

    until(lambda: cost(follower, read_page) < BYTES_MAX, "a page without the other queues")


@pytest.mark.parametrize("reverse", ["false", "true"])
def test_pages_of_other_lists_have_the_order_of_the_whole_list(cluster, reverse):
    node, vhost = cluster.nodes[0], f"pages-{reverse}"
    api(node).put(f"/vhosts/{vhost}", {})
    with ExitStack() as stack:
        stack.callback(ctl, node, "delete_vhost", vhost)
        for peer, name in zip(cluster.nodes, "cab", strict=True):
            connection = stack.enter_context(pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", peer.port, vhost)))
            for number in 9, 10, 2:
                channel = connection.channel(number)
                channel.queue_declare(name)
                for exchange in "amq.topic", "amq.direct":
                    channel.queue_bind(name, exchange, str(number % 2), {"number": number})
        query = f"?columns=name,source,destination,properties_key&sort_reverse={reverse}"
        lists = {f"/bindings/{vhost}": 21, f"/vhosts/{vhost}/connections": 3, f"/vhosts/{vhost}/channels": 9}
        for path, count in lists.items():
            until(lambda path=path, count=count: len(get(node, path + query)) == count, f"{path} is complete")
            pages = [get(node, f"{path}{query}&page={page}&page_size={count // 3}")["items"] for page in (1, 2, 3)]
            assert [item for page in pages for item in page] == get(node, path + query)


def test_remote_list_equals_the_local_one(follower):
    uri, columns = f"http://guest:guest@127.0.0.1:{follower.settings['management.tcp.port']}", ("name", "messages", "members")
    remote = subprocess.check_output([follower.binary, "ctl", "--uri", uri, "--quiet", "--formatter", "json", "list_queues", *columns])
    assert json.loads(remote) == rows(follower, "list_queues", *columns)


def test_list_that_crosses_the_inter_node_port_equals_the_local_one(cluster, tmp_path):
    node, words = cluster.nodes[2], ("--quiet", "--formatter", "json", "list_queues", "name", "arguments")
    local = ctl(node, *words)
    assert local.count(PADDING) * len(PADDING) > 2 * PART_BYTES
    assert ctl(cluster.nodes[0], "--node", name_of(node), *words) == local
    variables = {"RABBITMQ_ERLANG_COOKIE": cluster.cookie.read_text(), "RABBITMQ_DIST_PORT": str(cluster.ports[2]), "SYS_PREFIX": str(tmp_path)}
    (tmp_path / "rabbitmqctl").symlink_to(node.binary)
    remote = subprocess.check_output([tmp_path / "rabbitmqctl", "-n", name_of(node), *words], env=variables, cwd=tmp_path)
    assert json.loads(remote) == json.loads(local)


def test_policy_has_reached_every_queue_when_it_is_answered(cluster):
    channel = channel_of(cluster.nodes[1])
    ctl(cluster.nodes[0], "set_policy", "short", "9$", '{"max-length": 1}')
    for name in NAMES[9], NAMES[-1]:
        send(channel, "", name, 2)
        assert length(channel, name) == 1
    assert [row["name"] for row in rows(cluster.nodes[2], "list_queues", "name", "policy") if row["policy"]] == NAMES[9::10]
    ctl(cluster.nodes[0], "clear_policy", "short")
    send(channel, "", NAMES[-1], 2)
    assert length(channel, NAMES[-1]) == 3


def test_deleted_virtual_host_leaves_no_queue(cluster):
    fill(cluster.nodes[0], "other")
    ctl(cluster.nodes[0], "delete_vhost", "other")
    for node in cluster.nodes:
        assert json.loads(ctl(node, "status", "--formatter", "json"))["totals"]["queue_count"] == len(NAMES)
