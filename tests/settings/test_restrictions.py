"""A configured restriction is enforced, or stops the start with its name."""

import json
import shlex
import socket
import ssl
import subprocess

import pika
import pytest
from harness.cluster import Cluster
from harness.management import Api, start
from harness.servers import Leveret, StartFailed, free_port
from wire import DEADLINE_S

pytestmark = pytest.mark.leveret_only

LONG = "twelve-bytes"
SETTINGS = {
    "prometheus.authentication.enabled": "true",
    "management.restrictions.operator_policy_changes.disabled": "true",
    "management.restrictions.quorum_queue_replica_operations.disabled": "true",
    "management.require_auth_for_api_reference": "true",
    "management.login_session_timeout": 5,
    "management.http.max_body_size": 1000,
    "management.http.hide_allow_header": "true",
    "management.hsts.policy": "max-age=60",
    "credential_validator.validation_backend": "rabbit_credential_validator_min_password_length",
    "credential_validator.min_length": 12,
    "password_hashing_module": "rabbit_password_hashing_sha512",
    "default_limits.vhosts.1.pattern": "^tenant",
    "default_limits.vhosts.1.max_queues": 1,
    "default_limits.vhosts.2.max_connections": 50,
    "default_policies.operator.cap.vhost_pattern": "^tenant",
    "default_policies.operator.cap.message_ttl": "1h",
    "default_users.watcher.password": LONG,
    "default_users.watcher.tags": "monitoring",
    "default_users.watcher.write": "^$",
}


def run(*words, **options):
    return subprocess.run(list(map(str, words)), capture_output=True, text=True, timeout=DEADLINE_S, check=False, **options)


def ctl(server, *words):
    return run(*shlex.split(server.ctl()), *words)


@pytest.fixture(scope="module")
def node(launch):
    managed = start(launch, "restricted", **SETTINGS)
    yield managed
    managed.server.close()


def test_metrics_need_a_monitoring_user(node):
    node.api.put("/users/plain", {"password": LONG, "tags": "management"})
    for path in ("/metrics", "/metrics/per-object", "/metrics/detailed"):
        logins = [(None, None), ("watcher", "wrong"), ("plain", LONG), ("watcher", LONG)]
        assert [node.metrics.user(*login).send("GET", path).status for login in logins] == [401, 401, 401, 200]


def test_disabled_basic_auth_refuses_every_login(launch):
    port, metrics = free_port(), free_port()
    settings = {"management.disable_basic_auth": "true", "prometheus.authentication.enabled": "true"}
    with launch("closed", **settings, **{"management.tcp.port": port, "prometheus.tcp.port": metrics}).start():
        assert Api(port).get("/overview").refusal == (401, "not_authorised", "HTTP access denied: basic auth disabled")
        assert Api(port, None).post("/login", "username=guest&password=guest").status == 401
        assert "www-authenticate" not in Api(port, None).get("/overview").headers
        assert Api(metrics).send("GET", "/metrics").status == 200


def test_api_cannot_change_operator_policies_or_replicas(node):
    api, policy = node.api, {"pattern": ".", "definition": {"max-length": 1}}
    assert ctl(node.server, "set_operator_policy", "p", "^none$", '{"max-length": 9}').returncode == 0
    parameter = {"component": "operator_policy", "vhost": "/", "name": "p", "value": policy}
    answers = [
        api.put("/operator-policies/%2F/p", policy),
        api.delete("/operator-policies/%2F/p"),
        api.post("/definitions", {"parameters": [parameter]}),
        api.post("/ctl", {"v": 1, "verb": "clear_operator_policy", "args": ["p"]}),
        api.post("/ctl", {"v": 1, "verb": "remove_classic_queue_mirroring_from_policies", "args": []}),
        api.post("/ctl", {"v": 1, "verb": "restore", "args": []}),
        api.post("/ctl", {"v": 1, "verb": "restore_write", "args": []}),
        api.delete("/queues/quorum/replicas/on/a@b/shrink"),
        api.post("/ctl", {"v": 1, "verb": "shrink", "args": ["a@b"]}),
    ]
    assert [answer.status for answer in answers] == [405] * len(answers)
    assert api.put("/parameters/operator_policy/%2F/p", {"value": policy}).status == 400
    assert api.get("/operator-policies/%2F/p").json["definition"] == {"max-length": 9}
    assert api.get("/overview").json["is_op_policy_updating_enabled"] is False


def test_http_settings_apply(node):
    anyone = Api(node.api.port, None)
    assert (anyone.get("/openapi.json").status, anyone.send("GET", "/cli/").status) == (401, 401)
    assert node.api.send("GET", "/cli/").status == 200
    assert anyone.send("GET", "/").headers["strict-transport-security"] == "max-age=60"
    assert "allow" not in anyone.send("OPTIONS", "/api/overview").headers
    assert node.api.get("/whoami").json["login_session_timeout"] == 5
    assert node.api.put("/global-parameters/long", {"value": "x" * 1000}).status == 400


@pytest.mark.parametrize("way", ["add_user", "change_password", "put", "post_definitions", "import_definitions"])
def test_short_password_is_refused(node, way, tmp_path):
    def accepts(password):
        user = {"name": way, "password": password, "tags": "management"}
        (tmp_path / "users.json").write_text(json.dumps({"users": [user]}))
        if way == "put":
            return node.api.put(f"/users/{way}", user).status < 300
        if way == "post_definitions":
            return node.api.post("/definitions", {"users": [user]}).status < 300
        arguments = [tmp_path / "users.json"] if way == "import_definitions" else [way, password]
        return ctl(node.server, way, *arguments).returncode == 0

    if way == "change_password":
        node.api.put(f"/users/{way}", {"tags": ""})
    assert not accepts(LONG[:-1])
    assert ctl(node.server, "authenticate_user", way, LONG[:-1]).returncode != 0
    assert accepts(LONG)
    assert ctl(node.server, "authenticate_user", way, LONG).returncode == 0


@pytest.mark.parametrize("way", ["cli", "api", "import"])
def test_new_virtual_host_gets_its_defaults(node, way):
    api, vhost = node.api, f"tenant-{way}"
    create = {
        "cli": lambda: ctl(node.server, "add_vhost", vhost),
        "api": lambda: api.put(f"/vhosts/{vhost}"),
        "import": lambda: api.post("/definitions", {"vhosts": [{"name": vhost}]}),
    }[way]
    create()
    assert api.get(f"/vhost-limits/{vhost}").json[0]["value"] == {"max-queues": 1}
    assert api.get(f"/operator-policies/{vhost}/cap").json["definition"] == {"message-ttl": 3_600_000}
    assert api.get(f"/permissions/{vhost}/watcher").json["write"] == "^$"
    watcher = api.user("watcher", LONG)
    assert [watcher.put(f"/queues/{vhost}/{queue}").status for queue in "ab"] == [201, 400]
    # Creating it again keeps a limit that an administrator has changed.
    api.put(f"/vhost-limits/{vhost}/max-queues", {"value": 7})
    create()
    assert api.get(f"/vhost-limits/{vhost}").json[0]["value"] == {"max-queues": 7}


def test_default_virtual_host_gets_its_defaults(node):
    assert node.api.get("/vhost-limits/%2F").json[0]["value"] == {"max-connections": 50}
    assert node.api.get("/operator-policies/%2F/cap").status == 404
    assert node.api.get("/users/watcher").json["hashing_algorithm"] == "rabbit_password_hashing_sha512"


def test_defaults_of_one_node_reach_the_whole_cluster(pytestconfig, tmp_path):
    """Only the node that receives the request has the keys, and the replicas still agree."""
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path)
    cluster.nodes[1].settings |= {"default_limits.vhosts.a.max_queues": 3, "vhost_max": 2}
    try:
        cluster.start()
        first, second, third = cluster.nodes
        assert ctl(second, "add_vhost", "limited").returncode == 0
        assert "vhost limit of 2" in ctl(second, "add_vhost", "free").stderr
        assert ctl(first, "add_vhost", "free").returncode == 0
        assert ctl(third, "check_mirrors").returncode == 0
        for server in cluster.nodes:
            assert "max-queues" in ctl(server, "list_vhost_limits", "-p", "limited").stdout
            assert "max-queues" not in ctl(server, "list_vhost_limits", "-p", "free").stdout
    finally:
        cluster.close()


def test_inter_node_port_listens_on_the_configured_interface(pytestconfig, tmp_path):
    port, cookie = free_port(), tmp_path / "cookie"
    cookie.write_text("a secret of this test")
    cookie.chmod(0o600)
    settings = {
        "leveret.node_name": "one@127.0.0.1",
        "cluster_formation.classic_config.nodes.1": f"one@127.0.0.1:{port}",
        "cluster.cookie_file": cookie,
        "distribution.listener.interface": "127.0.0.1",
    }
    with Leveret(pytestconfig.getoption("--binary"), tmp_path / "data", settings=settings).start():
        socket.create_connection(("127.0.0.1", port), DEADLINE_S).close()
        # This bind would fail if the node listened on all interfaces.
        with socket.socket() as other:
            other.bind(("127.0.0.2", port))


def test_numbers_of_objects_are_limited(launch):
    limits = {
        "vhost_max": 2,
        "cluster_queue_limit": 1,
        "cluster_exchange_limit": 15,
        "runtime_parameters.limits.federation-upstream": 1,
        "channel_max_per_node": 3,
        "consumer_max_per_channel": 1,
    }
    node = start(launch, "counted", **limits)
    with node.server:
        for path, body, reason in [
            ("/vhosts", {}, "vhost limit of 2 is reached"),
            ("/queues/%2F", {}, "queue limit in cluster (1) is reached"),
            ("/exchanges/%2F", {"type": "direct"}, "exchange limit of 15 is reached"),
            ("/parameters/federation-upstream/%2F", {"value": {"uri": "amqp://"}}, "is limited to 1"),
        ]:
            assert [node.api.put(f"{path}/a", body).status for _ in range(2)] == [201, 204]
            assert reason in node.api.put(f"{path}/b", body).json["reason"]
        channel = node.connect().channel()
        channel.basic_consume("a", print)
        with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match=r"530.*maximum \(1\) of consumers"):
            channel.basic_consume("a", print)
        node.api.eventually("/channels", lambda channels: not channels)
        first, second = node.connect(), node.connect()
        for connection in (first, first, second):
            connection.channel()
        with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match=r"530.*limit of \(3\)"):
            second.channel()
        first.close()


def negotiated(authority, port, version, ciphers="ALL"):
    """The cipher suite of a handshake with only this version, or None if the server refuses."""
    context = authority.trust()
    context.minimum_version = context.maximum_version = version
    context.set_ciphers(ciphers)
    with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as plain:
        try:
            with context.wrap_socket(plain, server_hostname="127.0.0.1") as secure:
                return secure.cipher()[0]
        except (ssl.SSLError, ConnectionResetError):
            return None


def test_each_tls_listener_offers_only_its_versions_and_ciphers(tls_server, authority):
    api, metrics, suite = free_port(), free_port(), "ECDHE-ECDSA-AES128-GCM-SHA256"
    settings = {
        "ssl_options.ciphers.1": suite,
        "management.ssl.port": api,
        "management.ssl.versions.1": "tlsv1.3",
        "prometheus.ssl.port": metrics,
        "prometheus.ssl.ciphers.1": "TLS_CHACHA20_POLY1305_SHA256",
    }
    amqp = tls_server(**settings).port
    old, new = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
    assert [negotiated(authority, amqp, version) for version in (old, new)] == [suite, None]
    assert negotiated(authority, amqp, old, f"ALL:!{suite}") is None
    assert negotiated(authority, api, old) is None
    assert negotiated(authority, api, new) is not None
    assert [negotiated(authority, metrics, version) for version in (old, new)] == [None, "TLS_CHACHA20_POLY1305_SHA256"]


@pytest.mark.parametrize("depth", [0, 1])
def test_depth_limits_the_chain_of_a_client(tls_server, authority, other_authority, tmp_path, depth):
    options, middle = tmp_path / "middle.ext", other_authority
    options.write_text("basicConstraints=critical,CA:TRUE\n")
    authority.openssl("req", "-new", "-key", middle.key, "-subj", "/CN=middle", "-out", tmp_path / "middle.csr")
    signer = ("-CA", authority.pem, "-CAkey", authority.key, "-set_serial", 999, "-extfile", options)
    authority.openssl("x509", "-req", "-in", tmp_path / "middle.csr", *signer, "-out", middle.pem)
    certificate, key = middle.sign("/CN=client")
    certificate.write_text(certificate.read_text() + middle.pem.read_text())
    port = tls_server(**{"ssl_options.depth": depth, "ssl_options.versions.1": "tlsv1.2"})
    port.dialled(authority.trust(authority.sign("/CN=direct"))).sock.close()
    if depth == 0:
        with pytest.raises((ssl.SSLError, ConnectionResetError)):
            port.dialled(authority.trust((certificate, key)))
    else:
        port.dialled(authority.trust((certificate, key))).sock.close()


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("ssl_options.ciphers", "ECDHE-RSA-AES256-GCM-SHA384"),
        ("default_pass", "short"),
        ("default_users.a.password", "short"),
        ("default_limits.vhosts.a.pattern", "("),
        ("default_policies.operator.a.expires", "0"),
        ("auth_backends.1", "internal_loopback"),
    ],
)
def test_start_and_config_check_refuse_by_name(pytestconfig, authority, tmp_path, key, value):
    certificate, private = authority.server()
    settings = {
        "listeners.ssl.1": f"127.0.0.1:{free_port()}",
        "ssl_options.certfile": certificate,
        "ssl_options.keyfile": private,
        "credential_validator.min_length": 12,
        key + (".1" if key.endswith("ciphers") else ""): value,
    }
    server = Leveret(pytestconfig.getoption("--binary"), tmp_path / "data", settings=settings)
    binary, _, *options = server.command()
    checked = run(binary, "config", "check", *options)
    name = "`" + key.removesuffix(".expires")
    assert checked.returncode == 1 and name in checked.stderr
    with server, pytest.raises(StartFailed):
        server.start()
    assert name in server.log()


def test_config_check_shows_origins_and_writes_nothing(pytestconfig, tmp_path):
    etc = tmp_path / "etc/rabbitmq"
    etc.mkdir(parents=True)
    (etc / "rabbitmq.conf").write_text("heartbeat = 7\nraft.wal_max_entries = 9\n")
    before = sorted(tmp_path.rglob("*"))
    environment = {"SYS_PREFIX": str(tmp_path), "RABBITMQ_DEFAULT_PASS": "tulip", "RABBITMQ_ERLANG_COOKIE": "tulip"}
    for options in (["--rabbitmq-server"], ["--config", etc / "rabbitmq.conf"]):
        checked = run(pytestconfig.getoption("--binary"), "config", "check", "--verbose", *options, env=environment, cwd=tmp_path)
        assert checked.returncode == 0, checked.stderr
        assert f"heartbeat = 7  # {etc}/rabbitmq.conf:1\n" in checked.stdout
        assert "default_pass = ********  # RABBITMQ_DEFAULT_PASS\n" in checked.stdout
        assert f"Ignored:\n  raft.wal_max_entries  # {etc}/rabbitmq.conf:2: Tuning" in checked.stdout
        assert "tulip" not in checked.stdout
    assert sorted(tmp_path.rglob("*")) == before


def test_config_check_derives_the_members_as_a_start_does(pytestconfig, tmp_path):
    etc = tmp_path / "etc/rabbitmq"
    etc.mkdir(parents=True)

    def check(more="", **variables):
        (etc / "rabbitmq.conf").write_text(f"cluster_formation.peer_discovery_backend = k8s\n{more}")
        before = sorted(tmp_path.rglob("*"))
        environment = {"SYS_PREFIX": str(tmp_path), "RABBITMQ_NODENAME": "rabbit@mq-1.nodes", **variables}
        checked = run(pytestconfig.getoption("--binary"), "config", "check", "--rabbitmq-server", env=environment)
        assert sorted(tmp_path.rglob("*")) == before
        return checked

    refused = check()
    assert refused.returncode == 1 and "cluster.cookie_file" in refused.stderr
    valid = check(RABBITMQ_ERLANG_COOKIE="tulip")
    assert valid.returncode == 0 and "Initial members" not in valid.stdout, valid.stderr
    size = "cluster_formation.target_cluster_size_hint = 2"
    refused = check(size)
    assert refused.returncode == 1 and "cluster.cookie_file" in refused.stderr
    valid = check(size, RABBITMQ_ERLANG_COOKIE="tulip")
    assert valid.returncode == 0, valid.stderr
    assert "Initial members:\n  rabbit@mq-0.nodes:25672\n  rabbit@mq-1.nodes:25672\n" in valid.stdout

    # A node that `join_cluster` has told its cluster needs no list.
    (tmp_path / "data/cluster").mkdir(parents=True)
    (tmp_path / "data/cluster/join").write_text("rabbit@mq-0.nodes:25672")
    joined = check(LEVERET_DATA_DIR=str(tmp_path / "data"), RABBITMQ_ERLANG_COOKIE="tulip")
    assert joined.returncode == 0, joined.stderr


def test_one_command_creates_a_vhost_with_its_default_limits(launch):
    node = start(launch, **{"default_limits.vhosts.a.max_queues": 1, "default_policies.operator.cap.max_length": 2})
    with node.server:
        assert node.api.put("/vhosts/tenant").status == 201
        node.server.kill()
        journal = b"".join(path.read_bytes().rstrip(b"\0") for path in node.server.data_dir.glob("journal/*") if path.is_file())
    command, _ = json.JSONDecoder().raw_decode(journal[journal.index(b'{"PutVhost":{"name":"tenant"') :].decode("latin-1"))
    assert command["PutVhost"].get("limits") == {"max-queues": 1}
    assert [policy["definition"] for policy in command["PutVhost"]["policies"]] == [{"max-length": 2}]
