"""Message keys, fairness, rates and backoff, on a shared node and a shared cluster. harness/keyed.py explains the bodies."""

import shlex
import time
from contextlib import closing

import proton
import pytest
from harness import amqp10, manual
from harness.keyed import FAIR, HOUR_MS, KEYED, ORDERED, RARELY, Consumer, Queue, as_arguments, running
from harness.mqtt_wire import PUBACK, MqttWire
from harness.stomp_wire import StompWire
from wire import Refused

# The broker's clock is coarser than the test's.
CLOCK_STEP_S = 0.02
EXPONENTIAL = {"delayed-retry-type": "all", "delayed-retry-backoff": "exponential"}


@pytest.fixture(scope="module", params=[1, 3], ids=["standalone", "cluster"])
def nodes(request, pytestconfig, tmp_path_factory):
    with running(pytestconfig, tmp_path_factory.mktemp("keys"), request.param) as nodes:
        yield nodes


@pytest.fixture
def queue(nodes):
    with closing(Queue(nodes)) as queue:
        yield queue
        queue.api.delete(f"/queues/%2F/{queue.name}")


@pytest.fixture
def target(nodes):
    with closing(Queue(nodes)) as target:
        target.declare()
        yield target


def dead_letters_to(target):
    return {"dead-letter-exchange": "", "dead-letter-routing-key": target.name}


def numbered(key, count):
    return " ".join(f"{key}{number}" for number in range(count))


def check_order_by_key(queue):
    """The queue has a1, a2 and b1, and a concurrency of 1."""
    consumer = Consumer(queue)
    consumer.expect("a1 b1")
    queue.assert_blocked()
    consumer.ack("a1")
    consumer.expect("a2")


# Where the key is


@pytest.mark.parametrize(("source", "field"), [("correlation-id", "correlation_id"), ("app-id", "app_id"), ("group-id", "app_id")])
def test_key_is_a_property(queue, source, field):
    queue.declare({**ORDERED, "message-key": source})
    queue.publish("a1 a2", headers={}, **{field: "a"})
    queue.publish("b1", headers={}, **{field: "b"})
    check_order_by_key(queue)


def test_key_is_the_routing_key(queue):
    queue.declare({**ORDERED, "message-key": "routing-key"})
    queue.publisher.bind(queue.name, "amq.fanout")
    for body in ("a1", "a2", "b1"):
        queue.publisher.publish("amq.fanout", body[0], body.encode())
        queue.publisher.settled()
    check_order_by_key(queue)


def test_key_is_the_user_id(queue):
    queue.declare({**ORDERED, "message-key": "user-id"})
    assert queue.api.put("/users/bob", {"password": "guest", "tags": ""}).status == 201
    assert queue.api.put("/permissions/%2F/bob", dict.fromkeys(("configure", "write", "read"), ".*")).status == 201
    queue.publish("a1 a2", headers={}, user_id="guest")
    channel = queue.channel(user="bob")
    channel.confirm()
    channel.put(queue.name, b"b1", user_id="bob")
    check_order_by_key(queue)


def test_text_bytes_and_integers_are_the_same_key(queue):
    queue.declare(ORDERED)
    for number, key in enumerate(["7", ("x", b"7"), 7, ("b", 7), ("l", 7), 8, [7], [7]]):
        queue.publish(f"m{number}", headers={"k": key})
    Consumer(queue).expect_only("m0 m5 m6")


def test_long_keys_that_differ_only_at_their_end_are_distinct(queue):
    queue.declare(ORDERED)
    for body in ("a1", "a2", "b1"):
        queue.publish(body, headers={"k": "x" * 20_000 + body[0]})
    check_order_by_key(queue)


def test_messages_without_a_key_have_no_key_limits(queue):
    queue.declare({**ORDERED, "key-delivery-rate": RARELY})
    for headers in ({}, {"k": None}, {"k": ""}):
        queue.publish("-1 -2", headers=headers)
    Consumer(queue).expect("-1 -2 " * 3)


# Concurrency and order


@pytest.mark.parametrize(("durable", "kind"), [(False, "classic"), (True, "classic"), (True, "quorum")])
def test_arguments_work_in_each_type_of_queue(queue, durable, kind):
    queue.publisher.declare(queue.name, durable=durable, arguments=as_arguments({**ORDERED, "queue-type": kind}))
    queue.publish("a1 a2 b1")
    check_order_by_key(queue)


def test_concurrency_counts_the_consumers_of_all_nodes(queue):
    queue.declare({**KEYED, "key-concurrency": 2})
    queue.publish("a1 a2 a3 a4 b1")
    getter = queue.channel(0)
    first = getter.get(queue.name, no_ack=False)
    assert first.body == b"a1"
    Consumer(queue, at=1, prefetch=1).expect("a2")
    third = Consumer(queue, at=2)
    third.expect_only("b1")
    getter.ack(first.delivery_tag)
    third.expect_only("a3")


def test_no_key_blocks_another(queue):
    queue.declare(ORDERED)
    keys = [chr(0x4E00 + number) for number in range(500)]
    queue.publish(" ".join(f"{key}1 {key}2" for key in keys))
    Consumer(queue, prefetch=0).expect_only(" ".join(f"{key}1" for key in keys))


def test_requeued_message_stays_first_in_its_key(queue):
    queue.declare(ORDERED)
    queue.publish("a1 a2")
    consumer = Consumer(queue)
    consumer.expect("a1")
    for requeue in (consumer.channel.nack, consumer.channel.reject):
        requeue(consumer.tag("a1"))
        consumer.expect_only("a1")
    queue.assert_blocked()
    consumer.channel.close()
    assert Consumer(queue, at=2).process(2) == ["a1", "a2"]


def test_cancelled_consumer_holds_its_key_until_it_settles(queue):
    queue.declare(ORDERED)
    queue.publish("a1 a2")
    first = Consumer(queue)
    first.expect("a1")
    first.channel.call("basic.cancel", consumer_tag=first.held["a1"].consumer_tag)
    second = Consumer(queue, at=2)
    second.expect_only()
    first.ack("a1")
    second.expect("a2")


def test_message_that_waits_for_a_retry_blocks_only_its_key(queue):
    queue.declare({**ORDERED, "delayed-retry-type": "all", "delayed-retry-min": HOUR_MS})
    queue.publish("a1 a2 b1 b2")
    consumer = Consumer(queue)
    consumer.expect("a1 b1")
    consumer.channel.reject(consumer.tag("a1"))
    consumer.ack("b1")
    consumer.expect_only("b2")


def test_retried_message_stays_first_in_its_key(queue):
    queue.declare({**ORDERED, "delayed-retry-type": "all", "delayed-retry-min": 50})
    queue.publish("a1 a2")
    consumer = Consumer(queue)
    consumer.expect("a1")
    consumer.channel.reject(consumer.tag("a1"))
    assert consumer.process(2) == ["a1", "a2"]


@pytest.mark.timeout(900)
def test_message_passes_a_deep_blocked_backlog(queue, pytestconfig):
    queue.declare(ORDERED)
    for _ in range(1000 if pytestconfig.getoption("--long") else 10):
        queue.publish(numbered("a", 1000))
    queue.publish("b1")
    consumer = Consumer(queue)
    consumer.expect_only("a0 b1")
    consumer.ack("a0")
    consumer.expect_only("a1")


# Fairness and priorities


@pytest.mark.parametrize("policy", [KEYED, {**KEYED, "key-order": "fifo"}], ids=["default", "fifo"])
def test_fifo_delivers_the_oldest_message_first(queue, policy):
    queue.declare(policy)
    queue.publish("a1 a2 -1 b1 a3 b2")
    Consumer(queue).expect("a1 a2 -1 b1 a3 b2")


@pytest.mark.parametrize("prefetch", [1, 100])
def test_keys_take_turns_and_messages_without_a_key_share_one(queue, prefetch):
    queue.declare(FAIR)
    queue.publish("a1 a2 a3 a4 -1 -2 -3 b1 b2")
    consumer = Consumer(queue, prefetch=prefetch)
    for turn in ({"a1", "-1", "b1"}, {"a2", "-2", "b2"}, {"a3", "-3"}, {"a4"}):
        assert set(consumer.process(len(turn))) == turn


def test_priorities_come_before_turns(queue):
    queue.declare(FAIR, {"max-priority": 5})
    queue.publish("a1 b1")
    queue.publish("a2 a3 a4", priority=5)
    consumer = Consumer(queue)
    consumer.expect("a2 a3 a4")
    assert set(consumer.process(2)) == {"a1", "b1"}


def test_higher_priority_waits_for_its_key_and_for_a_requeued_message(queue):
    queue.declare(ORDERED, {"max-priority": 5})
    queue.publish("a1 a2")
    consumer = Consumer(queue)
    consumer.expect("a1")
    queue.publish("a3", priority=5)
    consumer.expect_only()
    consumer.channel.nack(consumer.tag("a1"))
    assert consumer.process(3) == ["a1", "a3", "a2"]


# Rates and backoff. A slow machine only delays deliveries, so these tests assert that none is early.


@pytest.mark.parametrize("policy", [{"delivery-rate": 20.5}, {**KEYED, "key-delivery-rate": 20.5}], ids=["queue", "key"])
def test_rate_bounds_deliveries_after_an_idle_time(queue, policy):
    queue.declare(policy)
    queue.publish(numbered("a", 30))
    # An idle time must not enlarge the burst.
    time.sleep(0.25)
    started = time.monotonic()
    consumer = Consumer(queue)
    for number in range(30):
        consumer.expect(f"a{number}")
        assert number + 1 <= 20 + 20.5 * (time.monotonic() - started + CLOCK_STEP_S)


@pytest.mark.parametrize("rate", [RARELY, str(RARELY), ("D", (4, 1))], ids=["float", "text", "decimal"])
def test_fractional_rate_allows_one_message_over_all_nodes(queue, rate):
    queue.declare(arguments={"delivery-rate": rate})
    queue.publish("a1 b1")
    assert queue.channel().get(queue.name).body == b"a1"
    queue.assert_blocked()


def test_each_key_has_its_own_rate_which_counts_redeliveries(queue):
    queue.declare({**KEYED, "key-delivery-rate": RARELY})
    queue.publish("a1 a2 b1")
    consumer = Consumer(queue)
    consumer.expect("a1 b1")
    consumer.channel.nack(consumer.tag("a1"))
    consumer.ack("b1")
    consumer.expect_only()
    # The rate of b outlasts its last message.
    queue.publish("b2 c1")
    consumer.expect_only("c1")


def test_raised_rate_wakes_a_waiting_consumer(queue):
    queue.declare({"delivery-rate": RARELY})
    queue.publish("a1 a2 a3")
    consumer = Consumer(queue)
    consumer.expect("a1")
    queue.set_policy({"delivery-rate": 1000})
    consumer.expect("a2 a3")


def test_exponential_backoff_grows_with_nacks_up_to_the_delivery_limit(queue, target):
    queue.declare({**EXPONENTIAL, "delayed-retry-min": 40}, {"queue-type": "quorum", "delivery-limit": 4, **dead_letters_to(target)})
    queue.publish("a1")
    consumer = Consumer(queue)
    consumer.expect("a1")
    for count, delay_s in enumerate((0.04, 0.08, 0.16, 0.32), 1):
        started = time.monotonic()
        consumer.channel.nack(consumer.tag("a1"))
        consumer.expect("a1")
        assert time.monotonic() - started >= delay_s - CLOCK_STEP_S
        assert consumer.held["a1"].headers["x-delivery-count"] == count
    consumer.channel.nack(consumer.tag("a1"))
    Consumer(target).expect("a1")


def test_exponential_backoff_stops_at_its_maximum(queue):
    queue.declare({**EXPONENTIAL, "delayed-retry-min": 5, "delayed-retry-max": 10})
    queue.publish("a1")
    consumer = Consumer(queue)
    # Without the maximum, the last delay would exceed the consumer's timeout.
    for _ in range(16):
        consumer.expect("a1")
        consumer.channel.nack(consumer.tag("a1"))


def test_linear_backoff_does_not_count_nacks(queue):
    policy = {"delayed-retry-type": "all", "delayed-retry-backoff": "linear", "delayed-retry-min": 5}
    queue.declare(policy, {"queue-type": "quorum", "delivery-limit": 1})
    queue.publish("a1")
    consumer = Consumer(queue)
    for _ in range(4):
        consumer.expect("a1")
        consumer.channel.nack(consumer.tag("a1"))


# Policies and arguments


def test_policy_is_set_changed_and_removed_on_a_backlog(queue):
    queue.declare()
    backlog = numbered("a", 2000).split()
    queue.publish(" ".join(backlog), app_id="first")
    queue.publish("a-last", app_id="second")
    queue.publish("b1", app_id="first")
    # A delivery from before the policy holds its key too.
    assert queue.channel().get(queue.name, no_ack=False).body == b"a0"
    queue.set_policy(ORDERED)
    consumer = Consumer(queue, prefetch=0)
    consumer.expect_only("b1")
    queue.set_policy({**KEYED, "key-concurrency": 3})
    consumer.expect_only("a1 a2")
    queue.set_policy({**ORDERED, "message-key": "app-id"})
    consumer.expect_only("a-last")
    queue.clear_policy()
    consumer.expect_only(" ".join(backlog[3:]))


def test_smaller_number_and_the_arguments_text_apply(queue):
    queue.declare({**ORDERED, "message-key": "app-id"}, {**KEYED, "key-concurrency": 5})
    queue.publish("a1 a2 b1")
    check_order_by_key(queue)


def test_operator_policy_caps_the_rate(queue):
    assert queue.put_policy(ORDERED, "operator-policies").status == 400
    queue.set_policy({"delivery-rate": RARELY}, "operator-policies")
    queue.declare({"delivery-rate": 1000}, {"delivery-rate": 1000})
    queue.publish("a1 b1")
    assert queue.channel().get(queue.name).body == b"a1"
    queue.assert_blocked()


def test_redeclare_may_omit_the_arguments_but_not_change_them(queue):
    queue.declare(arguments=ORDERED)
    queue.declare()
    with pytest.raises(Refused, match="406.*x-key-concurrency"):
        queue.declare(arguments={**KEYED, "key-concurrency": 2})


def assert_refused(queue, definition, reason, kind="classic", apply_to="queues"):
    answer = queue.put_policy(definition, apply_to=apply_to)
    assert answer.status == 400 and reason in answer.json["reason"], (definition, answer)
    with pytest.raises(Refused, match=f"406.*{reason}"):
        queue.publisher.wire.channel().declare(queue.name, durable=True, arguments=as_arguments({**definition, "queue-type": kind}))


def test_malformed_values_are_refused_by_name(queue):
    malformed = {
        "message-key": ["", "body", "header:", "header:" + "x" * 256, 1],
        "key-concurrency": [0, -1, 1.5, "many", True],
        "key-order": ["random", 1],
        "delivery-rate": [0, -1, 1e-7, 1e10, "fast", "NaN", [1]],
        "key-delivery-rate": [0, "inf"],
        "delayed-retry-backoff": ["quadratic", 2],
    }
    for key, values in malformed.items():
        for value in values:
            assert_refused(queue, {**KEYED, key: value}, key)


def test_key_limits_need_a_message_key(queue):
    for definition in ({"key-concurrency": 1}, {"key-order": "fair"}, {"key-delivery-rate": 1}):
        assert_refused(queue, definition, "message-key")


def test_streams_refuse_keys_and_rates(queue):
    for definition in (ORDERED, FAIR, {"delivery-rate": 1}):
        assert_refused(queue, definition, "stream", kind="stream", apply_to="streams")


def test_policy_for_all_queues_does_not_limit_a_stream(queue):
    queue.declare(ORDERED, {"queue-type": "stream"})
    consumer = Consumer(queue)
    queue.publish("a1 a2")
    consumer.expect("a1 a2")


# Other features


def test_blocked_message_expires_beside_a_ready_consumer(queue, target):
    queue.declare(ORDERED, dead_letters_to(target))
    queue.publish("a1")
    consumer = Consumer(queue)
    consumer.expect("a1")
    queue.set_policy({**ORDERED, "message-ttl": 20})
    queue.publish("a2")
    Consumer(target).expect("a2")
    queue.set_policy(ORDERED)
    queue.publish("a3")
    consumer.expect_only()
    consumer.ack("a1")
    consumer.expect("a3")


def test_expired_message_behind_another_key_is_not_delivered(queue):
    queue.declare(ORDERED)
    queue.publish("a1 a2 b1")
    consumer = Consumer(queue)
    consumer.expect("a1 b1")
    queue.publish("b2", expiration="1")
    queue.publish("b3")
    time.sleep(0.1)
    consumer.ack("b1")
    consumer.expect_only("b3")


def test_drop_head_drops_the_oldest_blocked_message(queue, target):
    queue.declare({**ORDERED, "max-length": 2}, dead_letters_to(target))
    queue.publish("a1 b1")
    consumer = Consumer(queue)
    consumer.expect("a1 b1")
    queue.publish("a2 b2 a3")
    Consumer(target).expect_only("a2")
    consumer.ack("a1")
    consumer.expect_only("a3")


def test_reject_publish_counts_blocked_messages(queue):
    queue.declare({**ORDERED, "max-length": 2, "overflow": "reject-publish"})
    queue.publish("a1")
    consumer = Consumer(queue)
    consumer.expect("a1")
    queue.publish("a2 a3")
    queue.publisher.publish("", queue.name, b"a4", headers={"k": "a"})
    queue.publisher.expect("basic.nack")
    consumer.ack("a1")
    assert consumer.process(2) == ["a2", "a3"]


def test_dead_letter_releases_its_key_and_has_it_in_the_target(queue, target):
    target.set_policy(ORDERED)
    queue.declare(ORDERED, {"queue-type": "quorum", "delivery-limit": 1, **dead_letters_to(target)})
    queue.publish("a1 a2 a3 b1")
    consumer = Consumer(queue)
    consumer.expect("a1 b1")
    consumer.channel.reject(consumer.tag("a1"), requeue=False)
    for _ in range(2):
        consumer.expect("a2")
        consumer.channel.reject(consumer.tag("a2"))
    consumer.expect("a3")
    consumer.channel.reject(consumer.tag("b1"), requeue=False)
    check_order_by_key(target)


def test_duplicate_does_not_hold_a_key(queue):
    queue.declare({**ORDERED, "deduplication-window": HOUR_MS})
    for body in ("a1", "a1", "a2", "b1", "b1"):
        queue.publish(body, message_id=body)
    check_order_by_key(queue)


def test_purge_leaves_a_held_key_blocked(queue):
    queue.declare(ORDERED)
    queue.publish("a1 a2")
    consumer = Consumer(queue)
    consumer.expect("a1")
    assert queue.publisher.call("queue.purge", queue=queue.name).message_count == 1
    queue.publish("a3")
    consumer.expect_only()
    consumer.ack("a1")
    consumer.expect("a3")


def test_job_moves_blocked_messages_in_order(queue, target):
    target.set_policy(ORDERED)
    queue.declare(ORDERED)
    queue.publish("a0 b0")
    queue.publish("a1 a2 b1", type="moved")
    queue.publish("a3")
    consumer = Consumer(queue)
    consumer.expect("a0 b0")
    manual.run(queue.nodes[0], f"leveret messages move {queue.name} --property type=moved --to {target.name}")
    check_order_by_key(target)
    consumer.expect_only()
    consumer.ack("a0")
    consumer.expect_only("a3")


def test_restored_queue_keeps_its_order_by_key(queue, pytestconfig, tmp_path):
    queue.declare(ORDERED)
    queue.publish("a1 a2 b0 b1")
    consumer = Consumer(queue)
    consumer.expect("a1 b0")
    consumer.ack("b0")
    consumer.expect("b1")
    file = shlex.quote(str(tmp_path / "backup"))
    manual.run(queue.nodes[0], f"leveret backup --full-speed {file}")
    with running(pytestconfig, tmp_path, 1) as empty:
        manual.run(empty[0], f"leveret restore {file}")
        with closing(Queue(empty, queue.name)) as restored:
            check_order_by_key(restored)


# The other protocols


@pytest.mark.parametrize("source", ["group-id", "header:k"])
def test_amqp10_keeps_the_order_of_a_key(queue, source):
    queue.declare({**ORDERED, "message-key": source})
    address = f"/queues/{queue.name}"
    with amqp10.Client(queue.nodes[-1]) as client:
        for body in ("a1", "a2", "b1"):
            key = {"group_id": body[0]} if source == "group-id" else {"properties": {"k": body[0]}}
            client.fill(address, proton.Message(body, durable=True, **key))
        receiver = client.receiver(address)
        # A drain ends although the queue still has a message.
        assert [message.body for message in client.drain(receiver)] == ["a1", "b1"]
        receiver.accept()
        assert receiver.receive().body == "a2"


def test_stomp_keeps_the_order_of_a_key(queue):
    queue.declare(ORDERED)
    destination = f"/amq/queue/{queue.name}"
    with StompWire(queue.nodes[-1].ports["stomp"]) as client:
        client.connect(login="guest", passcode="guest", host="/")
        for body in ("a1", "a2", "b1"):
            client.call("SEND", body.encode(), destination=destination, k=body[0])
        client.call("SUBSCRIBE", id="1", destination=destination, ack="client-individual")
        first, second = client.receive(), client.receive()
        assert (first.body, second.body) == (b"a1", b"b1")
        client.send("ACK", id=first.headers["ack"])
        assert client.receive().body == b"a2"


def test_shared_mqtt_subscription_keeps_the_order_of_a_topic(queue):
    # The policy also matches the queue of the subscription, whose name contains the group.
    queue.set_policy({**ORDERED, "message-key": "routing-key"})
    subscriber = MqttWire(queue.nodes[-1], "subscriber").subscribe(f"$share/{queue.name}/devices/+")
    publisher = MqttWire(queue.nodes[0], "publisher")
    for body in ("a1", "a2", "b1"):
        assert publisher.publish(f"devices/{body[0]}", body.encode()) == 0
    first, second = subscriber.receive(ack=False), subscriber.receive(ack=False)
    assert (first.body, second.body) == (b"a1", b"b1")
    subscriber.ack(PUBACK, first.id)
    assert subscriber.receive().body == b"a2"
    publisher.leave()
    subscriber.leave()
