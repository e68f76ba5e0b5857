"""No exchange, queue or pattern gives a user more than its permissions say."""

import json

import pika
import pytest
from harness.access import Denied, Site, Tenant, refusals_as_denied
from harness.cluster import ctl
from harness.federation import until
from harness.logins import service_settings, web_service
from harness.protocols import start_with_protocols
from test_access_rules import SETTINGS, add_user, count, job, service_answer

pytestmark = pytest.mark.leveret_only
EVERYTHING = dict.fromkeys(("configure", "write", "read"), ".*")
EVENTS, LOG, TRACE = "amq.rabbitmq.event", "amq.rabbitmq.log", "amq.rabbitmq.trace"


@pytest.fixture(scope="module")
def node(launch):
    with web_service(service_answer) as url:
        settings = {"leveret.event_exchange": "true", "log.exchange": "true", "auth_backends.1": "internal", "auth_backends.2": "http", **service_settings(url)}
        with (node := start_with_protocols(launch, SETTINGS | settings)).server:
            add_user(node)
            yield node


@pytest.fixture
def t(node):
    """The user may do everything, except write or read another key than `a` on `amq.topic`."""
    with Tenant(Site(node, node)) as t:
        t.api.put(f"/permissions/{t.vhost}/tenant", EVERYTHING)
        t.api.put(f"/topic-permissions/{t.vhost}/tenant", {"exchange": "amq.topic", "write": "^a$", "read": "^a$"})
        t.queue("secret", "b")
        yield t


def publish(channel, exchange, key, **headers):
    with refusals_as_denied():
        channel.basic_publish(exchange, key, b"m", pika.BasicProperties(headers=headers or None))


def confirming(t):
    channel = t.channel()
    channel.confirm_delivery()
    return channel


def bound(channel):
    channel.exchange_declare("own", "fanout")
    channel.exchange_bind("amq.topic", "own")


def chained(channel):
    channel.exchange_declare("inner", "fanout", internal=True)
    channel.exchange_declare("own", "topic")
    channel.exchange_bind("amq.topic", "inner")
    channel.exchange_bind("inner", "own", "#")


def alternate(channel):
    channel.exchange_declare("own", arguments={"alternate-exchange": "amq.topic"})


@pytest.mark.parametrize("detour", [bound, chained, alternate])
def test_own_exchange_forwards_only_allowed_keys(t, detour):
    detour(channel := confirming(t))
    publish(channel, "own", "a")
    for key, headers in ("b", {}), ("a", {"CC": ["b"]}), ("a", {"BCC": ["b"]}):
        with pytest.raises(Denied, match="topic 'b' in exchange 'amq.topic'"):
            publish(confirming(t), "own", key, **headers)
    t.queue("q")
    t.admin.basic_publish("", "q", b"m")
    with pytest.raises(Denied):
        job(t, "move", destination={"exchange": "own", "routing_key": "b"})
    assert (count(t), count(t, "secret")) == (1, 0)


def test_publisher_is_checked_behind_an_exchange_of_the_administrator(t):
    bound(t.admin)
    with pytest.raises(Denied):
        publish(confirming(t), "own", "b")
    t.queue("q")
    t.admin.queue_bind("q", "own")
    publish(confirming(t), "own", "b")
    assert (count(t, "q"), count(t, "secret")) == (1, 0)
    t.api.delete(f"/topic-permissions/{t.vhost}/tenant")
    t.api.put(f"/permissions/{t.vhost}/tenant", EVERYTHING | {"write": "^own$"})
    publish(confirming(t), "own", "b")
    assert count(t, "secret") == 1


def test_backend_is_asked_for_a_forwarded_key(node):
    with Tenant(Site(node, node, "service", user="web")) as t:
        bound(t.admin)
        t.names["OTHER"] = "own"
        t.grant(["write OTHER", "write EXCHANGE", "write KEY"])
        publish(channel := confirming(t), "own", "a")
        with pytest.raises(Denied):
            publish(channel, "own", "b")
        # A user who may not write to the topic exchange has not made the binding.
        t.grant(["write OTHER"])
        publish(confirming(t), "own", "b")
        assert count(t) == 2


def test_messages_of_others_are_not_forwarded_and_do_not_fail(t):
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="only from an exchange that it has declared"):
        t.channel().exchange_bind("amq.topic", "amq.fanout")
    bound(channel := t.channel())
    channel.exchange_bind("own", "amq.fanout")
    for key in "ab":
        publish(t.admin, "amq.fanout", key)
    assert (count(t), count(t, "secret")) == (1, 0)


def test_delayed_exchange_forwards_only_allowed_keys(t):
    channel = confirming(t)
    channel.exchange_declare("own", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    channel.exchange_bind("amq.topic", "own")
    publish(t.admin, "own", "b", **{"x-delay": 1})
    publish(channel, "own", "a", **{"x-delay": 1})
    until(lambda: count(t), "the later message is due")
    assert count(t, "secret") == 0


def test_delay_and_dead_letter_do_not_pass_an_exchange_of_the_administrator(t):
    bound(t.admin)
    t.admin.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    t.admin.exchange_bind("own", "later")
    with pytest.raises(Denied, match="topic 'b' in exchange 'amq.topic'"):
        publish(confirming(t), "later", "b", **{"x-delay": 1})
    publish(channel := confirming(t), "later", "a", **{"x-delay": 1})
    until(lambda: count(t), "the allowed message is due")
    channel.queue_declare("b", durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "own"})
    publish(channel, "", "b")
    until(lambda: f"vhost={t.vhost}" in stuck_lines(t).replace('"', ""), "the letter is stuck")
    assert count(t, "secret") == 0


@pytest.mark.parametrize("exchange, key", [("amq.topic", None), ("own", None), ("own", "b")])
def test_own_queue_keeps_a_dead_letter_with_a_refused_key(t, exchange, key):
    bound(channel := confirming(t))
    arguments = {"x-message-ttl": 0, "x-dead-letter-exchange": exchange} | ({"x-dead-letter-routing-key": key} if key else {})
    channel.queue_declare("b", durable=True, arguments=arguments)
    publish(channel, "", "b")
    until(lambda: f"vhost={t.vhost}" in stuck_lines(t).replace('"', ""), "the letter is stuck")
    assert count(t, "secret") == 0
    t.api.delete(f"/topic-permissions/{t.vhost}/tenant")
    until(lambda: count(t, "secret") == 1, "the letter moves on")


def stuck_lines(t):
    return "\n".join(line for line in t.site.home.server.log().splitlines() if "the topic permissions of user 'tenant'" in line)


def test_dead_letter_exchange_of_a_policy_is_not_checked(t):
    t.api.put(f"/policies/{t.vhost}/p", {"pattern": "^b$", "definition": {"dead-letter-exchange": "amq.topic", "message-ttl": 0}})
    confirming(t).queue_declare("b", durable=True)
    publish(t.admin, "", "b")
    until(lambda: count(t, "secret") == 1, "the letter arrives")


def forward(channel, queue, exchange, **arguments):
    """Declares a queue that dead-letters each message at once."""
    channel.queue_declare(queue, durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": exchange, **arguments})


def by_exchange_binding(channel, source, target):
    channel.exchange_declare(source, "fanout")
    channel.exchange_bind(target, source)


def by_alternate(channel, source, target):
    channel.exchange_declare(source, arguments={"alternate-exchange": target})


def by_dead_letter(channel, source, target):
    channel.exchange_declare(source, "fanout")
    forward(channel, f"{source}.relay", target)
    channel.queue_bind(f"{source}.relay", source)


def by_delay(channel, source, target):
    channel.exchange_declare(source, "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    channel.exchange_bind(target, source)


def by_header_of_a_dead_letter(channel, source, target):
    channel.exchange_declare(f"{source}.headers", "headers")
    channel.exchange_bind(target, f"{source}.headers", arguments={"x-match": "all-with-x", "x-first-death-reason": "expired"})
    by_dead_letter(channel, source, f"{source}.headers")


def by_letter_to_a_queue(channel, source, target):
    channel.exchange_declare(source, "fanout")
    forward(channel, f"{source}.last", target)
    forward(channel, f"{source}.first", "", **{"x-dead-letter-routing-key": f"{source}.last"})
    channel.queue_bind(f"{source}.first", source)


ROUTES = [by_exchange_binding, by_alternate, by_dead_letter, by_delay, by_header_of_a_dead_letter, by_letter_to_a_queue]
DELAY = {"x-delay": 1}


@pytest.fixture
def free(node):
    """The user may do everything. The exchange `payments` fills the queue `bank`."""
    with Tenant(Site(node, node)) as t:
        t.api.put(f"/permissions/{t.vhost}/tenant", EVERYTHING)
        t.queue("bank")
        for exchange in "payments", "payroll":
            t.admin.exchange_declare(exchange, "fanout")
        t.admin.queue_bind("bank", "payments")
        yield t


def withdraw(t):
    """Returns the output of the command."""
    others = "^(?!payments|payroll|bank)"
    return ctl(t.site.home.server, "set_permissions", "-p", t.vhost, "tenant", others, others, others)


def take(t, queue):
    with refusals_as_denied():
        return t.channel().basic_get(queue, auto_ack=True)[2]


@pytest.mark.parametrize("route", ROUTES)
def test_withdrawn_write_ends_only_the_publishes_of_the_author(free, route):
    t = free
    route(channel := confirming(t), "own", "payments")
    route(t.admin, "given", "payments")
    publish(channel, "own", "k", **DELAY)
    assert withdraw(t).count("to exchange 'payments': the user may not write") == 1
    with pytest.raises(Denied, match=r"through its .* to exchange 'payments'"):
        publish(channel, "own", "k", **DELAY)
    publish(confirming(t), "given", "k", **DELAY)
    publish(t.admin, "own", "k", **DELAY)
    until(lambda: count(t, "bank") == 3, "the accepted messages arrive")


@pytest.mark.parametrize("route", ROUTES)
def test_withdrawn_read_ends_only_the_reads_of_the_author(free, route):
    t = free
    for builder, name in (t.channel(), "own"), (t.admin, "given"):
        builder.exchange_declare(f"{name}.end", "fanout")
        builder.queue_declare(name, durable=True)
        builder.queue_bind(name, f"{name}.end")
        route(builder, name, f"{name}.end")
        builder.exchange_bind(name, "payroll")
    assert withdraw(t).count("binding from exchange 'payroll'") == 1
    publish(t.admin, "payroll", "k", **DELAY)
    until(lambda: count(t, "own") and count(t, "given"), "the message arrives")
    channel = t.channel()
    channel.queue_declare("new", durable=True)
    for request in lambda: take(t, "own"), lambda: channel.queue_bind("new", "own.end"), lambda: t.channel().exchange_delete("own"):
        with pytest.raises(Denied, match="through its binding from exchange 'payroll' to exchange 'own'"), refusals_as_denied():
            request()
    assert take(t, "given") == t.admin.basic_get("own")[2] == b"m"


@pytest.mark.parametrize(
    "kind, arguments, queue",
    [("x-delayed-message", {"x-delayed-type": "fanout"}, "amq.delayed.own"), ("x-recent-history", {}, "amq.history.own")],
)
def test_withdrawn_read_covers_the_queue_of_an_exchange(free, kind, arguments, queue):
    t = free
    (channel := t.channel()).exchange_declare("own", kind, arguments=arguments)
    channel.exchange_bind("own", "payroll")
    withdraw(t)
    publish(t.admin, "payroll", "k", **{"x-delay": 600_000})
    with pytest.raises(Denied, match=r"through its binding from exchange \W+payroll"):
        t.http("POST", f"/queues/%/{queue}/messages/search", {})


def test_held_delivery_is_not_rejected_into_a_withdrawn_route(free):
    t = free
    (channel := confirming(t)).queue_declare("held", durable=True, arguments={"x-dead-letter-exchange": "payments"})
    publish(channel, "", "held")
    channel.basic_get("held")
    withdraw(t)
    until(lambda: count(t, "held") == 1, "the channel closes, and its delivery returns")
    assert count(t, "bank") == 0


def test_administrator_confirms_a_binding_by_making_it_again(free):
    t = free
    (channel := t.channel()).exchange_declare("own", "direct")
    for key in "ab":
        channel.queue_bind("bank", "own", key)
    withdraw(t)
    t.admin.queue_bind("bank", "own", "a")
    publish(confirming(t), "own", "a")
    with pytest.raises(Denied, match="through its binding from exchange 'own' to queue 'bank'"):
        publish(confirming(t), "own", "b")
    assert count(t, "bank") == 1


def test_waiting_messages_get_no_way_into_a_withdrawn_route(free):
    t = free
    by_exchange_binding(channel := confirming(t), "old", "payments")
    channel.queue_declare("held", durable=True, arguments={"x-dead-letter-exchange": "old"})
    channel.exchange_declare("spare", "fanout")
    by_dead_letter(channel, "own", "spare")
    publish(channel, "", "held")
    withdraw(t)
    for request in (
        lambda it: it.basic_get("held"),
        lambda it: it.exchange_bind("old", "spare"),
        lambda it: by_alternate(it, "new", "old"),
        lambda it: forward(it, "new", "old"),
    ):
        with pytest.raises(Denied, match="through its binding from exchange 'old'"), refusals_as_denied():
            request(t.channel())
    # The connection caches this route.
    publish(channel, "own", "k")
    t.admin.exchange_bind("old", "spare")
    with pytest.raises(Denied):
        publish(channel, "own", "k")


def test_commit_and_job_do_not_pass_a_withdrawn_route(free):
    t = free
    by_exchange_binding(channel := t.channel(), "own", "payments")
    t.queue("q")
    publish(t.admin, "", "q")
    channel.tx_select()
    publish(channel, "own", "k")
    channel.queue_declare("q", passive=True)
    withdraw(t)
    with pytest.raises(Denied, match="through its binding"), refusals_as_denied():
        channel.tx_commit()
    with pytest.raises(Denied, match="through its binding"):
        job(t, "move", destination={"exchange": "own", "routing_key": "k"})
    assert (count(t, "bank"), count(t, "q")) == (0, 1)


@pytest.mark.parametrize("route", [by_exchange_binding, by_alternate])
def test_narrowed_topic_permission_keeps_the_messages_of_others(free, route):
    t = free
    route(t.channel(), "own", "amq.topic")
    assert "only some keys" in ctl(t.site.home.server, "set_topic_permissions", "-p", t.vhost, "tenant", "amq.topic", "^a$", ".*")
    with pytest.raises(Denied, match="topic 'b' .* through its"):
        publish(confirming(t), "own", "b")
    publish(t.admin, "own", "b")
    assert count(t) == 1


def test_routes_of_a_deleted_user_keep_working(node):
    with Tenant(Site(node, node, user="leaver")) as t:
        t.api.put("/users/leaver", {"password": "secret", "tags": ""})
        t.api.put(f"/permissions/{t.vhost}/leaver", EVERYTHING)
        by_dead_letter(channel := t.channel(), "own", "amq.fanout")
        channel.queue_bind("seen", "amq.fanout")
        t.api.delete("/users/leaver")
        publish(t.admin, "own", "k")
        until(lambda: count(t) == 1, "the message arrives")


@pytest.mark.parametrize("exchange", ["amq.topic", "OTHER"])
def test_backend_is_asked_for_the_key_of_a_dead_letter(node, exchange):
    with Tenant(Site(node, node, "service", user="web")) as t:
        t.names |= {"OTHER": "OTHER", "QUEUE": "*"}
        by_exchange_binding(t.admin, "OTHER", "amq.topic")
        t.grant(["configure QUEUE", "read QUEUE", "write QUEUE", "write KEY"])
        for queue in "ab":
            forward(t.channel(), queue, exchange)
        publish(confirming(t), "", "a")
        for key, headers in ("b", {}), ("a", {"BCC": ["b"]}):
            with pytest.raises(Denied, match="topic 'b' .* dead-letter route"):
                publish(confirming(t), "", key, **headers)
        until(lambda: count(t) == 1, "the allowed letter arrives")


def test_backend_is_asked_for_the_routes_of_its_user(node):
    with Tenant(Site(node, node, "service", user="web")) as t:
        t.names["OTHER"] = "amq.fanout"
        t.queue("q")
        t.grant(["read OTHER", "write QUEUE"])
        t.channel().queue_bind("q", "amq.fanout")
        t.grant(["write OTHER", "read QUEUE"])
        for request in lambda: publish(confirming(t), "amq.fanout", "k"), lambda: take(t, "q"):
            with pytest.raises(Denied, match="through its binding"):
                request()


@pytest.mark.parametrize("exchange", [EVENTS, LOG])
def test_events_and_log_lines_need_a_tag(node, exchange):
    def set_tags(tags):
        assert node.api.put("/users/reader", {"password": "secret", "tags": tags}).status < 300

    set_tags("management,policymaker")
    node.api.put("/permissions/%2F/reader", EVERYTHING)
    login = pika.PlainCredentials("reader", "secret")
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", node.server.port, credentials=login)) as connection:
        connection.channel().queue_declare(queue := exchange.removeprefix("amq."), durable=True)
        for request in lambda it: it.queue_bind(queue, exchange, "#"), lambda it: it.exchange_bind("amq.fanout", exchange, "#"):
            with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="needs the tag monitoring"):
                request(connection.channel())
        set_tags("monitoring")
        (channel := connection.channel()).queue_bind(queue, exchange, "#")
        deliveries = channel.consume(queue, auto_ack=True, inactivity_timeout=0)
        node.connect().close()
        until(lambda: next(deliveries)[0], "a message arrives")
        set_tags("management")
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="needs the tag monitoring"):
            until(lambda: next(deliveries) is None, "the channel is closed")
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="needs the tag monitoring"):
            connection.channel().basic_get(queue)
    assert node.api.user("reader").get(f"/queues/%2F/{queue}/peek").status in (400, 401, 403)
    node.api.delete(f"/queues/%2F/{queue}")


def test_firehose_shows_no_refused_topic(t):
    t.queue("q")
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="shows all topics"):
        t.channel().queue_bind("q", TRACE, "#")
    t.api.delete(f"/topic-permissions/{t.vhost}/tenant")
    t.channel().queue_bind("q", TRACE, "#")


@pytest.mark.parametrize("pattern, allowed, refused", [(r"^\w+$", "a_1", "é"), ("^[a[bc]]$", "b]", "b"), (r"\<a", "<a", "a"), ("^..$", "é", "éé"), (r"^a\h$", "a ", "af")])
def test_pattern_means_what_it_means_in_rabbitmq(t, pattern, allowed, refused):
    t.api.put(f"/permissions/{t.vhost}/tenant", EVERYTHING | {"configure": pattern})
    t.api.put(f"/topic-permissions/{t.vhost}/tenant", {"exchange": "amq.topic", "write": pattern, "read": ""})
    t.api.put(f"/policies/{t.vhost}/p", {"pattern": pattern, "definition": {"max-length": 1}})
    for request in lambda it, name: it.queue_declare(name, durable=True), lambda it, name: it.basic_publish("amq.topic", name, b""):
        request(channel := confirming(t), allowed)
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="refused for user"):
            request(channel, refused)
    t.queue(refused)
    listed = json.loads(ctl(t.site.home.server, "-q", "list_queues", "-p", t.vhost, "name", "policy", "--formatter", "json"))
    assert {queue["name"] for queue in listed if queue["policy"]} & {allowed, refused} == {allowed}


def test_pattern_that_rabbitmq_refuses_is_refused(t):
    assert t.api.put(f"/permissions/{t.vhost}/tenant", EVERYTHING | {"read": r"\u0061"}).status == 400
    assert t.api.put(f"/policies/{t.vhost}/p", {"pattern": r"\u0061", "definition": {"max-length": 1}}).status == 400
