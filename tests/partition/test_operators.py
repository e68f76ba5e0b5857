"""What RabbitMQ's Cluster Operator (2.16 to 2.22) and the infra-operator of openstack-k8s-operators do to their pods.

The tests play the operator and the kubelet: files, variables, user, read-only root, probes, hooks and commands.
"""

import json
import shutil
import subprocess

import pika
import pytest
from harness.authority import Authority
from harness.federation import until
from pods import IMAGE_COMMAND, pods

# The control socket's path is longer than a socket address with these names.
NAME, NAMESPACE = "rabbitmq-notifications", "openstack-production"
USER, PASSWORD = "default_user_x1", "generated-password"
PLUGINS = ["rabbitmq_peer_discovery_k8s", "rabbitmq_prometheus", "rabbitmq_management"]
EVAL = "rabbitmqctl eval 'rabbit_nodes:reached_target_cluster_size().'"
# Of 2.19.2 to 2.21, and of later releases with the annotation `legacy-startup-probe`.
EXEC_PROBES = f"{EVAL} | grep -q '^true$'", f'[[ "true" == "$({EVAL})" ]]'
HTTP_PROBE = "/api/health/checks/reached-target-cluster-size"
# The operators ignore a failure of the second command. Here each has to succeed.
PRE_STOP = " && ".join(f"rabbitmq-upgrade {it} -t 600" for it in ("await_online_quorum_plus_one", "await_online_synchronized_mirror", "drain"))
TLS = "/etc/rabbitmq-tls"
TLS_FILES = {"cacertfile": f"{TLS}/ca.crt", "certfile": f"{TLS}/tls.crt", "keyfile": f"{TLS}/tls.key"}
DEFAULTS = {
    "cluster_name": NAME,
    "cluster_partition_handling": "pause_minority",
    "cluster_formation.peer_discovery_backend": "rabbit_peer_discovery_k8s",
    "cluster_formation.k8s.host": "kubernetes.default",
    "cluster_formation.k8s.address_type": "hostname",
    "auth_mechanisms.1": "PLAIN",
    "auth_mechanisms.2": "AMQPLAIN",
    "disk_free_limit.absolute": "2GB",
    "log.console": "true",
    "queue_master_locator": "min-masters",
}


def conf(settings):
    return "".join(f"{key} = {value}\n" for key, value in settings.items())


def terms(options):
    return "[" + ", ".join(f"{{{name}, {value}}}" for name, value in options.items()) + "]"


def host(ordinal):
    return f"{NAME}-server-{ordinal}.{NAME}-nodes.{NAMESPACE}"


class StatefulSet:
    def __init__(self, all_pods):
        self.pods, self.replicas, self.command = all_pods, 0, IMAGE_COMMAND
        self.plugins, self.settings, self.files, self.variables = list(PLUGINS), {}, {}, {}

    def create(self, ordinal):
        """Starts a pod with fresh files. Only its persistent volume outlasts the previous pod."""
        pod = self.pods[ordinal]
        pod.volumes = ["var/lib/rabbitmq", "var/lib/rabbitmq/mnesia", "operator"]
        shutil.rmtree(pod.root / "operator", ignore_errors=True)
        files = {
            "/etc/hosts": "127.0.0.1 localhost\n" + "".join(f"{it.address} {host(at)}\n" for at, it in enumerate(self.pods)),
            "/etc/rabbitmq/conf.d/10-operatorDefaults.conf": conf(DEFAULTS | {"cluster_formation.target_cluster_size_hint": self.replicas}),
            "/etc/rabbitmq/conf.d/11-default_user.conf": conf({"default_user": USER, "default_pass": PASSWORD}),
            # The test must not depend on 2 GB of free disk space.
            "/etc/rabbitmq/conf.d/90-userDefinedConfiguration.conf": conf(self.settings | {"disk_free_limit.absolute": "50MB"}),
        }
        for path, text in (files | self.files).items():
            pod.write(path, text)
        pod.environment |= self.variables | {
            "RABBITMQ_ENABLED_PLUGINS_FILE": "/operator/enabled_plugins",
            "RABBITMQ_USE_LONGNAME": "true",
            "RABBITMQ_NODENAME": f"rabbit@{host(ordinal)}",
        }
        # The init container, and then the effect of `fsGroup` on the persistent volume.
        pod.run(f"echo '[{','.join(self.plugins)}].' >/operator/enabled_plugins; cd; printf cookie >.erlang.cookie; chmod 600 .erlang.cookie")
        subprocess.run(["chmod", "-R", "g+rwX", pod.root / "var/lib/rabbitmq/mnesia"], check=True)
        pod.start(*self.command)
        return pod

    def scale(self, replicas):
        """Adds pods. The running ones are not restarted, and keep the files that they have."""
        before, self.replicas = self.replicas, replicas
        for pod in [self.create(ordinal) for ordinal in range(before, replicas)]:
            pod.await_start()
        for pod in self.pods[:replicas]:
            until(lambda pod=pod: pod.run(f"rabbitmqctl await_online_nodes {replicas} && {EXEC_PROBES[0]}", None).returncode == 0, "the probe passes")

    def roll(self, meanwhile):
        for ordinal in reversed(range(self.replicas)):
            self.pods[ordinal].run(PRE_STOP)
            self.pods[ordinal].stop()
            meanwhile(self.pods[(ordinal + 1) % self.replicas], b"%d" % ordinal)
            self.create(ordinal).await_start()

    def add_certificate(self, folder, extensions):
        authority = Authority(folder, "operator")
        for path, file in zip(TLS_FILES.values(), (authority.pem, *authority.sign("/CN=rabbitmq", extensions)), strict=True):
            self.files[path] = file.read_text()


@pytest.fixture
def cluster(pytestconfig, tmp_path):
    with pods(tmp_path, pytestconfig.getoption("--binary"), 4) as made:
        yield StatefulSet(made)


def publish(pod, body):
    with pod.connect(USER, PASSWORD) as connection:
        channel = connection.channel()
        channel.queue_declare("kept", durable=True, arguments={"x-queue-type": "quorum"})
        channel.confirm_delivery()
        channel.basic_publish("", "kept", body, pika.BasicProperties(delivery_mode=2))


def bodies(pod):
    with pod.connect(USER, PASSWORD) as connection:
        channel = connection.channel()
        return list(iter(lambda: channel.basic_get("kept", auto_ack=True)[2], None))


def startup_probes(pod):
    return [*(pod.run(probe, None).returncode == 0 for probe in EXEC_PROBES), pod.is_open(15672) and pod.get(15672, HTTP_PROBE)[0] == 200]


def test_cluster_operator_deploys_changes_and_restarts_three_pods(cluster):
    cluster.settings["total_memory_available_override_value"] = 1717986919
    cluster.replicas = 3
    first = cluster.create(0)
    until(lambda: "waiting for the cluster" in first.log(), "the first pod waits")
    assert not any(startup_probes(first)) and not first.is_open(5672)
    three = [first, cluster.create(1), cluster.create(2)]
    for pod in three:
        pod.await_start()
        until(lambda pod=pod: all(startup_probes(pod)), "the probes pass")
        assert pod.is_open(5672) and pod.get(15692, "/metrics")[0] == 200
    first.run("rabbitmqctl await_online_nodes 3 && rabbitmqctl enable_feature_flag all")
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        first.connect("guest", "guest")
    login = f"{USER}:{PASSWORD}"
    assert json.loads(first.get(15672, "/api/overview", login=login)[1])["rabbitmq_version"]
    assert first.get(15672, "/api/deprecated-features/used", login=login) == (200, b"[]")
    until(lambda: first.get(15672, "/api/health/checks/node-is-quorum-critical", login=login)[0] == 200, "the pod is not critical")

    def set_plugins(*additional):
        cluster.plugins = [*PLUGINS, *additional]
        for pod in three:
            pod.run(f"rabbitmq-plugins set {' '.join(cluster.plugins)}")
        return [pod.is_open(1883) for pod in three]

    assert all(set_plugins("rabbitmq_mqtt", "rabbitmq_shovel_management"))
    cluster.roll(publish)
    first.run("rabbitmqctl await_online_nodes 3 && rabbitmq-queues rebalance all")
    assert all(pod.is_open(1883) for pod in three)
    assert not any(set_plugins())

    cluster.scale(4)
    assert all(startup_probes(cluster.pods[3]))
    # A pod can restart while another one is missing.
    for pod in cluster.pods[2:]:
        pod.kill()
    cluster.create(2).await_start()
    assert all(startup_probes(cluster.pods[2]))
    assert bodies(cluster.pods[2]) == [b"2", b"1", b"0"]


def test_one_pod_scales_to_three_with_its_messages(cluster):
    cluster.scale(1)
    assert all(startup_probes(cluster.pods[0]))
    publish(cluster.pods[0], b"standalone")
    cluster.scale(3)
    cluster.pods[0].run(PRE_STOP)
    cluster.pods[0].stop()
    assert bodies(cluster.pods[2]) == [b"standalone"]
    cluster.create(0).await_start()
    cluster.pods[0].run("rabbitmqctl await_online_nodes 3")


def test_cluster_operator_without_plain_listeners(cluster, tmp_path):
    cluster.add_certificate(tmp_path / "ca", "")
    cluster.plugins += ["rabbitmq_mqtt", "rabbitmq_stomp", "rabbitmq_web_mqtt", "rabbitmq_web_stomp"]
    listeners = {"listeners.ssl.default": 5671, "mqtt.listeners.ssl.default": 8883, "stomp.listeners.ssl.1": 61614}
    ports = {"management": 15671, "prometheus": 15691, "web_mqtt": 15676, "web_stomp": 15673}
    listeners |= {f"{name}.ssl.port": port for name, port in ports.items()}
    closed = "listeners.tcp", "mqtt.listeners.tcp", "stomp.listeners.tcp", "web_mqtt.tcp.listener", "web_stomp.tcp.listener"
    cluster.settings = listeners | dict.fromkeys(closed, "none") | {"ssl_options.verify": "verify_peer"}
    for prefix in ("ssl_options", *(f"{name}.ssl" for name in ports)):
        cluster.settings |= {f"{prefix}.{name}": path for name, path in TLS_FILES.items()}
    cluster.scale(1)
    pod = cluster.pods[0]
    assert all(map(pod.is_open, listeners.values()))
    assert not any(map(pod.is_open, (5672, 1883, 61613, 15672, 15674, 15675, 15692)))
    assert [pod.get(15671, HTTP_PROBE, tls=True)[0], pod.get(15691, "/metrics", tls=True)[0]] == [200, 200]
    pod.run(PRE_STOP)
    pod.stop()


def as_infra_operator(cluster, tmp_path, versions, extensions, verify="verify_none"):
    cluster.command = ("rabbitmq-server",)
    cluster.add_certificate(tmp_path / "ca", extensions)
    files = {name: f'"{path}"' for name, path in TLS_FILES.items()} | {"secure_renegotiate": "true", "versions": versions}
    server = files | {"verify": verify, "fail_if_no_peer_cert": str(verify == "verify_peer").lower()}
    clients = files | {"verify": "verify_none", "fail_if_no_peer_cert": "false", "depth": 1, "reuse_sessions": "true"}
    clients |= {"honor_cipher_order": "false", "honor_ecc_order": "false"}
    advanced = {
        "ssl": terms({"protocol_version": versions}),
        "rabbit": terms({"ssl_options": terms(clients)}),
        "rabbitmq_management": terms({"ssl_config": terms(clients | {"ip": '"::"'})}),
        "client": terms({"cacertfile": files["cacertfile"], "verify": "verify_peer", "secure_renegotiate": "true", "versions": versions}),
    }
    options = "/etc/rabbitmq/inter-node-tls.config"
    cluster.files[options] = terms({"server": terms(server), "client": terms(files | {"verify": verify})}) + ".\n"
    cluster.files["/etc/rabbitmq/advanced.config"] = terms(advanced) + ".\n"
    flags = f"-proto_dist inet_tls -ssl_dist_optfile {options}"
    cluster.variables = {"RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": flags, "RABBITMQ_CTL_ERL_ARGS": flags, "RABBITMQ_CONFIG_FILES": "/etc/rabbitmq/conf.d"}
    reconciliation = {"enabled": "true", "target_group_size": 3, "auto_remove": "false"}
    cluster.settings = {f"quorum_queue.continuous_membership_reconciliation.{name}": value for name, value in reconciliation.items()} | {
        "cluster_formation.k8s.service_name": f"{NAME}-nodes",
        "queue_leader_locator": "balanced",
        "log.console.level": "info",
        "vm_memory_high_watermark.relative": 0.6,
        "management.tcp.ip": "::",
        "prometheus.tcp.ip": "::",
        "management.ssl.port": 15671,
        "prometheus.ssl.port": 15691,
    }


@pytest.mark.parametrize(
    "versions, extensions, verify",
    [
        ("['tlsv1.2']", "subjectAltName=DNS:rabbitmq.svc\nextendedKeyUsage=serverAuth", "verify_none"),
        ("['tlsv1.2','tlsv1.3']", f"subjectAltName=DNS:*.{NAME}-nodes.{NAMESPACE}\nextendedKeyUsage=serverAuth,clientAuth", "verify_peer"),
    ],
    ids=["certificate of the service", "certificate of the pods"],
)
def test_infra_operator_deploys_and_restarts_three_pods_with_tls(cluster, tmp_path, versions, extensions, verify):
    as_infra_operator(cluster, tmp_path, versions, extensions, verify)
    cluster.settings |= {"listeners.ssl.default": 5671, "management.tcp.port": 15672, "prometheus.tcp.port": 15692}
    cluster.scale(3)
    cluster.roll(publish)
    for pod in cluster.pods[:3]:
        assert pod.is_open(5671) and pod.get(15691, "/metrics", tls=True)[0] == 200
        assert pod.get(15671, "/api/vhosts", tls=True, login=f"{USER}:{PASSWORD}")[0] == 200
        assert "reject this certificate" not in pod.log()
    assert bodies(cluster.pods[1]) == [b"2", b"1", b"0"]


def test_infra_operator_with_its_proxy_has_amqp_on_loopback(cluster, tmp_path):
    as_infra_operator(cluster, tmp_path, "['tlsv1.2','tlsv1.3']", "")
    cluster.settings |= {"listeners.tcp.1": "127.0.0.1:5673", "listeners.ssl.1": "127.0.0.1:5674", "listeners.ssl.default": "127.0.0.1:5674"}
    cluster.settings["quorum_queue.property_equivalence.relaxed_checks_on_redeclaration"] = "true"
    cluster.scale(1)
    pod = cluster.pods[0]
    pod.run("rabbitmq-diagnostics ping && rabbitmq-diagnostics check_port_listener 5674")
    assert not any(map(pod.is_open, (5671, 5672, 5673, 5674)))
