"""Logins with tokens and through the HTTP backend, against a web service on loopback."""

import json
import socketserver
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

import pytest
from harness.authority import Authority
from harness.cluster import ctl
from harness.federation import until
from harness.directory import ALLOW_ALL
from harness.logins import KEY, Node, broker, certificate_settings, code, encoded, running, service_settings, token
from harness.management import DEADLINE_S, Three
from harness.servers import free_port
from wire import Wire

USER, PASSWORD = "ann&x=1 ü", "pass-w0rd"


class Service(BaseHTTPRequestHandler):
    """Knows one user, who may use `/`, the names that start with `ann` or `amq.`, and the routing key `ann`."""

    def do_POST(self):
        asked = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode(), keep_blank_values=True))
        self.server.asked.append((self.path, asked))
        if asked["username"] == "slow":
            self.server.holding.set()
            self.server.release.wait(DEADLINE_S)
        allowed = asked["username"] == USER and {
            "/user": asked.get("password", PASSWORD) == PASSWORD,
            "/vhost": asked.get("vhost") == "/",
            "/resource": asked.get("name", "").startswith(("ann", "amq.")),
            "/topic": asked.get("routing_key") == "ann",
        }[self.path]
        self.send_response(500 if asked.get("name") == "broken" else 200)
        self.end_headers()
        self.wfile.write(b"deny" if not allowed else b"allow policymaker" if self.path == "/user" else b"allow")

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def service():
    with running(ThreadingHTTPServer(("127.0.0.1", 0), Service)) as server:
        server.asked, server.holding, server.release = [], threading.Event(), threading.Event()
        yield server


def paths(port):
    return service_settings(f"http://127.0.0.1:{port}")


@pytest.fixture(scope="module")
def settings(service, tmp_path_factory):
    key = tmp_path_factory.mktemp("keys") / "k.json"
    key.write_text(json.dumps({"kty": "oct", "k": encoded(KEY)}))
    return {
        "auth_backends.2": "oauth2",
        "auth_oauth2.resource_server_id": "mq",
        "auth_oauth2.signing_keys.k": key,
        "auth_backends.3": "cache",
        "auth_cache.cached_backend": "http",
        "auth_cache.cache_ttl": 3_600_000,
        "auth_http.http_method": "post",
        "auth_http.request_timeout": 60_000,
        "handshake_timeout": 120_000,
        **paths(service.server_port),
    }


@pytest.fixture(scope="module")
def node(launch, settings):
    with broker(launch, settings) as node:
        node.api.put("/vhosts/other")
        yield node
        if node.is_leveret:
            assert "eyJ" not in node.server.log() and PASSWORD not in node.server.log()


def test_web_service_decides_every_amqp_permission(node):
    assert [node.login(USER, PASSWORD + "x"), node.login(USER, PASSWORD, "other")] == [403, 530]
    wire = node.open(USER, PASSWORD)
    ch = wire.channel()
    ch.confirm()
    ch.declare("ann-1")
    assert ch.declare().queue != ch.declare().queue
    ch.bind("ann-1", "amq.topic", "ann")
    ch.publish("amq.topic", "ann", b"one")
    ch.settled()
    assert ch.bodies("ann-1") == [b"one"]
    for action in (
        lambda ch: ch.declare("bob"),
        lambda ch: ch.declare("ann-2", arguments={"x-dead-letter-exchange": "bob"}),
        lambda ch: ch.exchange("bob"),
        lambda ch: ch.exchange("ann-x", arguments={"alternate-exchange": "bob"}),
        lambda ch: ch.call("queue.purge", queue="bob"),
        lambda ch: ch.bind("ann-1", "amq.topic", "bob"),
        lambda ch: ch.consume("bob"),
        lambda ch: ch.get("bob"),
        lambda ch: ch.delete("bob"),
        lambda ch: (ch.publish("amq.topic", "bob"), ch.next()),
    ):
        assert code(lambda action=action: action(wire.channel())) == 403
    wire.close()


def test_web_service_decides_for_the_http_api(node):
    api = node.api.user(USER, PASSWORD)
    assert api.get("/whoami").json == {"name": USER, "tags": ["policymaker"], "is_internal_user": False}
    assert [vhost["name"] for vhost in api.get("/vhosts").json] == ["/"]
    assert [api.put(f"/queues/{path}").status for path in ("%2F/ann-3", "%2F/bob", "other/ann")] == [201, 401, 401]
    assert node.api.user(USER, PASSWORD + "x").get("/whoami").status == 401


@pytest.mark.leveret_only
def test_web_service_decides_for_message_jobs(node):
    api, path = node.api.user(USER, PASSWORD), "/queues/%2F/ann-letters"
    assert api.put(path).status == api.put("/exchanges/%2F/ann-sorter", {"type": "fanout"}).status == 201
    assert api.post("/queues/%2F/bob/messages/search").status == 401
    assert api.post(f"{path}/messages/jobs", {"action": "move", "destination": {"exchange": "bob"}}).status == 401
    job = api.post(f"{path}/messages/jobs", {"action": "move", "destination": {"exchange": "ann-sorter"}}).json
    assert api.eventually(f"{path}/messages/jobs/{job['id']}", lambda job: job["ended_at"])["state"] == "done"


@pytest.mark.leveret_only
def test_web_service_decides_for_links(node):
    api = node.api.user(USER, PASSWORD)
    shovel = {"src-uri": "amqp:///other", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
    assert "may not connect" in api.put("/parameters/shovel/%2F/s", {"value": shovel}).json["reason"]
    upstream = {"value": {"uri": "amqp:///other"}}
    assert "may not connect" in api.put("/parameters/federation-upstream/%2F/u", upstream).json["reason"]


@pytest.mark.leveret_only
def test_cache_answers_until_it_is_cleared(node, service):
    assert node.login(USER, PASSWORD) == 200
    service.asked.clear()
    assert (node.login(USER, PASSWORD), service.asked) == (200, [])
    node.ctl("clear_auth_backend_cache")
    node.ctl("authenticate_user", USER, PASSWORD)
    assert service.asked == [("/user", {"username": USER, "password": PASSWORD})]


@pytest.mark.leveret_only
def test_backend_in_use_is_an_enabled_plugin(node):
    status = ctl(node.server, "status")
    assert [n for n in ("cache", "http", "ldap", "oauth2") if f"_auth_backend_{n}" not in status] == ["ldap"]
    listed = json.loads(ctl(node.server, "status", "--formatter", "json"))["active_plugins"]
    assert node.api.get("/nodes").json[0]["enabled_plugins"] == listed


@pytest.mark.leveret_only
def test_failure_is_refused_and_reported(node):
    wire = node.open(USER, PASSWORD)
    assert code(lambda: wire.channel().declare("broken")) == 403
    assert "status 500" in node.backend("http")["failure"] and "status 500" in ctl(node.server, "list_auth_backends")
    assert 'leveret_auth_backend_failing{backend="http"} 1' in node.metrics.send("GET", "/metrics").body.decode()
    assert "auth_backend_failing" in [finding["kind"] for finding in node.api.get("/doctor").json["findings"]]
    wire.channel().declare("ann-4")
    assert node.backend("http")["failure"] is None
    wire.close()


@pytest.mark.leveret_only
def test_slow_backend_holds_up_no_other_login(node, service):
    with ThreadPoolExecutor(12) as pool:
        slow = [pool.submit(node.login, "slow", "x") for _ in range(2)]
        slow += [pool.submit(lambda: node.api.user("slow").get("/whoami").status) for _ in range(10)]
        try:
            assert service.holding.wait(DEADLINE_S)
            logins = [("guest", "guest"), ("", token("read:*/*")), (USER, PASSWORD)]
            assert [node.login(*login) for login in logins] == [200] * 3
            assert node.api.get("/overview").status == 200
            assert not any(login.done() for login in slow)
        finally:
            service.release.set()
        assert [login.result() for login in slow] == [403] * 2 + [401] * 10


def test_tokens_log_in_with_their_scopes(node):
    scopes = ("configure:%2F/{sub}-*", "tag:management")
    for bad in (token(*scopes, exp=1), token(*scopes, alg="none"), token(*scopes, aud="other")):
        assert (node.login(bad, bad), node.bearer(bad, "GET", "/whoami").status) == (403, 401)
    good = token(*scopes, padding="x" * (10_000 if node.is_leveret else 1000))
    assert [node.login("", good), node.login("", good, "other")] == [200, 530]
    assert node.bearer(good, "GET", "/whoami").json["name"] == "tom"
    assert [node.bearer(good, "PUT", f"/queues/%2F/{name}", {}).status for name in ("tom-1", "bob")] == [201, 401]
    # A stored user of the same name lends a token no permission.
    assert node.login("", token(sub="guest")) == 530
    guest = token("tag:policymaker", "read:other/none", sub="guest")
    assert [vhost["name"] for vhost in node.bearer(guest, "GET", "/vhosts").json] == ["other"]
    assert node.bearer(guest, "GET", "/queues").json == []
    assert node.bearer(guest, "GET", "/users").status == 401
    assert not node.is_leveret or node.bearer(guest, "GET", "/queues/%2F/tom-1/peek").status == 401


def update(wire, secret):
    return code(lambda: wire.call(0, "connection.update-secret", new_secret=secret, reason="test"))


def test_update_secret_replaces_the_permissions(node):
    wire = node.open("", token("configure:*/*", "read:*/*", "write:*/*"))
    consumer, publisher = wire.channel(), wire.channel()
    publisher.confirm()
    consumer.consume(consumer.declare("tom-2").queue)
    publisher.put("nowhere", b"")
    assert update(wire, token("configure:*/*")) == 200
    if node.is_leveret:
        assert [code(consumer.next), code(lambda: publisher.put("nowhere", b""))] == [403, 403]
    assert code(lambda: wire.channel().get("tom-2")) == 403
    wire.channel().declare("tom-2")
    wire.close()
    stricter = [token("read:*/*", exp=1), token("read:other/*")] if node.is_leveret else []
    for bad in (token("read:*/*", sub="bob"), "password", *stricter):
        assert update(node.open("", token("read:*/*")), bad) == 530


def test_connection_closes_when_its_token_expires_unless_it_is_renewed(node):
    expires = int(time.time()) + 6
    renewed, left = (node.open("", token("configure:*/*", exp=expires + ahead)) for ahead in (0, 1))
    assert update(renewed, token("configure:*/*")) == 200
    if node.is_leveret:
        assert code(lambda: left.next(0, timeout=DEADLINE_S)) == 320
    else:
        until(lambda: code(lambda: left.channel().declare()) == 403, "RabbitMQ refuses the expired token")
    assert time.time() > expires
    renewed.channel().declare("tom-3")
    renewed.close()


@pytest.mark.parametrize("backend", ["http", "ldap", "oauth2"])
@pytest.mark.leveret_only
def test_backend_that_is_down_silent_or_wrong_refuses_in_time(launch, backend):
    class Faulty(socketserver.BaseRequestHandler):
        def handle(self):
            self.request.recv(65536)
            self.request.sendall(self.server.reply)
            self.request.recv(1)

    port = free_port()
    settings = {
        "auth_backends.2": backend,
        **paths(port),
        "auth_http.request_timeout": 500,
        "auth_ldap.servers.1": "127.0.0.1",
        "auth_ldap.port": port,
        "auth_ldap.timeout": 500,
        **ALLOW_ALL,
        "auth_oauth2.resource_server_id": "mq",
        "auth_oauth2.jwks_uri": f"http://127.0.0.1:{port}/keys",
    }
    replies = [b"", b"\x30\x00", b"\x30\x84\x7f\xff\xff\xff", b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nmaybe"]
    with broker(launch, settings) as node:
        # A refusal with 403 shows that the backend's timeout came before that of the handshake.
        assert code(lambda: Wire.tuned(node.address("ann", token()))) == 403
        with running(socketserver.ThreadingTCPServer(("127.0.0.1", port), Faulty)) as server:
            for server.reply in replies:
                assert code(lambda: Wire.tuned(node.address("ann", token()))) == 403
        assert node.backend(backend)["failed"] == 1 + len(replies)
        assert "eyJ" not in node.server.log()


def test_web_service_authorizes_a_stored_user(launch, service):
    chain = {"auth_backends.1.authz": "http", "auth_backends.2": "internal"}
    with broker(launch, {**chain, **paths(service.server_port), "auth_http.http_method": "post"}) as node:
        node.ctl("add_user", USER, PASSWORD)
        node.ctl("set_user_tags", USER, "monitoring")
        node.ctl("add_vhost", "other")
        node.ctl("set_permissions", "-p", "other", USER, ".*", ".*", ".*")
        assert [node.login(USER, "wrong"), node.login(USER, PASSWORD, "other")] == [403, 530]
        wire = node.open(USER, PASSWORD)
        assert [code(lambda n=n: wire.channel().declare(n)) for n in ("ann", "bob")] == [200, 403]
        api = node.api.user(USER, PASSWORD)
        assert api.get("/whoami").json["tags"] == ["monitoring"]
        if node.is_leveret:
            asked = [{"v": 1, "verb": "doctor", "options": {"vhost": vhost}} for vhost in ("/", "other")]
            assert ["ok" in api.post("/ctl", request).json for request in asked] == [True, False]


def test_certificate_logs_in_through_a_backend(launch, settings, service, tmp_path):
    authority = Authority(tmp_path, "clients")
    with broker(launch, {**settings, **certificate_settings(authority), "ssl_cert_login_from": "common_name"}) as node:

        def opened(name):
            return node.open_with_certificate(authority, f"/CN={name}")

        service.asked.clear()
        wire = opened(USER)
        assert service.asked[0] == ("/user", {"username": USER})
        assert [code(lambda n=n: wire.channel().declare(n)) for n in ("ann", "bob")] == [200, 403]
        assert [code(lambda n=n: opened(n)) for n in ("bob", "rmq-internal")] == [403, 403]
        # The cached login without a password admits no password.
        assert [node.login(USER, wrong) for wrong in ("wrong", "")] == [403, 403]
        assert service.asked[-1] == ("/user", {"username": USER, "password": ""})


@pytest.mark.leveret_only
def test_logins_work_on_every_node_and_after_a_kill(pytestconfig, settings, service, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as cluster:
        for server in cluster.nodes:
            server.settings.update({"auth_backends.1": "internal", **settings})
        cluster.start().whole()
        nodes = [Node(cluster.managed(at)) for at in range(3)]
        logins = [(USER, PASSWORD), ("", token(*(f"{it}:%2F/a*" for it in ("configure", "write", "read"))))]
        for _ in range(2):
            service.asked.clear()
            assert [node.login(USER, PASSWORD) for node in nodes * 2] == [200] * 6
            assert [path for path, _ in service.asked].count("/user") == 3
            ctl(nodes[0].server, "clear_auth_backend_cache")
        for login in logins:
            with closing(nodes[0].open(*login)) as wire:
                ch = wire.channel()
                ch.confirm()
                ch.put(ch.declare("ann", durable=True).queue, b"kept", delivery_mode=2)
        wires = [node.open(*login) for node, login in zip(nodes[1:], logins, strict=True)]
        nodes[0].server.kill()
        for wire in wires:
            assert wire.channel().get("ann").body == b"kept"
            assert code(lambda wire=wire: wire.channel().declare("bob")) == 403
        for node in nodes[1:]:
            assert [node.login(*login) for login in (*logins, (USER, "wrong"), ("", token(exp=1)))] == [200, 200, 403, 403]
            assert node.api.user(USER, PASSWORD).put("/queues/%2F/ann", {"durable": True}).status == 204
        cluster.start()
        assert [nodes[0].login(*login) for login in logins] == [200, 200]


def test_changed_signing_key_file_is_reloaded(launch, tmp_path):
    key = tmp_path / "key.json"
    key.write_text(json.dumps({"kty": "oct", "k": encoded(KEY[::-1])}))
    settings = {"auth_backends.1": "internal", "auth_backends.2": "oauth2", "auth_oauth2.resource_server_id": "mq"}
    with broker(launch, {**settings, "auth_oauth2.signing_keys.k": key, "leveret.tls_reload_interval": 50}) as node:
        assert node.login("", token("read:*/*")) != 200
        key.write_text(json.dumps({"kty": "oct", "k": encoded(KEY)}))
        until(lambda: "reloaded the token signing keys" in node.server.log(), "the key is reloaded")
        assert node.login("", token("read:*/*")) == 200
