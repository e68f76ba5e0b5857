"""RabbitMQ's settings that a client, a firewall or a name lookup can notice: each has its effect, or a warning."""

import os
import re
import socket
import subprocess

import pytest
import websocket
from harness.any_client import Mqtt
from harness.certificates import replace
from harness.cluster import ctl
from harness.management import DEADLINE_S
from harness.options import address
from harness.protocols import start_with_protocols
from harness.stomp_wire import StompWire, encode
from wire import Refused, Wire

pytestmark = pytest.mark.leveret_only

SHA512 = "rabbit_password_hashing_sha512"
QUORUM, STREAM = {"x-queue-type": "quorum"}, {"x-queue-type": "stream"}


@pytest.fixture(scope="module")
def node(launch):
    settings = {
        "default_consumer_prefetch.count": 2,
        "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration": "true",
        "password_hashing_module": SHA512,
        "mqtt.ignore_colons_in_username": "true",
        "stomp.trailing_lf": "false",
        "web_stomp.hsts.policy": "max-age=60",
    }
    node = start_with_protocols(launch, settings)
    with node.server:
        yield node


def channel_of(server):
    return Wire.opened(address(server)).channel()


def filled(server, name, **arguments):
    channel = channel_of(server)
    channel.confirm()
    channel.declare(name, durable=True, arguments=arguments)
    for _ in range(5):
        channel.publish("", name, b"job")
        channel.settled()
    return channel


def test_consumer_without_a_prefetch_has_the_default(node):
    channel = filled(node.server, "jobs")
    channel.consume("jobs")
    assert channel_of(node.server).declare("jobs", passive=True).message_count == 3
    stomp = StompWire(node.server.ports["stomp"])
    stomp.connect(login="guest", passcode="guest")
    stomp.call("SUBSCRIBE", id="a", destination="/amq/queue/jobs", ack="client")
    assert channel_of(node.server).declare("jobs", passive=True).message_count == 1
    filled(node.server, "log", **STREAM).consume("log")


def test_global_default_prefetch_is_shared_by_the_consumers_of_a_channel(launch):
    with launch("global", **{"default_consumer_prefetch.count": 2, "default_consumer_prefetch.global": "true"}).start() as server:
        channel = filled(server, "jobs")
        channel.consume("jobs")
        channel.consume("jobs")
        assert channel_of(server).declare("jobs", passive=True).message_count == 3


def test_classic_declare_of_a_quorum_queue_compares_few_arguments(node):
    limit = {"x-max-length": 9}
    channel = filled(node.server, "migrated", **QUORUM, **limit, **{"x-overflow": "reject-publish"})
    for form in {}, {"auto_delete": True}, {"durable": True}:
        for more in {}, {"x-queue-type": "classic", "x-max-priority": 3}:
            assert channel.declare("migrated", arguments={**limit, **more}, **form).message_count == 5
    channel.declare("classic", durable=True)
    for name, arguments in ("migrated", {}), ("migrated", {**QUORUM, **limit}), ("classic", {}):
        with pytest.raises(Refused, match="inequivalent"):
            channel_of(node.server).declare(name, arguments=arguments)
    assert node.api.get("/queues/%2F/migrated").json["durable"]


def test_default_user_has_the_configured_hash(node):
    assert node.api.get("/users/guest").json["hashing_algorithm"] == SHA512


def test_mqtt_user_name_may_have_a_colon(node):
    ctl(node.server, "add_user", "urn:a", "tulip")
    ctl(node.server, "set_permissions", "urn:a", ".*", ".*", ".*")
    Mqtt(node, "urn:a", "tulip").close()


def test_stomp_frame_ends_without_a_line_feed(node):
    with socket.create_connection(("127.0.0.1", node.server.ports["stomp"]), DEADLINE_S) as client, client.makefile("rb") as reader:
        client.sendall(encode("CONNECT", login="guest", passcode="guest") + encode("DISCONNECT", receipt="r"))
        assert reader.read().endswith(b"\0RECEIPT\nreceipt-id:r\n\n\0")


def test_websocket_has_the_hsts_header(node):
    client = websocket.create_connection(f"ws://127.0.0.1:{node.server.ports['web_stomp']}/ws")
    assert client.getheaders()["strict-transport-security"] == "max-age=60"
    client.shutdown()


@pytest.fixture
def check(pytestconfig, tmp_path):
    """Runs `config check` as for `rabbitmq-server`, and returns the sections of its report."""

    def run(conf="", advanced="[].", env_file="", **variables):
        etc = tmp_path / "etc/rabbitmq"
        etc.mkdir(parents=True, exist_ok=True)
        for name, text in ("rabbitmq.conf", conf), ("advanced.config", advanced), ("rabbitmq-env.conf", env_file):
            (etc / name).write_bytes(text.encode())
        command = [os.path.abspath(pytestconfig.getoption("--binary")), "config", "check", "--rabbitmq-server", "--verbose"]
        environment = {"SYS_PREFIX": str(tmp_path), "RABBITMQ_NODENAME": "a@localhost", **variables}
        report = subprocess.check_output(command, env=environment, text=True)
        return dict(re.findall(r"^(\w+):((?: none)?\n(?:  .*\n)*)", report, re.MULTILINE))

    return run


@pytest.mark.parametrize(("given", "warning"), [
    ({"conf": "distribution.listener.port_range.min = 35672"}, "firewall must admit"),
    ({"advanced": "[{kernel, [{inet_dist_listen_min, 9100}]}]."}, "firewall must admit"),
    ({"SERVER_START_ARGS": "-kernel inetrc '/etc/inetrc'"}, "/etc/hosts"),
    ({"env_file": "export ERL_INETRC=/etc/inetrc"}, "/etc/hosts"),
    ({"env_file": "QUORUM_DIR=/fast"}, "data directory"),
    ({"env_file": "LOG_BASE=/logs\r\n"}, "carriage return"),
    ({"advanced": "[{rabbit, [{server_properties, [{a, b}]}]}]."}, "built-in server properties"),
    ({"conf": "deprecated_features.permit.global_qos = false"}, "Clients can use the feature"),
    ({"conf": "deprecated_features.permit.global_qos = true\ndistribution.listener.port_range.min = 25672"}, " none"),
    # RabbitMQ starts with these slips.
    ({"advanced": "[{rabbit, [{loopback_user, []}, {ssl_cert_login, true}]}]."}, "RabbitMQ ignores it too"),
    ({"advanced": '[{rabbit, [{ssl_options, [{certfile, "/no/such"}]}]}].'}, "before you add a listener"),
    ({"conf": "ssl_options.fail_if_no_peer_cert = true"}, "No listener has TLS"),
    ({"conf": "auth_mechanisms.1 = PLAIN\nauth_mechanisms.2 = CRAM-MD5"}, "offered only"),
    ({"conf": "management.oauth_enabled = true"}, "no single sign-on"),
    ({"conf": "auth_backends.1 = ldap\nauth_backends.2 = internal"}, "until `auth_ldap.servers.1` is set"),
    ({"conf": "auth_backends.1 = http"}, "until `auth_http.user_path` is set"),
    ({"conf": "auth_backends.1 = http\nauth_http.user_path = https://auth.example/user"}, "until `auth_http.vhost_path` is set"),
    ({"conf": "heartbeat = 600000\nmqtt.subscription_ttl = undefined\ntcp_listen_options.backlog = 70000"}, "counts as 65535"),
])
def test_ignored_setting_is_a_warning_with_its_consequence(check, given, warning):
    given = {f"RABBITMQ_{name}" if name.isupper() else name: value for name, value in given.items()}
    assert warning in check(**given)["Warnings"]


@pytest.mark.parametrize(("given", "name"), [
    ({"conf": "ssl_options.cacerts.1 = a"}, "ssl_options.cacerts.1"),
    ({"conf": "amqp10_client.ssl_options.cacertfile = /"}, "amqp10_client.ssl_options.cacertfile"),
    ({"advanced": "[{amqp10_client, [{ssl_options, [{verify_fun, {m, f}}]}]}]."}, "verify_fun"),
    ({"advanced": "[{kernel, [{inet_dist_listen_options, [{ip, {127,0,0,1}}]}]}]."}, "inet_dist_listen_options"),
    ({"advanced": '[{rabbit, [{tcp_listen_options, [{bind_to_device, <<"lo">>}]}]}].'}, "bind_to_device"),
    ({"RABBITMQ_DEFAULT_PASS_FILE": "/secret"}, "RABBITMQ_DEFAULT_PASS_FILE"),
    ({"RABBITMQ_SSL_VERIFY": "verify_peer"}, "RABBITMQ_SSL_VERIFY"),
    ({"ERL_FLAGS": "-proto_dist inet_tls"}, "-proto_dist"),
    ({"RABBITMQ_SERVER_START_ARGS": "-setcookie rose"}, "-setcookie"),
])
def test_restriction_that_cannot_be_followed_stops_the_start_with_its_name(check, capfd, tmp_path, given, name):
    (tmp_path / "var/lib/rabbitmq").mkdir(parents=True)
    replace(tmp_path / "var/lib/rabbitmq/.erlang.cookie", "tulip")
    with pytest.raises(subprocess.CalledProcessError) as refusal:
        check(**given)
    assert name in refusal.value.output + capfd.readouterr().err


def test_variables_of_erl_restrict_and_a_retired_one_yields_to_its_key(check):
    report = check("default_pass = tulip", ERL_AFLAGS="-rabbit loopback_users [ann]", RABBITMQ_DEFAULT_PASS_FILE="/secret")
    assert "loopback_users.ann = true" in report["Settings"]


def test_certificate_of_an_http_service_replaces_its_default_port(check, authority):
    certificate, key = authority.server()
    conf = "".join(f"{family}.ssl.certfile = {certificate}\n{family}.ssl.keyfile = {key}\n" for family in ("management", "prometheus"))
    assert re.findall(r"156\d\d", check(conf)["Listeners"]) == ["15671", "15691"]


@pytest.mark.parametrize(("key", "rest"), [
    ("channel_max = 7", "max_channels_per_connection = 8"),
    ("management.listener.port = 7001", "management.tcp.port = 7002"),
    ("listeners.tcp.1 = 7001", "listeners.tcp = none"),
    ("management.ssl.verify = verify_peer", ""),
    ("mqtt.vhost = a", ""),
    ("log.syslog.port = 7001", ""),
    ("auth_ldap.port = 7001", "auth_backends.1 = http"),
])
def test_key_without_effect_is_not_among_the_settings(check, key, rest):
    report, name = check(f"{key}\n{rest}"), key.split()[0]
    assert f"  {name} " not in report["Settings"] + report["Defaults"] and f"  {name} " in report["Ignored"]


def test_plain_port_beside_https_stays_closed_with_a_warning(check, authority):
    certificate, key = authority.server()
    conf = f"management.ssl.port = 7001\nmanagement.ssl.certfile = {certificate}\nmanagement.ssl.keyfile = {key}\n"
    assert "management.tcp" not in check(conf)["Warnings"]
    report = check(f"{conf}management.tcp.ip = 127.0.0.2")
    assert "15672" not in report["Listeners"] and "`management.tcp.port = 15672`" in report["Warnings"]


def test_check_lists_the_ports_of_peers_and_of_enabled_plugins(check, node):
    assert "clustering" not in check()["Listeners"]
    assert "clustering on port 7001 of all" in check(RABBITMQ_ERLANG_COOKIE="tulip", RABBITMQ_DIST_PORT="7001")["Listeners"]
    ctl(node.server, "enable", "rabbitmq_mqtt")
    assert "mqtt on 127.0.0.1:1883" in check(LEVERET_DATA_DIR=str(node.server.data_dir))["Listeners"]


@pytest.mark.parametrize("registry", ["etcd", "consul"])
def test_invalid_tls_parameter_of_the_registry_in_use_stops_the_start(check, registry):
    advanced = f'[{{rabbit, [{{cluster_formation, [{{peer_discovery_{registry}, [{{ssl_options, [{{cacertfile, "/missing"}}]}}]}}]}}]}}].'
    assert "cacertfile" in check(advanced=advanced)["Warnings"]
    backend = "cluster_formation.peer_discovery_backend = " + registry
    check(backend, RABBITMQ_ERLANG_COOKIE="tulip")
    with pytest.raises(subprocess.CalledProcessError):
        check(backend, advanced, RABBITMQ_ERLANG_COOKIE="tulip")


def test_log_variable_sets_levels_and_the_format(check):
    settings = check("log.default.level = info", RABBITMQ_LOG="error,queue=debug,+json")["Settings"]
    assert all(line in settings for line in ("log.default.level = error", "log.queue.level = debug", "log.console.formatter = json"))


def test_journal_gets_an_entry_for_each_line(launch, tmp_path):
    settings = {"log.journald": "true", "log.journald.socket": tmp_path / "j", "log.journald.fields": 'UNIT="mq" priority WHO=user'}
    with launch("absent", **settings).start() as server:
        assert "cannot reach journald" in server.log()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as journal:
        journal.bind(str(tmp_path / "j"))
        journal.settimeout(DEADLINE_S)
        with launch("journal", **settings).start() as server:
            channel_of(server)
            while b"connection opened" not in (entry := journal.recv(65536)):
                pass
            journal.close()
    assert re.fullmatch(rb"MESSAGE=connection opened .*\nUNIT=mq\nPRIORITY=6\nWHO=guest\n", entry)
