"""A renewed login is checked alike in every protocol and for every source of permissions. So are the requests that change nothing."""

from contextlib import suppress

import pika
import proton
import proton.reactor
import pytest
from harness.access import SERVICE_GRANTS, Denied, Site, Tenant, refusals_as_denied
from harness.federation import until
from harness.logins import token
from harness.protocols import start_with_protocols
from harness.stream_wire import Key, StreamError, string
from test_access_rules import SETTINGS, add_user, external, node, service, three  # noqa: F401 (fixtures)

pytestmark = pytest.mark.leveret_only
READ, WRITE = ["read QUEUE"], ["write amq.default", "write OTHER"]
USERS = {"stored": "tenant", "service": "web", "token": "tom"}


class Amqp091:
    """Each client consumes from `q` and publishes to `other`."""

    def __init__(self, t):
        self.t, self.consumer = t, t.channel()
        self.consumer.basic_consume("q", print)
        self.publisher = self.consumer.connection.channel()
        self.publisher.confirm_delivery()

    def renew(self):
        self.publisher.connection.update_secret(self.t.secret, "test")

    def publish(self):
        self.publisher.basic_publish("", "other", b"m")


class Amqp10:
    def __init__(self, t):
        self.t, self.connection = t, t.amqp10()
        self.consumer = self.connection.create_receiver("/queues/q")
        self.publisher = self.connection.create_sender("/queues/other")

    def renew(self):
        # A consumer that has lost its permission ends the session.
        with suppress(proton.LinkException):
            self.t.manage("PUT", "/auth/tokens", self.t.secret.encode(), self.connection)

    def publish(self):
        delivery = self.publisher.send(proton.Message(b"m"), error_states=[])
        if delivery.remote_state == proton.Delivery.REJECTED:
            raise proton.LinkException(delivery.remote.condition.name)


class Stream:
    def __init__(self, t):
        self.t, self.wire = t, t.stream()
        self.wire.subscribe("q")
        self.wire.declare_publisher("other")

    def renew(self):
        self.wire.authenticate(self.t.site.user, self.t.secret, "EXTERNAL" if self.t.site.identity else "PLAIN")

    def publish(self):
        try:
            self.wire.publish(b"m")
        except StreamError as error:
            assert error.code.name == "NO_PUBLISHER"
            raise Denied(error) from error


def consumers(t):
    return t.admin.queue_declare("q", passive=True).method.consumer_count


def start(t, kind):
    for name in "q", "other":
        t.admin.queue_declare(name, durable=True, arguments={"x-queue-type": "stream"} if kind is Stream else {})
    t.grant(READ + WRITE)
    client = kind(t)
    client.publish()
    until(lambda: consumers(t) == 1, "the consumer runs")
    return client


def renew_after_each_loss(site, kind):
    with Tenant(site) as t:
        client = start(t, kind)
        client.renew()
        client.publish()
        assert consumers(t) == 1
        t.grant(WRITE)
        # A stored user's consumer ends without a renewal.
        if site.source != "stored":
            client.renew()
        until(lambda: consumers(t) == 0, "the consumer ends")
    with Tenant(site) as t:
        client = start(t, kind)
        t.grant(READ)
        client.renew()
        assert consumers(t) == 1
        with pytest.raises(Denied), refusals_as_denied():
            client.publish()
    if site.source == "stored":
        return
    with Tenant(site) as t:
        client = start(t, kind)
        if site.source == "service":
            del SERVICE_GRANTS[site.user]
        else:
            t.secret = token("read:elsewhere/*")
        # The web service refuses the user altogether.
        refusal = "LOGIN_FAILED" if (site.source, kind) == ("service", Stream) else "VHOST_REFUSED|access to vhost"
        with pytest.raises((StreamError, pika.exceptions.ConnectionClosedByBroker, proton.ConnectionException), match=refusal):
            client.renew()
        until(lambda: consumers(t) == 0, "the consumer ends with its connection")


each_protocol = pytest.mark.parametrize("kind", [Amqp091, Amqp10, Stream])
each_source = pytest.mark.parametrize("source", USERS)


def site_of(external, source):  # noqa: F811
    return Site(external[0], external[0], source, user=USERS[source])


@each_protocol
def test_renewal_without_backends(node, kind):  # noqa: F811
    renew_after_each_loss(Site(node, node), kind)


@each_protocol
@each_source
def test_renewal_with_backends(external, source, kind):  # noqa: F811
    renew_after_each_loss(site_of(external, source), kind)


@each_protocol
def test_renewal_through_another_node(three, kind):  # noqa: F811
    renew_after_each_loss(Site(three.managed(0), three.managed(1)), kind)


def test_renewal_with_a_certificate(external):  # noqa: F811
    renew_after_each_loss(Site(external[0], external[0], "stored", *external[1:]), Stream)


@pytest.mark.parametrize(
    ("source", "login", "code"),
    [
        ("stored", ("tenant", "wrong"), "LOGIN_FAILED"),
        ("stored", ("guest", "guest"), "CHANGED_USER"),
        ("stored", ("tenant", token("read:*/*", sub="bob")), "CHANGED_USER"),
        ("token", ("tom", token("read:*/*", sub="bob")), "CHANGED_USER"),
        ("token", ("", token("read:*/*", exp=1)), "LOGIN_FAILED"),
    ],
    ids=["wrong password", "other user", "token of another user", "other subject", "expired token"],
)
def test_repeated_stream_login_is_verified_like_the_first(external, source, login, code):  # noqa: F811
    with Tenant(site_of(external, source)) as t:
        client = start(t, Stream)
        with pytest.raises(StreamError, match=code):
            client.wire.authenticate(*login)
        until(lambda: consumers(t) == 0, "the consumer ends with its connection")


class Volatile(proton.reactor.LinkOption):
    def apply(self, link):
        link.snd_settle_mode, link.source.expiry_policy = link.SND_SETTLED, link.source.EXPIRE_WITH_LINK
        link.source.capabilities.put_object(proton.Array(proton.UNDESCRIBED, proton.Data.SYMBOL, proton.symbol("rabbitmq:volatile-queue")))


@each_source
def test_amqp10_reply_queue_needs_the_read_permission_also_after_a_renewal(external, source):  # noqa: F811
    with Tenant(site_of(external, source)) as t:
        t.names["QUEUE"] = "amq.rabbitmq.reply-to.*"
        t.grant(["configure QUEUE", "write QUEUE"])
        with pytest.raises(Denied), refusals_as_denied():
            t.amqp10().create_receiver(None, dynamic=True, options=Volatile())
        t.grant(READ)
        replies = (connection := t.amqp10()).create_receiver(None, credit=1, dynamic=True, options=Volatile())
        t.manage("PUT", "/auth/tokens", t.secret.encode(), connection)
        t.admin.basic_publish("", replies.link.remote_source.address.removeprefix("/queues/"), b"reply")
        assert bytes(replies.receive().body) == b"reply"
        t.grant([])
        if source != "stored":
            with suppress(proton.LinkException):
                t.manage("PUT", "/auth/tokens", t.secret.encode(), connection)
        connection.wait(lambda: replies.link.session.remote_condition)
        assert replies.link.session.remote_condition.name == "amqp:unauthorized-access"


BINDING = ["write QUEUE", "read EXCHANGE", "read KEY"]
# The permissions of each request with `rabbitmq-4.3`, whether the other modes need them too, and the request.
LOOKUPS = {
    "list bindings": (BINDING, False, lambda t: t.manage("GET", "/bindings?src=amq.topic&dstq=q&key=a")),
    "unbind with unknown arguments": (BINDING, True, lambda t: t.manage("DELETE", "/bindings/src=amq.topic;dstq=q;key=a;args=00")),
    "list partitions": (["read OTHER", "read QUEUE"], False, lambda t: t.stream().call(Key.PARTITIONS, string("other"))),
    "route": (["write OTHER", "write QUEUE"], False, lambda t: t.stream().call(Key.ROUTE, string("a"), string("other"))),
}


@pytest.fixture(scope="module")
def node_43(launch):
    with (started := start_with_protocols(launch, SETTINGS | {"leveret.compatibility": "rabbitmq-4.3"})).server:
        add_user(started)
        yield started


@pytest.mark.parametrize("lookup", LOOKUPS)
@pytest.mark.parametrize("mode", ["node", "node_43"])
def test_lookup_needs_the_permissions_of_its_mode(request, mode, lookup):
    (needs, is_always_checked, look_up), broker = LOOKUPS[lookup], request.getfixturevalue(mode)
    with Tenant(Site(broker, broker)) as t:
        assert t.api.put(f"/stream/super-streams/{t.vhost}/other", {"binding-keys": "a"}).status < 300
        t.names["QUEUE"] = "q" if needs is BINDING else "other-a"
        if mode == "node" and not is_always_checked:
            needs = []
        for missing in needs:
            # The other permission does not replace one to write.
            instead = [missing.replace("write", "read")] * missing.startswith("write")
            t.grant([need for need in needs if need != missing] + instead)
            with pytest.raises(Denied), refusals_as_denied():
                look_up(t)
        t.grant(needs)
        look_up(t)
