"""Open connections lose the permissions that a backend refuses, and keep them while it fails."""

import threading
from contextlib import closing

import pytest
from harness.federation import until
from harness.logins import Node, broker, code, service_settings, web_service
from harness.management import DEADLINE_S, Three

pytestmark = pytest.mark.leveret_only


class Service:
    """Gives `reply`, unless `special` has one for the resource's name or for the path."""

    def __init__(self):
        self.reply, self.special = (200, "allow"), {}
        self.asked, self.answering = threading.Event(), threading.Event()
        self.answering.set()

    def __call__(self, request):
        self.asked.set()
        self.answering.wait(DEADLINE_S * 4)
        return self.special.get(request.parameters.get("name", request.route), self.reply)


@pytest.fixture
def service():
    service = Service()
    with web_service(service) as url:
        service.settings = {"auth_backends.2": "http", "auth_http.request_timeout": 60_000, **service_settings(url)}
        yield service
        service.answering.set()


@pytest.fixture
def node(launch, service):
    with broker(launch, {**service.settings, "leveret.worker_threads": 8}) as node:
        yield node


def consumer(wire, queue):
    """A channel that holds an unacknowledged message of `queue`."""
    ch = wire.channel()
    ch.confirm()
    ch.put(ch.declare(queue, durable=True).queue, b"held", delivery_mode=2)
    ch.consume(queue, no_ack=False)
    ch.deliveries(1)
    return ch


def test_refusal_stops_consumers_publishers_and_connections(node, service):
    wire = node.open("app", "pw")
    revoked, kept = consumer(wire, "revoked"), consumer(wire, "kept")
    service.special = {"revoked": (200, "deny"), "amq.default": (200, "deny"), "kept": (500, "")}
    node.ctl("clear_auth_backend_cache")
    assert code(revoked.next) == 403
    admin = node.open("guest", "guest").channel()
    assert admin.bodies("revoked") == [b"held"]
    admin.publish("", "kept", b"next")
    assert kept.next().body == b"next"
    assert code(lambda: kept.put("kept", b"")) == 403
    service.special = {"/vhost": (200, "deny")}
    node.ctl("clear_auth_backend_cache")
    assert code(lambda: wire.next(0)) == 530


@pytest.mark.parametrize("reply", [(503, "deny"), (200, "<html>"), None], ids=["503", "nonsense", "closed"])
def test_outage_keeps_decisions_and_admits_nothing_new(node, service, reply):
    wire = node.open("app", "pw")
    receiver, sender = consumer(wire, "q"), wire.channel()
    sender.confirm()
    service.reply = reply
    for _ in range(3):
        assert [node.login("app", "pw"), code(lambda: wire.channel().declare("new"))] == [403, 403]
        sender.put("q", b"more")
        assert receiver.next().body == b"more"
        failed = node.backend("http")["failed"]
        node.ctl("clear_auth_backend_cache")
        until(lambda failed=failed: node.backend("http")["failed"] > failed, "the recheck has failed")
    until(lambda: "open connections keep their permissions" in node.server.log(), "the outage is logged")
    service.reply, service.special = (200, "allow"), {"q": (200, "deny")}
    node.ctl("clear_auth_backend_cache")
    assert code(receiver.next) == 403


def test_silent_backend_does_not_pause_a_client(node, service):
    ch = consumer(node.open("app", "pw"), "q")
    service.answering.clear()
    service.asked.clear()
    node.ctl("clear_auth_backend_cache")
    assert service.asked.wait(DEADLINE_S)
    ch.put("another-route", b"")
    assert node.backend("http")["failed"] == 0


def test_rechecks_run_by_themselves(node, service):
    ch = consumer(node.open("app", "pw"), "q")
    service.special = {"q": (200, "deny")}
    assert code(lambda: ch.next(timeout=120)) == 403


def test_revoked_consumer_returns_its_message_in_a_cluster(pytestconfig, service, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as cluster:
        for server in cluster.nodes:
            server.settings.update({"auth_backends.1": "internal", "leveret.worker_threads": 8, **service.settings})
        cluster.start().whole()
        killed, serving, other = (Node(cluster.managed(at)) for at in range(3))
        ch = consumer(serving.open("app", "pw"), "q")
        killed.server.kill()
        service.special = {"q": (200, "deny")}
        other.ctl("clear_auth_backend_cache")
        assert code(ch.next) == 403
        admin = other.open("guest", "guest").channel()
        assert until(lambda: admin.bodies("q"), "the message is requeued") == [b"held"]
