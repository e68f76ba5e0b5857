"""`rabbitmq-server`: the binary, called by this name, with nothing but the files that Kolla-Ansible and openstack-helm write for RabbitMQ.

Each node has a file system of its own as far as RabbitMQ's scripts know one: `SYS_PREFIX` is before /etc, /var/lib and /var/log. The hosts are addresses of
the loopback network, with the same ports on each, as on hosts.
"""

import json
import os
import signal
import socket
import subprocess

import pika
import pytest
from harness.options import kind
from harness.servers import free_port
from test_nodes import until

TOOLS = ("rabbitmq-server", "rabbitmqctl", "rabbitmq-diagnostics", "rabbitmq-upgrade", "rabbitmq-plugins")
COOKIE = "kolla-erlang-cookie"
CALL_S = 150
STOP_S = 60


class Host:
    """A machine, or a container: its files, and what is run there."""

    def __init__(self, tools, root, **environment):
        self.tools, self.root = tools, root
        self.home = root / "var/lib/rabbitmq"
        self.etc = root / "etc/rabbitmq"
        for folder in (self.home, self.etc):
            folder.mkdir(parents=True)
        clean = {name: value for name, value in os.environ.items() if not name.startswith(("RABBITMQ_", "LEVERET_", "ERL_"))}
        self.environment = {**clean, "SYS_PREFIX": str(root), "HOME": str(self.home), **environment}
        self.process = None

    def cookie(self, text=COOKIE):
        file = self.home / ".erlang.cookie"
        file.write_text(f"{text}\n")
        file.chmod(0o400)

    def call(self, line, code=0):
        """A command line; what it wrote, both streams. Any exit code will do if `code` is None."""
        name, *words = line.split()
        done = subprocess.run(
            [str(self.tools / name), *words], env=self.environment, capture_output=True, text=True, timeout=CALL_S, check=False
        )
        assert code is None or done.returncode == code, f"{line}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def start(self):
        with (self.root / "console").open("ab") as console:
            self.process = subprocess.Popen(
                [str(self.tools / "rabbitmq-server")], env=self.environment, stdout=console, stderr=subprocess.STDOUT
            )

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(STOP_S) == 0

    def close(self):
        if self.process is not None and self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        console = self.root / "console"
        if console.exists():
            print(f"--- {self.root.name}\n{console.read_text(errors='replace')[-4000:]}")


@pytest.fixture
def host(pytestconfig, tmp_path):
    """Makes hosts."""
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("nodes are made of the leveret binary")
    tools = tmp_path / "bin"
    tools.mkdir()
    for name in TOOLS:
        (tools / name).symlink_to(os.path.abspath(pytestconfig.getoption("--binary")))
    hosts = []

    def make(name, **environment):
        hosts.append(Host(tools, tmp_path / name, **environment))
        return hosts[-1]

    yield make
    for made in hosts:
        made.close()


def rendered_by_kolla(host, address, hosts, ports):
    """What the role `rabbitmq` of Kolla-Ansible puts into a container, and what the container's bootstrap does. A host's name is its address here."""
    etc, log = host.etc, host.root / "var/log/kolla/rabbitmq"
    log.mkdir(parents=True)
    host.pid_file = host.home / "mnesia/rabbitmq.pid"
    (etc / "rabbitmq-env.conf").write_text(
        f"""RABBITMQ_NODENAME=rabbit@{address}
RABBITMQ_LOG_BASE={log}
RABBITMQ_DIST_PORT={ports["cluster"]}
RABBITMQ_PID_FILE={host.pid_file}
RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS="-kernel inetrc '{etc}/erl_inetrc' +S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none"
RABBITMQ_CTL_ERL_ARGS=""

export ERL_EPMD_ADDRESS={address}
export ERL_EPMD_PORT=4369
export ERL_INETRC={etc}/erl_inetrc
"""
    )
    nodes = "\n".join(f"cluster_formation.classic_config.nodes.{at} = rabbit@{other}" for at, other in enumerate(hosts))
    (etc / "rabbitmq.conf").write_text(
        f"""# NOTE: addresses of IPv6 are written without brackets
listeners.tcp.1 = {address}:{ports["amqp"]}
cluster_partition_handling = pause_minority

management.listener.ip = {address}
management.listener.port = {ports["management"]}
management.load_definitions = {etc}/definitions.json

cluster_formation.peer_discovery_backend = rabbit_peer_discovery_classic_config
{nodes}


prometheus.tcp.ip = {address}
prometheus.tcp.port = {ports["prometheus"]}
"""
    )
    users = [
        {"name": "openstack", "password": "secret", "tags": "administrator"},
        {"name": "openstack-monitoring", "password": "seen", "tags": "monitoring"},
    ]
    permissions = [
        {"user": "openstack", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"},
        {"user": "openstack-monitoring", "vhost": "/", "configure": "^$", "write": "^$", "read": ".*"},
    ]
    definitions = {"vhosts": [{"name": "/"}], "users": users, "permissions": permissions, "policies": []}
    (etc / "definitions.json").write_text(json.dumps(definitions))
    (etc / "enabled_plugins").write_text("[rabbitmq_management, rabbitmq_prometheus].\n")
    (etc / "erl_inetrc").write_text("\n")
    port = ports["cluster"]
    (etc / "advanced.config").write_text(
        f"[\n  {{kernel, [\n    {{inet_dist_listen_min, {port}}},\n    {{inet_dist_listen_max, {port}}}\n  ]}}\n].\n"
    )
    host.cookie()


def running(host):
    return sorted(json.loads(host.call("rabbitmqctl cluster_status --formatter json"))["running_nodes"])


def test_files_of_kolla_ansible_start_a_cluster_of_three(host):
    addresses = [f"127.0.0.{at}" for at in (11, 12, 13)]
    ports = {name: free_port() for name in ("amqp", "management", "cluster", "prometheus")}
    hosts = []
    for address in addresses:
        hosts.append(host(f"control{len(hosts) + 1}", RABBITMQ_CLUSTER_COOKIE=COOKIE))
        rendered_by_kolla(hosts[-1], address, addresses, ports)
    # A third of the hosts at a time, each waited for before the next is there.
    for made in hosts:
        made.start()
        made.call(f"rabbitmqctl wait --timeout 60 {made.pid_file}")
    for made in hosts:
        made.call("rabbitmqctl enable_feature_flag all")
    for made in hosts:
        made.call("rabbitmqctl await_online_nodes 3")
        for check in ("ping", "status", "check_running", "check_local_alarms", "check_port_connectivity", "check_virtual_hosts"):
            made.call(f"rabbitmq-diagnostics -t 5 -q {check}")
    names = [f"rabbit@{address}" for address in addresses]
    assert running(hosts[0]) == names
    assert names[2] in hosts[1].call(f"rabbitmqctl -l --node {names[0]} -q cluster_status")
    log = (hosts[0].root / f"var/log/kolla/rabbitmq/{names[0]}.log").read_text()
    assert "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS" in log
    assert COOKIE not in log
    login = pika.PlainCredentials("openstack", "secret")
    for at in (0, 2):
        with pika.BlockingConnection(pika.ConnectionParameters(addresses[at], ports["amqp"], credentials=login)) as connection:
            channel = connection.channel()
            channel.queue_declare("of-kolla", durable=True)
            channel.confirm_delivery()
            channel.basic_publish("", "of-kolla", b"")

    # Users of services, and a node that goes, are the business of another container, which has the cookie and no node.
    toolbox = host("toolbox", RABBITMQ_DIST_PORT=str(ports["cluster"]))
    assert "no cookie" in toolbox.call(f"rabbitmqctl -n {names[1]} add_vhost nova", 69)
    toolbox.cookie("another")
    toolbox.call(f"rabbitmqctl -n {names[1]} add_vhost nova", 69)
    (toolbox.home / ".erlang.cookie").unlink()
    toolbox.cookie()
    toolbox.call(f"rabbitmqctl -n {names[1]} add_vhost nova")
    assert "nova" in hosts[2].call("rabbitmqctl list_vhosts")
    toolbox.call(f"rabbitmqctl -n {names[1]} stop", 69)
    toolbox.call(f"rabbitmq-upgrade -n {names[1]} drain")
    hosts[1].stop()
    refused = toolbox.call(f"rabbitmq-diagnostics node_health_check -n {names[1]} -t 10", 69)
    assert "connection refused by" in refused
    hosts[1].start()
    hosts[1].call(f"rabbitmqctl wait --timeout 60 {hosts[1].pid_file}")
    toolbox.call(f"rabbitmq-diagnostics node_health_check -n {names[1]} -t 10")
    until(lambda: running(hosts[0]) == names, "the node is not back")


def test_plugins_are_listed_as_ansible_and_puppet_expect_with_and_without_a_node(host):
    one = host("one", RABBITMQ_NODENAME="rabbit@localhost", RABBITMQ_DIST_PORT=str(free_port()))
    ports = "".join(f"{key} = {free_port()}\n" for key in ("management.tcp.port", "prometheus.tcp.port"))
    addresses = "management.tcp.ip = 127.0.0.1\nprometheus.tcp.ip = 127.0.0.1\n"
    (one.etc / "rabbitmq.conf").write_text(f"listeners.tcp.default = 127.0.0.1:{free_port()}\n{ports}{addresses}")
    assert one.call("rabbitmq-plugins list -E -m -q") == ""
    one.call("rabbitmq-plugins enable --offline rabbitmq_shovel_management")
    assert one.call("rabbitmq-plugins list -E -m -q").split() == ["rabbitmq_shovel_management"]
    assert "[e ] rabbitmq_management" in one.call("rabbitmq-plugins list -e")
    assert json.loads(one.call("rabbitmq-plugins list --formatter json"))["status"] == "node_down"
    one.call(f"rabbitmq-plugins list --data-dir {one.root}", 69)

    one.start()
    one.call("rabbitmqctl await_startup")
    enabled = one.call("rabbitmq-plugins list -e -m").split()
    assert "rabbitmq_management" in enabled and "rabbitmq_prometheus" not in enabled
    assert "[ *] rabbitmq_prometheus" in one.call("rabbitmq-plugins list")
    one.call("rabbitmq-plugins enable rabbitmq_prometheus")
    assert "[E*] rabbitmq_prometheus" in one.call("rabbitmq-plugins list -e")
    one.stop()


@pytest.mark.parametrize("is_enabled_at_start", [True, False])
def test_erlang_parameter_keeps_web_amqp_on_its_interface(host, is_enabled_at_start):
    def accepts(address):
        with socket.socket() as client:
            return client.connect_ex((address, port)) == 0

    one, port = host("one", RABBITMQ_NODENAME="rabbit@localhost", RABBITMQ_DIST_PORT=str(free_port())), free_port()
    settings = f"listeners.tcp.default = 127.0.0.1:{free_port()}\nweb_amqp.tcp.port = {port}\nmanagement.tcp = none\nprometheus.tcp = none\n"
    (one.etc / "rabbitmq.conf").write_text(settings)
    (one.etc / "advanced.config").write_text('[{rabbitmq_web_amqp, [{tcp_config, [{ip, "127.0.0.2"}]}]}].')
    (one.etc / "enabled_plugins").write_text("[rabbitmq_web_amqp]." if is_enabled_at_start else "[].")
    one.start()
    one.call("rabbitmqctl await_startup")
    if not is_enabled_at_start:
        one.call("rabbitmq-plugins enable rabbitmq_web_amqp")
    assert accepts("127.0.0.2") and not accepts("127.0.0.3")


def test_one_node_that_goes_on_without_its_console(host):
    """With the variables of a pod of openstack-helm, which have the cookie too."""
    node = "rabbit@localhost"
    port, cluster = free_port(), free_port()
    one = host("one", RABBITMQ_NODENAME=node, RABBITMQ_ERLANG_COOKIE=COOKIE, RABBITMQ_NODE_IP_ADDRESS="127.0.0.1")
    one.environment |= {"RABBITMQ_NODE_PORT": str(port), "RABBITMQ_DIST_PORT": str(cluster)}
    (one.etc / "rabbitmq-env.conf").write_text('SERVER_ADDITIONAL_ERL_ARGS="+S 1:1"\n')
    (one.etc / "conf.d").mkdir()
    quiet = "management.tcp = none\nprometheus.tcp = none\n"
    (one.etc / "conf.d/10-more.conf").write_text(f"{quiet}cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s\n")
    # Several such nodes would be several brokers.
    assert "cluster_formation.classic_config.nodes.1" in one.call("rabbitmq-server", 1)
    (one.etc / "conf.d/10-more.conf").write_text(quiet)
    assert "-noshell" in one.call("rabbitmq-server -noshell", 1)
    one.call("rabbitmq-server -detached")
    try:
        one.call(f"rabbitmqctl wait --timeout 60 {one.home}/mnesia/{node}.pid")
        one.call(f"rabbitmq-diagnostics check_port_listener {port}")
        # A second one leaves the first one's file as it is.
        assert "another process uses it" in one.call("rabbitmq-server", 1)
        one.call(f"rabbitmqctl wait --timeout 10 {one.home}/mnesia/{node}.pid")
        assert (one.home / "mnesia" / node / "journal").is_dir()
        assert (one.root / f"var/log/rabbitmq/{node}.log").exists()
        # Its tools have the cookie from there.
        other = host("other", RABBITMQ_ERLANG_COOKIE=COOKIE, RABBITMQ_DIST_PORT=str(cluster))
        health = f"rabbitmq-diagnostics -n {node} node_health_check"
        until(lambda: "passed" in other.call(health, None), "no answer")
    finally:
        one.call("rabbitmqctl shutdown")
    assert "Error" in one.call("rabbitmqctl ping", 69)
