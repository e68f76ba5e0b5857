"""Federation between virtual hosts of one node. interop/test_federation_peers.py has RabbitMQ, clusters and faults."""

import json
import subprocess

import pika
import pytest
from harness.cluster import ctl, rows
from harness.federation import bound, channel_to, federate, running, set_upstream, take, until
from harness.management import DEADLINE_S, q, start

pytestmark = pytest.mark.leveret_only


@pytest.fixture
def site(managed, api, name):
    """Makes a virtual host with the topic exchange `fed` and the queue `inbox`. Returns its name in a path, and a channel."""
    made = []

    def make(suffix):
        vhost = q(f"{name}-{suffix}")
        assert api.put(f"/vhosts/{vhost}").status == 201
        channel = channel_to(managed.server.url(vhost))
        made.append((vhost, channel))
        channel.exchange_declare("fed", "topic")
        channel.queue_declare("inbox")
        return vhost, channel

    yield make
    for vhost, channel in made:
        channel.connection.close()
        api.delete(f"/vhosts/{vhost}")


def link_queues(api, vhost):
    return [queue for queue in api.get(f"/queues/{vhost}").json if queue["name"].startswith("federation: ")]


def depth(channel, queue):
    return channel.queue_declare(queue, passive=True).method.message_count


def test_exchange_link_follows_bindings(managed, api, site):
    (up, upstream), (down, downstream) = site("up"), site("down")
    downstream.queue_bind("inbox", "fed", "a.*")
    federate(api, down, managed.server.url(up))
    (link,) = running(api, down)
    uri = f"amqp://127.0.0.1:{managed.server.port}/{up}"
    assert (link["type"], link["exchange"], link["upstream"], link["upstream_exchange"], link["uri"]) == ("exchange", "fed", "up", "fed", uri)
    upstream.basic_publish("fed", "b.1", b"unwanted")
    upstream.basic_publish("fed", "a.1", b"wanted", pika.BasicProperties(user_id="guest", headers={"mine": 1}))
    method, properties, body = take(downstream, "inbox")
    assert (method.exchange, method.routing_key, body, properties.user_id) == ("fed", "a.1", b"wanted", None)
    hop = {"uri": uri, "exchange": "fed", "redelivered": False, "cluster-name": api.get("/cluster-name").json["name"], "vhost": up}
    assert properties.headers == {"mine": 1, "x-received-from": [hop]}

    downstream.queue_bind("inbox", "fed", "b.*")
    downstream.queue_unbind("inbox", "fed", "a.*")
    (copy,) = bound(api, up, "fed", ["b.*"])
    assert api.get(f"/exchanges/{up}/{q(copy['destination'])}").json["type"] == "x-federation-upstream"
    assert b'rabbitmq_federation_links{status="running"} 1\n' in managed.metrics.send("GET", "/metrics").body

    assert api.delete(f"/policies/{down}/fed").status == 204
    running(api, down, 0)


def test_links_keep_their_connections_when_other_keys_of_their_policy_change(api, site):
    (up, _), (down, downstream) = site("up"), site("down")
    downstream.queue_declare("fed-queue")
    federate(api, down, f"amqp:///{up}")
    running(api, down, 2)

    def consumers(count):
        found = api.eventually(f"/consumers/{up}", lambda found: len(found) == count)
        return {consumer["channel_details"]["connection_name"] for consumer in found}

    downstream.basic_consume("fed-queue", lambda *_: None)
    before = consumers(2)
    definition = {"federation-upstream-set": "all", "max-length": 10, "alternate-exchange": "other"}
    assert api.put(f"/policies/{down}/fed", {"pattern": "^fed", "definition": definition}).status == 204
    # The third link shows that the node has acted on the policy.
    downstream.exchange_declare("fed-later", "topic")
    running(api, down, 3)
    assert before < consumers(3)


def build_backlog(api, up, upstream, down, downstream):
    """Starts a link whose local queue refuses everything, and leaves one message on the upstream."""
    assert api.put(f"/policies/{down}/full", {"pattern": "^inbox$", "definition": {"max-length": 0, "overflow": "reject-publish"}}).status == 201
    downstream.queue_bind("inbox", "fed", "k")
    federate(api, down, f"amqp:///{up}")
    running(api, down)
    upstream.basic_publish("fed", "k", b"waited")


def test_removed_link_deletes_its_queue_only_if_it_is_empty(api, site):
    (up, upstream), (down, downstream) = site("up"), site("down")
    build_backlog(api, up, upstream, down, downstream)
    assert api.delete(f"/policies/{down}/fed").status == 204
    bound(api, up, "fed", [])
    until(lambda: len(link_queues(api, up)) < 2, "the lock is released")
    (queue,) = link_queues(api, up)
    assert depth(upstream, queue["name"]) == 1

    assert api.delete(f"/policies/{down}/full").status == 204
    federate(api, down, f"amqp:///{up}")
    assert take(downstream, "inbox")[2] == b"waited"
    until(lambda: link_queues(api, up)[0].get("messages") == 0, "the message is acknowledged")
    assert api.delete(f"/parameters/federation-upstream/{down}/up").status == 204
    until(lambda: not link_queues(api, up), "the link's queue is deleted")


def test_blocked_link_and_shovel_restore_their_bindings(managed, api, site, launch):
    """Neither reads its source during an alarm, so neither sees that a renewal has closed its channel."""
    up, upstream = site("up")
    upstream.exchange_declare("events", "fanout")
    uri = managed.server.url(up)
    down = start(launch, "blocked")
    with down.server as node:
        downstream = channel_to(node.url(q("/")))
        downstream.exchange_declare("fed", "topic")
        downstream.queue_declare("inbox")
        downstream.queue_bind("inbox", "fed", "k")
        downstream.connection.close()
        federate(down.api, q("/"), uri)
        shovel = {"src-uri": uri, "src-exchange": "events", "dest-uri": "amqp://", "dest-queue": "inbox", "reconnect-delay": 1}
        ctl(node, "set_parameter", "shovel", "s", json.dumps(shovel))
        running(down.api, q("/"))
        until(lambda: api.get(f"/exchanges/{up}/events/bindings/source").json, "the shovel binds")
        ctl(node, "set_vm_memory_high_watermark", "0")

        def are_blocked():
            for exchange in ("fed", "events"):
                upstream.basic_publish(exchange, "k", b"waits")
            return "an alarm blocks" in ctl(node, "federation_status") and down.api.get("/shovels").json[0]["state"] == "blocked"

        until(are_blocked, "both are blocked")
        for exchange in ("fed", "events"):
            upstream.exchange_delete(exchange)
        until(lambda: down.api.get("/shovels").json[0]["state"] == "terminated", "the shovel restarts")
        upstream.exchange_declare("events", "fanout")
        until(lambda: api.get(f"/exchanges/{up}/events/bindings/source").json, "the shovel binds")
        until(lambda: api.get(f"/exchanges/{up}/fed").status == 200, "the link declares its exchange")
        bound(api, up, "fed", ["k"])


def test_stalled_link_is_logged_as_blocked(managed, api, site):
    (up, upstream), (down, downstream) = site("up"), site("down")
    build_backlog(api, up, upstream, down, downstream)

    def warnings():
        return [line for line in managed.server.log().splitlines() if down in line and "stay on the upstream" in line]

    until(warnings, "the stall is logged")
    assert all("federation link is blocked" in line for line in warnings()), warnings()


def test_deleted_exchange_takes_its_backlog_with_it(api, site):
    (up, upstream), (down, downstream) = site("up"), site("down")
    build_backlog(api, up, upstream, down, downstream)
    downstream.exchange_delete("fed")
    until(lambda: not link_queues(api, up), "the link's queue is deleted")


def test_removed_link_leaves_a_queue_that_another_link_uses(managed, api, site):
    (up, upstream), (down, downstream) = site("up"), site("down")
    build_backlog(api, up, upstream, down, downstream)
    set_upstream(api, down, managed.server.url(up), "other-address")
    # The link that holds the refused message moves nothing.
    api.eventually(f"/federation-links/{down}", lambda links: {"running", "error"} == {link["status"] for link in links})
    assert api.delete(f"/parameters/federation-upstream/{down}/up").status == 204
    until(lambda: any("the queue has a consumer" in line and down in line for line in managed.server.log().splitlines()), "the clean-up has ended")
    bound(api, up, "fed", ["k"])
    assert api.delete(f"/policies/{down}/full").status == 204
    assert take(downstream, "inbox")[2] == b"waited"


def test_restored_link_fetches_what_waited_on_the_upstream(launch, managed, site, tmp_path):
    up, upstream = site("up")
    original, copy = start(launch, "original"), start(launch, "copy")

    def run(verb, node, *words):
        subprocess.run([node.server.binary, verb, *words, tmp_path / "backup", "--data-dir", node.server.data_dir], capture_output=True, timeout=150, check=True)

    with original.server, copy.server:
        ctl(original.server, "set_cluster_name", "paris")
        channel = channel_to(original.server.url())
        channel.exchange_declare("fed", "topic")
        channel.queue_declare("inbox")
        channel.queue_declare("fed.q")
        channel.queue_bind("inbox", "fed", "k")
        federate(original.api, "%2F", managed.server.url(up))
        before = running(original.api, "%2F", 2)
        run("backup", original)
        original.server.stop()
        upstream.basic_publish("fed", "k", b"for the exchange")
        upstream.basic_publish("", "fed.q", b"for the queue")

        run("restore", copy, "--yes")
        assert {link["id"] for link in running(copy.api, "%2F", 2)} == {link["id"] for link in before}
        channel = channel_to(copy.server.url())
        assert take(channel, "inbox")[2] == b"for the exchange"
        assert next(channel.consume("fed.q", inactivity_timeout=60))[2] == b"for the queue"


def test_queue_link_fetches_only_for_waiting_consumers(api, site):
    (up, upstream), (down, downstream) = site("up"), site("down")
    downstream.exchange_delete("fed")
    downstream.queue_declare("fed.q", durable=True)
    federate(api, down, f"amqp:///{up}", prefetch_count=5)
    running(api, down)
    for n in range(100):
        upstream.basic_publish("", "fed.q", b"%d" % n)
    assert depth(upstream, "fed.q") == 100

    downstream.basic_qos(prefetch_count=1)
    messages = downstream.consume("fed.q", inactivity_timeout=60)
    method, properties, body = next(messages)
    assert (body, properties.headers["x-original-routing-key"]) == (b"0", "fed.q")
    assert properties.headers["x-received-from"] == [{"uri": f"amqp:///{up}", "queue": "fed.q", "redelivered": False, "visit-count": 1}]
    until(lambda: upstream.queue_declare("fed.q", passive=True).method.consumer_count == 0, "the link pauses")
    assert depth(upstream, "fed.q") >= 50
    for n in range(1, 100):
        downstream.basic_ack(method.delivery_tag)
        method, _, body = next(messages)
        assert body == b"%d" % n


@pytest.mark.parametrize("max_hops", [1, 2, 5])
def test_message_goes_round_a_ring_once_and_no_further_than_max_hops(api, site, max_hops):
    sites = [site(n) for n in range(3)]
    for at, (vhost, channel) in enumerate(sites):
        channel.queue_bind("inbox", "fed", "k")
        federate(api, vhost, f"amqp:///{sites[at - 1][0]}", max_hops=max_hops)
    for vhost, _ in sites:
        running(api, vhost)
        bound(api, vhost, "fed", ["k"] * min(max_hops, 2))
    sites[0][1].basic_publish("fed", "k", b"first")
    for hops, (_, channel) in enumerate(sites[: max_hops + 1]):
        _, properties, body = take(channel, "inbox")
        assert (body, len((properties.headers or {}).get("x-received-from", []))) == (b"first", hops)
    # Links keep the order, so a copy too many would arrive before this message.
    last = min(max_hops, 2)
    sites[last][1].basic_publish("fed", "k", b"second")
    assert take(sites[(last + 1) % 3][1], "inbox")[2] == b"second"


@pytest.mark.parametrize("ack_mode", ["on-confirm", "on-publish", "no-ack"])
def test_upstream_set_overrides_its_upstreams(api, site, ack_mode):
    (one, first), (two, second), (down, downstream) = site("one"), site("two"), site("down")
    downstream.queue_bind("inbox", "fed", "#")
    set_upstream(api, down, f"amqp:///{one}", "one", ack_mode=ack_mode)
    set_upstream(api, down, f"amqp:///{two}", "two", ack_mode=ack_mode)
    members = [{"upstream": "one"}, {"upstream": "two", "exchange": "other", "trust-user-id": True}]
    assert api.put(f"/parameters/federation-upstream-set/{down}/both", {"value": members}).status == 201
    assert api.put(f"/policies/{down}/fed", {"pattern": "^fed", "definition": {"federation-upstream-set": "both"}}).status == 201
    running(api, down, 2)
    for channel, exchange, user in ((first, "fed", None), (second, "other", "guest")):
        channel.basic_publish(exchange, "k", b"", pika.BasicProperties(user_id="guest"))
        assert take(downstream, "inbox")[1].user_id == user
    for vhost in (one, two):
        until(lambda vhost=vhost: link_queues(api, vhost)[0].get("messages") == 0, "the message is acknowledged")


def test_failed_link_shows_no_password_and_keeps_its_messages(managed, api, site):
    (up, upstream), (down, downstream) = site("up"), site("down")
    downstream.queue_bind("inbox", "fed", "k")
    downstream.queue_bind("inbox", "fed", "stale")
    federate(api, down, managed.server.url(up))
    running(api, down)

    set_upstream(api, down, managed.server.url(up, "nobody:s3cret") + "?password=s3cret")
    (link,) = api.eventually(f"/federation-links/{down}/state/down", bool)
    assert "ACCESS_REFUSED" in link["error"]
    (row,) = [row for row in rows(managed.server, "federation_status", "--only-down") if row["vhost"] == down]
    assert (row["id"], row["status"], row["exchange"], row["queue"]) == (link["id"], "error", "fed", "")
    (finding,) = [finding for finding in api.get(f"/doctor/{down}").json["findings"] if finding["kind"] == "federation_link_down"]
    assert "ACCESS_REFUSED" in finding["evidence"][1]
    assert "s3cret" not in json.dumps([link, row, finding, api.get(f"/definitions/{down}").json]) + managed.server.log()
    upstream.basic_publish("fed", "k", b"waited")
    downstream.queue_unbind("inbox", "fed", "stale")

    set_upstream(api, down, managed.server.url(up), message_ttl=600_000)
    assert take(downstream, "inbox")[2] == b"waited"
    bound(api, up, "fed", ["k"])


def test_restart_completes_an_interrupted_switch(managed, api, site):
    (up, upstream), (down, downstream) = site("up"), site("down")
    downstream.queue_bind("inbox", "fed", "k")
    federate(api, down, f"amqp:///{up}")
    (link,) = running(api, down)
    (copy,) = bound(api, up, "fed", ["k"])
    other = copy["destination"].removesuffix(" B") + " A"
    upstream.exchange_declare(other, "fanout")
    upstream.exchange_bind(other, "fed", "stale")
    ctl(managed.server, "restart_federation_link", link["id"])
    bound(api, up, "fed", ["k"])
    running(api, down)
    assert api.get(f"/exchanges/{up}/{q(other)}").status == 404

    path = f"{link['id']}/{q(link['node'])}/restart"
    assert api.delete(f"/federation-links/vhost/{up}/{path}").status == 404
    assert api.delete(f"/federation-links/vhost/{down}/{path}").status == 204
    upstream.basic_publish("fed", "k", b"after")
    assert take(downstream, "inbox")[2] == b"after"
    api.eventually(f"/exchanges/{up}/{q(other)}", bool)
    assert "not found" in ctl(managed.server, "restart_federation_link", "none", code=69)


def test_upstream_exchange_type_holds_back_messages_that_went_too_far(site):
    _, channel = site("up")
    arguments = {"x-max-hops": 2, "x-downstream-name": "paris", "x-downstream-vhost": "/"}
    channel.exchange_declare("link", "x-federation-upstream", arguments=arguments)
    channel.queue_bind("inbox", "link")
    rome, paris = ({"cluster-name": cluster, "vhost": "/"} for cluster in ("rome", "paris"))
    for path, queued in (([], 1), ([rome], 2), ([paris], 2), ([rome, rome], 2)):
        channel.basic_publish("link", "", b"", pika.BasicProperties(headers={"x-received-from": path}))
        assert depth(channel, "inbox") == queued, path


def test_policymaker_cannot_federate_from_a_foreign_virtual_host(api, site, name):
    (up, _), (down, _) = site("up"), site("down")
    assert api.put(f"/users/{q(name)}", {"password": "secret", "tags": "policymaker"}).status == 201
    assert api.put(f"/permissions/{down}/{q(name)}", dict.fromkeys(("configure", "write", "read"), ".*")).status == 201
    path = f"/parameters/federation-upstream/{down}/up"
    assert "may not connect to vhost" in api.user(name).put(path, {"value": {"uri": f"amqp:///{up}"}}).refusal[2]
    assert api.user(name).put(path, {"value": {"uri": "amqp://"}}).status == 201
    api.delete(f"/users/{q(name)}")


def test_link_counts_the_messages_that_no_binding_wants(api, site):
    (up, upstream), (down, downstream) = site("up"), site("down")
    build_backlog(api, up, upstream, down, downstream)
    downstream.queue_unbind("inbox", "fed", "k")
    api.eventually(f"/federation-links/{down}", lambda links: [(it["messages_moved"], it["messages_dropped"]) for it in links] == [(0, 1)])


def test_backlog_waits_for_the_first_binding_of_an_exchange(managed, api, site):
    (up, upstream), (down, downstream) = site("up"), site("down")
    build_backlog(api, up, upstream, down, downstream)
    assert api.delete(f"/policies/{down}/fed").status == 204
    bound(api, up, "fed", [])
    downstream.queue_unbind("inbox", "fed", "k")
    assert api.delete(f"/policies/{down}/full").status == 204
    federate(api, down, f"amqp:///{up}")
    until(lambda: "has no bindings" in ctl(managed.server, "federation_status"), "the link waits")
    downstream.queue_bind("inbox", "fed", "k")
    assert take(downstream, "inbox")[2] == b"waited"
    assert running(api, down)[0]["messages_dropped"] == 0


def test_links_deliver_after_their_objects_are_declared_again(api, site):
    """The links run side by side, because each takes up to five seconds to notice."""

    def replace_exchange(channel, name):
        channel.exchange_delete(name)
        channel.exchange_declare(name, "topic")

    def replace_queue(channel, name):
        arguments = {"x-internal-purpose": "federation", "x-queue-type": "classic"}
        channel.queue_delete(name)
        channel.queue_declare(name, durable=True, arguments=arguments)

    changes = [
        lambda channel, _: replace_exchange(channel, "fed"),
        lambda channel, copy: channel.exchange_unbind(copy["destination"], "fed", "k", copy["arguments"]),
        lambda channel, copy: replace_exchange(channel, copy["destination"]),
        lambda channel, copy: replace_queue(channel, copy["destination"][:-2]),
    ]
    pairs = [(site(f"u{number}"), site(f"d{number}")) for number in range(len(changes))]
    for (up, _), (down, downstream) in pairs:
        downstream.queue_bind("inbox", "fed", "k")
        federate(api, down, f"amqp:///{up}")
    for change, ((up, upstream), (down, _)) in zip(changes, pairs, strict=True):
        running(api, down)
        change(upstream, *bound(api, up, "fed", ["k"]))
    for number, ((_, upstream), (_, downstream)) in enumerate(pairs):
        until(lambda up=upstream, down=downstream: up.basic_publish("fed", "k", b"x") or depth(down, "inbox"), f"link {number} delivers")


def test_queue_link_delivers_after_its_upstream_queue_is_declared_again(api, site):
    (up, upstream), (down, downstream) = site("up"), site("down")
    downstream.queue_declare("fed.jobs")
    federate(api, down, f"amqp:///{up}")
    running(api, down, 2)
    deliveries = downstream.consume("fed.jobs", auto_ack=True, inactivity_timeout=DEADLINE_S)
    for body in b"while idle", b"while consuming":
        upstream.queue_delete("fed.jobs")
        upstream.queue_declare("fed.jobs")
        upstream.basic_publish("", "fed.jobs", body)
        assert next(deliveries)[2] == body
