"""`doctor` and the lists of queues name the thing to fix: the cause, the exchange and the routing keys."""

import json
from contextlib import closing

import pytest
from harness.cluster import ctl, name_of, rows
from harness.doctor import connect, flattened
from harness.federation import until
from harness.management import Three
from harness.servers import free_port

pytestmark = pytest.mark.leveret_only


@pytest.fixture
def channel(managed, vhost, name):
    channel = connect(managed.server, vhost=name)
    yield channel
    channel.wire.close()


def reject(channel, queue, *keys, **properties):
    """Publishes one message for each routing key to the queue, and rejects them."""
    channel.exchange(f"to-{queue}", "fanout")
    channel.bind(queue, f"to-{queue}")
    for key in keys:
        channel.publish(f"to-{queue}", key, b"body", delivery_mode=2, **properties)
        channel.settled()
        channel.reject(channel.get(queue, no_ack=False).delivery_tag, requeue=False)


def finding_of(api, vhost, kind, text):
    def found(diagnosis):
        return [it for it in flattened(diagnosis["findings"]) if it["kind"] == kind and text in " ".join(it["evidence"])]

    return found(api.eventually(f"/doctor/{vhost}", found))[0]


def test_stuck_letters_name_their_cause_exchange_and_keys(managed, api, vhost, name, channel):
    def await_cause(cause):
        api.eventually(f"/queues/{vhost}/work", lambda queue: queue.get("messages_dlx_cause") == cause)

    channel.declare("work", durable=True, arguments={"x-dead-letter-exchange": "dlx"})
    reject(channel, "work", "eu", "us\x1b", "eu", headers={"BCC": ["secret"]})
    route = r"(exchange 'dlx', routing keys 'eu', 'us\u{1b}')"
    await_cause(f"no route, because their exchange does not exist {route}")
    channel.exchange("dlx")
    cause = f"no route, because their exchange has no bindings {route}"
    await_cause(cause)
    assert finding_of(api, vhost, "dead_letters_stuck", cause)["queue"] == "work"
    assert rows(managed.server, "list_queues", "--vhost", name, "messages_dlx_cause") == [{"messages_dlx_cause": cause}]
    channel.declare("dead", durable=True)
    channel.bind("dead", "dlx", "us\x1b")
    await_cause("no route, because no binding of their exchange leads them to a queue (exchange 'dlx', routing key 'eu')")
    channel.declare("small", durable=True, arguments={"x-max-length-bytes": 1, "x-overflow": "reject-publish"})
    channel.bind("small", "dlx", "eu")
    await_cause("they are larger than the max-length-bytes of queue 'small' (exchange 'dlx', routing key 'eu')")


def test_letters_in_a_cycle_are_not_blamed_on_the_bindings(api, vhost, channel):
    channel.declare("loop", durable=True, arguments={"x-dead-letter-exchange": "", "x-message-ttl": 0})
    channel.put("loop", b"x")
    queue = api.eventually(f"/queues/{vhost}/loop", lambda queue: "routing key" in queue.get("messages_dlx_cause", ""))
    assert queue["messages_dlx_cause"].startswith("their route is a cycle")


def test_dropped_messages_name_their_routing_keys(api, vhost, name, channel):
    channel.declare("scratch", arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "faild"})
    reject(channel, "scratch", "a", "b")
    cause = "lost 2 messages. Cause: no route, because no queue is named like their routing key (the default exchange, routing key 'faild')"
    assert finding_of(api, vhost, "dead_letters_dropped", cause)["queue"] == "scratch"

    transactional = channel.wire.channel()
    transactional.call("tx.select")

    def publish_and_diagnose():
        channel.put("payed", b"x")
        for key, end in (("rolled-back", "tx.rollback"), ("committed", "tx.commit")):
            transactional.publish("amq.direct", key, b"x")
            transactional.call(end)
        return [it for it in api.get(f"/doctor/{vhost}").json["findings"] if it["kind"] == "unroutable"]

    (finding,) = until(publish_and_diagnose, "doctor sees the publishes")
    assert sorted(finding["evidence"][-2:]) == ["The latest routing keys at exchange 'amq.direct': 'committed'.", "The latest routing keys at the default exchange: 'payed'."]
    api.put(f"/users/{name}", {"password": "secret", "tags": "management"})
    api.put(f"/permissions/{vhost}/{name}", {"configure": "", "write": "", "read": ""})
    of_tenant = json.dumps(api.user(name).get("/doctor").json)
    api.delete(f"/users/{name}")
    assert "unroutable" in of_tenant and "payed" not in of_tenant


def test_killed_node_explains_only_what_needed_it(pytestconfig, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as cluster:
        asked, _, killed = cluster.start().nodes
        cluster.whole()
        api, channel = cluster.apis[0], connect(asked)
        for number in range(4):
            channel.declare(f"unread-{number}", durable=True)
            channel.put(f"unread-{number}", b"x")
        for shovel, uri in (("to-node", killed.url()), ("mistyped", f"amqp://127.0.0.1:{free_port()}")):
            value = {"src-uri": "amqp://", "src-queue": shovel, "dest-uri": uri, "dest-queue": "copy", "reconnect-delay": 1}
            ctl(asked, "set_parameter", "shovel", shovel, json.dumps(value))
        api.eventually("/doctor", lambda found: json.dumps(found).count('"shovel_down"') == 1)
        killed.kill()

        def is_complete(found):
            kinds = [it["kind"] for it in flattened(found["findings"])]
            return (kinds.count("node_down"), kinds.count("shovel_down"), kinds.count("no_consumer"), kinds.count("queues_unavailable")) == (1, 2, 4, 0)

        (down,) = (it for it in api.eventually("/doctor", is_complete)["findings"] if it["kind"] == "node_down")
        assert down["node"] == name_of(killed)
        assert [it["summary"] for it in down["effects"]] == ["Shovel 'to-node' in vhost '/' has failed"]
