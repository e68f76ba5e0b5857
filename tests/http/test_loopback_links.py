"""A link that a policymaker sets does not log in as a local client."""

import pika
import pytest
from harness.bridge import until
from harness.management import start

pytestmark = pytest.mark.leveret_only

EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}
REFUSAL = "only an administrator's link may log in as a local client"


@pytest.fixture(scope="module")
def site(launch):
    """A node on which `maker` has only the virtual host `own`, and `guest` and `local` have `/`."""
    site = start(launch, "loopback-links", **{"loopback_users.local": "true"})
    site.api.put("/vhosts/own")
    for user, tags, vhost in (("maker", "policymaker", "own"), ("local", "", "%2F"), ("remote", "", "%2F")):
        assert site.api.put(f"/users/{user}", {"password": "secret", "tags": tags}).status == 201
        assert site.api.put(f"/permissions/{vhost}/{user}", EVERYTHING).status == 201
    yield site
    site.server.close()


@pytest.fixture
def secrets(site, name):
    """A queue of `/` with one message. Returns a function that counts its messages."""
    with site.connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare(name, durable=True)
        channel.basic_publish("", name, b"private", pika.BasicProperties(delivery_mode=2))
        yield lambda: channel.queue_declare(name, passive=True).method.message_count


def shovel(uri, queue, protocol="amqp091"):
    source = {"src-address": f"/queues/{queue}"} if protocol == "amqp10" else {"src-queue": queue}
    return {"src-uri": uri, "src-protocol": protocol, **source, "dest-uri": "amqp:///own", "dest-queue": queue}


@pytest.mark.parametrize(
    ("uri", "protocol"),
    [
        ("amqp://localhost:{port}", "amqp091"),
        ("amqp://guest@127.0.0.1:{port}/%2F?heartbeat=5", "amqp091"),
        ("amqp://guest:guest@0.0.0.0:{port}", "amqp091"),
        ("amqp://local:secret@[::ffff:127.0.0.1]:{port}", "amqp091"),
        ("amqp://127.0.0.1:{port}", "amqp10"),
        ("amqp://remote:secret@127.0.0.1:{port}?sasl=anon", "amqp10"),
    ],
)
def test_shovel_of_a_policymaker_is_no_local_client(site, name, secrets, uri, protocol):
    maker, path = site.api.user("maker"), f"/parameters/shovel/own/{name}"
    assert maker.put(path, {"value": shovel(uri.format(port=site.server.port), name, protocol)}).status == 201

    def is_refused():
        assert secrets() == 1
        return any(row["name"] == name and REFUSAL in str(row) for row in site.api.get("/shovels/own").json)

    until(is_refused)
    stored = maker.get(path).json["value"]
    assert maker.put(path, {"value": stored}).status == 204
    assert maker.get(path).json["value"] == stored
    maker.delete(path)


def test_local_protocol_of_a_policymaker_cannot_log_in_as_guest(site, name, secrets):
    maker, path = site.api.user("maker"), f"/parameters/shovel/own/{name}"
    answer = maker.put(path, {"value": shovel("amqp://anywhere", name, "local")})

    def is_refused():
        assert secrets() == 1
        return REFUSAL in str(answer.json if answer.status == 400 else site.api.get("/shovels/own").json)

    until(is_refused)
    maker.delete(path)


def test_federation_link_of_a_policymaker_stays_confined_after_an_export_and_import(site, name, secrets):
    maker, path = site.api.user("maker"), f"/parameters/federation-upstream/own/{name}"
    uri = f"amqp://127.0.0.1:{site.server.port}/%2F"
    assert "needs the parameter" in maker.put(path, {"value": {"uri": uri + "?heartbeat=5#"}}).json["reason"]
    assert maker.put(path, {"value": {"uri": [uri]}}).status == 201
    exported = site.api.get("/definitions").json
    maker.delete(path)
    assert site.api.post("/definitions", exported).status < 300
    assert maker.put(f"/queues/own/{name}", {"durable": True}).status == 201
    assert maker.put(f"/policies/own/{name}", {"pattern": name, "definition": {"federation-upstream": name}}).status == 201
    site.api.eventually("/federation-links/own", lambda links: REFUSAL in str(links))
    assert secrets() == 1
    maker.delete(path)


@pytest.mark.parametrize(("author", "login"), [(("guest", "guest"), ""), (("maker", "secret"), "remote:secret@")])
def test_administrator_and_users_of_other_hosts_may_use_loopback(site, name, secrets, author, login):
    api, path = site.api.user(*author), f"/parameters/shovel/own/{name}"
    value = shovel(f"amqp://{login}127.0.0.1:{site.server.port}", name)
    assert api.put(path, {"value": value}).status == 201
    until(lambda: secrets() == 0)
    assert api.get(path).json["value"]["src-uri"] == value["src-uri"]
    api.delete(path)
