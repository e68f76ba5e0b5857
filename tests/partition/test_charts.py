"""What the RabbitMQ charts of Bitnami (16.0), CloudPirates (0.21) and groundhog2k (2.3) give their pods, with Kubernetes discovery on.

None of them tells the nodes how many pods there are. The tests play the kubelet and DNS: a pod's name resolves while the pod exists.
"""

import shutil
import subprocess
import sys
from typing import ClassVar

import pytest
from harness.federation import until
from harness.management import DEADLINE_S
from harness.paths import ROOT
from pods import pods
from test_operators import PASSWORD, USER, bodies, conf, publish

DOMAIN = ".mq-nodes.apps.svc.cluster.local"
COOKIE = "cookie-of-the-chart"
DISCOVERY = {
    "cluster_formation.peer_discovery_backend": "rabbit_peer_discovery_k8s",
    "cluster_formation.k8s.host": "kubernetes.default.svc.cluster.local",
    "cluster_formation.k8s.address_type": "hostname",
    "cluster_formation.k8s.service_name": "mq-nodes",
    "cluster_formation.k8s.hostname_suffix": DOMAIN,
}
LISTENERS = {"loopback_users.guest": "false", "listeners.tcp.default": 5672, "management.tcp.port": 15672}
PLUGINS = "[rabbitmq_peer_discovery_k8s,rabbitmq_management]."


def name(ordinal):
    return f"rabbit@mq-{ordinal}{DOMAIN}"


class Chart:
    """A StatefulSet. The subclasses have the facts of each chart."""

    is_ordered = True
    data = "var/lib/rabbitmq"
    scratch: ClassVar[list[str]] = ["var/log/rabbitmq"]
    # The first is the liveness probe.
    probes: ClassVar[list[str]] = ["rabbitmq-diagnostics -q check_running"]
    pre_stop = "true"

    def __init__(self, all_pods):
        self.pods, self.existing = all_pods, set()

    def resolve(self, ordinals):
        self.existing = set(ordinals)
        lines = "".join(f"{self.pods[at].address} mq-{at}{DOMAIN}\n" for at in self.existing)
        for pod in self.pods:
            pod.write("/etc/hosts.new", f"127.0.0.1 localhost\n{lines}")
            (pod.root / "etc/hosts.new").rename(pod.root / "etc/hosts")

    def create(self, ordinal, sources="files"):
        pod = self.pods[ordinal]
        self.resolve(self.existing | {ordinal})
        pod.write("/etc/nsswitch.conf", f"hosts: {sources}\n")
        pod.volumes = [*self.scratch, self.data]
        pod.environment["RABBITMQ_USE_LONGNAME"] = "true"
        self.prepare(pod, name(ordinal))
        pod.start()
        return pod

    def is_ready(self, ordinal):
        return all(self.pods[ordinal].run(probe, None).returncode == 0 for probe in self.probes)

    def start(self, ordinals, is_ordered):
        for batch in [[at] for at in ordinals] if is_ordered else [ordinals]:
            for ordinal in batch:
                self.create(ordinal)
            until(lambda batch=batch: all(map(self.is_ready, batch)), f"the pods {batch} are ready")

    def delete(self, *ordinals):
        for ordinal in ordinals:
            self.pods[ordinal].kill()
        self.resolve(self.existing - set(ordinals))

    def await_voters(self):
        check = "rabbitmqctl await_online_nodes 3 && rabbitmq-queues check_if_node_is_quorum_critical"
        until(lambda: all(pod.run(check, None).returncode == 0 for pod in self.pods), "all pods vote")


class CloudPirates(Chart):
    is_ordered = False

    def prepare(self, pod, node):
        logs = {"log.console": "true", "log.console.level": "info", "log.file": "false"}
        pod.write("/etc/rabbitmq/rabbitmq.conf", conf(LISTENERS | {"cluster_name": "mq-cluster"} | DISCOVERY | logs))
        pod.write("/etc/rabbitmq/enabled_plugins", PLUGINS)
        pod.environment |= {"RABBITMQ_NODENAME": node, "RABBITMQ_ERLANG_COOKIE": COOKIE, "RABBITMQ_DEFAULT_USER": USER, "RABBITMQ_DEFAULT_PASS": PASSWORD}
        pod.run(f"cd; rm -f .erlang.cookie; echo {COOKIE} >.erlang.cookie; chmod 400 .erlang.cookie")


class Groundhog2k(Chart):
    # The chart repeats the two checks until they pass.
    pre_stop = (
        "rabbitmqctl cluster_status && rabbitmq-diagnostics -q check_if_node_is_mirror_sync_critical"
        " && rabbitmq-diagnostics -q check_if_node_is_quorum_critical && rabbitmqctl stop_app"
    )

    def prepare(self, pod, node):
        pod.write("/etc/rabbitmq/rabbitmq.conf", conf(LISTENERS | {"default_user": USER, "default_pass": PASSWORD} | DISCOVERY))
        pod.write("/etc/rabbitmq/enabled_plugins", PLUGINS)
        pod.environment["RABBITMQ_NODENAME"] = node
        pod.run(f"cd; echo {COOKIE} >.erlang.cookie; chmod 600 .erlang.cookie")


class Bitnami(Chart):
    home = "opt/bitnami/rabbitmq"
    data = f"{home}/.rabbitmq/mnesia"
    scratch: ClassVar[list[str]] = [f"{home}/.rabbitmq", "tmp"]
    probes: ClassVar[list[str]] = [
        f"curl -f --user {USER}:$(<$RABBITMQ_PASSWORD_FILE) 127.0.0.1:15672/api/health/checks/{check}" for check in ("virtual-hosts", "local-alarms")
    ]
    pre_stop = "rabbitmqctl stop_app"

    def __init__(self, all_pods):
        super().__init__(all_pods)
        # What other values of the chart change.
        self.password, self.settings, self.variables = PASSWORD, {}, {}

    def prepare(self, pod, node):
        cleanup = {"cluster_formation.node_cleanup.interval": 10, "cluster_formation.node_cleanup.only_log_warning": "true"}
        sockets = {"backlog": 128, "nodelay": "true", "linger.on": "true", "linger.timeout": 0, "keepalive": "false"}
        settings = {"default_user": USER, "cluster_name": "mq", "cluster_partition_handling": "autoheal", "queue_leader_locator": "balanced"}
        settings |= {f"loopback_users.{USER}": "false", "prometheus.tcp.port": 9419}
        settings |= {f"tcp_listen_options.{option}": value for option, value in sockets.items()}
        pod.write("/bitnami/rabbitmq/conf/rabbitmq.conf", conf(settings | DISCOVERY | cleanup | self.settings))
        pod.write(f"/{self.home}/secrets/cookie", COOKIE)
        pod.write(f"/{self.home}/secrets/password", self.password)
        variables = {"NODE_NAME": node, "MNESIA_DIR": f"/{self.data}/{node}", "LOGS": "-", "USERNAME": USER, "ULIMIT_NOFILES": "65535"}
        variables |= {"ERL_COOKIE_FILE": f"/{self.home}/secrets/cookie", "PASSWORD_FILE": f"/{self.home}/secrets/password"}
        variables |= {"PLUGINS": "rabbitmq_management, rabbitmq_peer_discovery_k8s, rabbitmq_auth_backend_ldap"}
        variables |= {"SECURE_PASSWORD": "yes", "DEFINITIONS_FILE": "/app/load_definition.json"}
        variables |= dict.fromkeys(("FORCE_BOOT", "UPDATE_PASSWORD", "LDAP_ENABLE", "LOAD_DEFINITIONS"), "no") | self.variables
        pod.environment |= {f"RABBITMQ_{variable}": value for variable, value in variables.items()}
        # The init container logs with a script of the image.
        shutil.copytree(ROOT / "broker/packaging/image/opt", pod.root / "opt", dirs_exist_ok=True)
        pod.run(". /opt/bitnami/scripts/liblog.sh && info starting")


@pytest.fixture
def three(pytestconfig, tmp_path):
    with pods(tmp_path, pytestconfig.getoption("--binary"), 3) as made:
        yield made


@pytest.mark.parametrize("kind", [Bitnami, CloudPirates, Groundhog2k])
def test_chart_forms_one_cluster_and_restarts_it(three, kind):
    chart = kind(three)
    chart.start([0, 1, 2], chart.is_ordered)
    for ordinal in (2, 1, 0):
        chart.await_voters()
        three[ordinal].run(chart.pre_stop)
        three[ordinal].stop()
        chart.delete(ordinal)
        publish(three[ordinal - 1], b"%d" % ordinal)
        chart.start([ordinal], True)

    # The kubelet must not restart a pod that only lacks a majority.
    chart.delete(1, 2)
    until(lambda: "majority" in three[0].run("rabbitmq-diagnostics -q check_readiness", None).stderr, "the survivor is not ready")
    until(lambda: not three[0].is_open(5672), "the survivor refuses clients")
    three[0].run(chart.probes[0])

    # After all pods were gone, the first is not ready by itself. The manual therefore asks for the policy Parallel.
    chart.delete(0, 1, 2)
    chart.create(0)
    until(lambda: "waiting for the others" in three[0].log(), "the first pod waits")
    assert not chart.is_ready(0)
    chart.start([1, 2], False)
    until(lambda: chart.is_ready(0), "the first pod is ready")
    assert bodies(three[0]) == [b"2", b"1", b"0"]


def test_bitnami_updates_the_password_only_on_request_and_refuses_init_scripts(three):
    chart, pod = Bitnami(three), three[0]
    chart.start([0], True)
    pod.stop()
    chart.password = "-new 'one'"
    chart.create(0).await_start()
    pod.run(f"rabbitmqctl authenticate_user {USER} {PASSWORD}")
    pod.stop()
    chart.variables["UPDATE_PASSWORD"] = "yes"
    chart.create(0)
    until(lambda: pod.run(f"rabbitmqctl authenticate_user {USER} <$RABBITMQ_PASSWORD_FILE", None).returncode == 0, "the new password works")
    assert pod.run(f"rabbitmqctl authenticate_user {USER} {PASSWORD}", None).returncode != 0
    pod.stop()

    # Kubernetes mounts each file of a ConfigMap as a link.
    pod.write("/docker-entrypoint-initdb.d/init-scripts/..data/users.sh", "true")
    (pod.root / "docker-entrypoint-initdb.d/init-scripts/users.sh").symlink_to("..data/users.sh")
    assert chart.create(0).process.wait(DEADLINE_S) == 1
    assert "initScripts" in pod.log() and "/init-scripts/users.sh" in pod.log()


def test_bitnami_with_definitions_asks_for_parallel_pods_and_gets_its_user(three):
    chart = Bitnami(three)
    chart.settings = {"cluster_formation.target_cluster_size_hint": 3, "load_definitions": "/app/load_definition.json"}
    chart.variables["LOAD_DEFINITIONS"] = "yes"
    for pod in three:
        pod.write("/app/load_definition.json", '{"vhosts": [{"name": "loaded"}]}')
    chart.create(0)
    until(lambda: "podManagementPolicy: Parallel" in three[0].log(), "the first pod says what to change")
    chart.start([1, 2], False)
    three[1].run("rabbitmqctl list_vhosts | grep loaded")


def test_first_pod_without_its_volume_forms_no_second_cluster(three):
    chart, first = CloudPirates(three), three[0]
    chart.start([0], True)
    publish(first, b"kept")
    chart.start([1, 2], False)
    chart.await_voters()
    chart.delete(0, 1, 2)
    shutil.rmtree(first.root / chart.data)

    def waits(reason):
        until(lambda: reason in first.log(), reason)
        assert not first.is_open(5672)

    # The pod's network has no DNS server.
    chart.create(0, "files dns")
    waits("DNS does not say whether the pod")
    chart.delete(0)
    chart.resolve([2])
    chart.create(0)
    waits(f"no answer from {name(2)}, which may belong to an existing cluster")

    # Without any other pod, this looks like a first installation.
    chart.resolve([0])
    first.await_start()
    chart.create(1)
    until(lambda: "of its own here" in first.log(), "one member stops the empty broker")
    assert not first.is_open(5672)
    chart.start([2], True)
    until(lambda: three[1].run(f"rabbitmqctl forget_cluster_node {name(0)}", None).returncode == 0, "the first pod is forgotten")
    first.run("rabbitmqctl reset && rabbitmqctl start_app")
    chart.await_voters()
    assert bodies(first) == [b"kept"]


def test_udp_syslog_follows_its_servers_name(three):
    pod = three[0]
    listen = "import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('127.0.0.3', 5140)); print(s.recv(9000))"
    pod.write("/etc/nsswitch.conf", "hosts: files\n")
    pod.write("/etc/hosts", "127.0.0.1 localhost\n127.0.0.2 logs\n")
    pod.write("/etc/rabbitmq/rabbitmq.conf", conf({"log.syslog": "true", "log.syslog.host": "logs", "log.syslog.port": 5140, "log.console": "true"}))
    pod.start()
    pod.await_start()
    pod.write("/etc/hosts", "127.0.0.1 localhost\n127.0.0.3 logs\n")
    with subprocess.Popen(["ip", "netns", "exec", pod.namespace, sys.executable, "-c", listen], stdout=subprocess.PIPE, text=True) as server:
        try:
            until(lambda: pod.run("rabbitmqctl set_cluster_name mq") and server.poll() is not None, "a line reaches the new address")
        finally:
            server.kill()
        assert "rabbitmq-server" in server.stdout.read()
