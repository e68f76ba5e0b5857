"""The Helm chart: its rendered configuration, variables, probes and stop hook, with each pod in a network namespace.

The test plays the kubelet. No container runtime or Kubernetes takes part.
"""

import base64
import json
import os
import re
import signal
import subprocess
import time

import network
import pika
import pytest
import yaml
from harness.paths import ROOT
from harness.servers import have
from harness.switches import missing_tool

CHART = ROOT / "broker/packaging/helm/leveret"
TOOLS = ("rabbitmq-server", "rabbitmqctl", "rabbitmq-diagnostics", "rabbitmq-upgrade")
DEADLINE_S = 120
SECRETS = ("auth.password=secret", "auth.cookie=cookie-of-the-test")


def helm(*words):
    if not have("helm"):
        missing_tool("helm is not installed (conda-forge: kubernetes-helm)")
    return subprocess.run(["helm", *words], check=True, capture_output=True, text=True).stdout


def render(*values):
    """The chart's objects by kind and name."""
    text = helm("template", "mq", CHART, "--namespace", "apps", *(f"--set={value}" for value in values))
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text) if one}


def until(condition, what):
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.1)


class Pod:
    def __init__(self, folder, tools, net, ordinal):
        self.name, self.address = f"mq-leveret-{ordinal}", net.addresses[ordinal]
        self.root, self.tools, self.namespace = folder / self.name, tools, net.namespaces[ordinal]
        self.process = self.hook = None
        for path in ("etc/rabbitmq", "var/lib/rabbitmq"):
            (self.root / path).mkdir(parents=True)
        names = (f"{address} mq-leveret-{n}.mq-leveret-nodes.apps.svc.cluster.local\n" for n, address in enumerate(net.addresses))
        (self.root / "etc/hosts").write_text("127.0.0.1 localhost\n" + "".join(names))

    def start(self, objects):
        (self.container,) = objects["StatefulSet", "mq-leveret"]["spec"]["template"]["spec"]["containers"]
        for name, text in objects["ConfigMap", "mq-leveret"]["data"].items():
            (self.root / "etc/rabbitmq" / name).write_text(text)
        self.environment = {"PATH": f"{self.tools}:{os.environ['PATH']}", "SYS_PREFIX": str(self.root)}
        for variable in self.container["env"]:
            self.environment[variable["name"]] = self.value(variable, objects)
        # The kubelet does this for `fsGroup`.
        subprocess.run(["chmod", "-R", "g+rwX", self.root / "var/lib/rabbitmq"], check=True)
        with (self.root / "log").open("ab") as log:
            self.process = subprocess.Popen(self.inside(self.container["command"]), env=self.environment, stdout=log, stderr=log)

    def value(self, variable, objects):
        if "value" in variable:
            return re.sub(r"\$\((\w+)\)", lambda name: self.environment[name[1]], variable["value"])
        if secret := variable["valueFrom"].get("secretKeyRef"):
            return base64.b64decode(objects["Secret", secret["name"]]["data"][secret["key"]]).decode()
        assert variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name"
        return self.name

    def inside(self, command):
        """`ip netns exec` makes a mount namespace, in which the pod has its own /etc/hosts."""
        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        return ["ip", "netns", "exec", self.namespace, "sh", "-c", script, self.root / "etc/hosts", *command]

    def run(self, *command):
        return subprocess.run(self.inside(command), env=self.environment, capture_output=True, text=True, check=False)

    def passes(self, probe):
        return self.run(*self.container[probe]["exec"]["command"]).returncode == 0

    def await_ready(self):
        until(lambda: self.passes("readinessProbe"), f"{self.name} is not ready")

    def stop(self):
        self.finish_stop(self.begin_stop(), "it is drained")

    def begin_stop(self):
        """Starts the stop hook."""
        hook = self.inside(self.container["lifecycle"]["preStop"]["exec"]["command"])
        self.hook = subprocess.Popen(hook, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True)
        return self.hook

    def finish_stop(self, hook, text="can stop"):
        output = hook.communicate(timeout=DEADLINE_S)[0]
        assert hook.returncode == 0 and text in output, output
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(DEADLINE_S) == 0

    def kill(self):
        if self.hook and self.hook.poll() is None:
            os.killpg(self.hook.pid, signal.SIGKILL)
            self.hook.wait()
        if self.process:
            self.process.kill()
            self.process.wait()

    def connect(self, user="admin", password="secret"):
        return pika.BlockingConnection(pika.ConnectionParameters(self.address, credentials=pika.PlainCredentials(user, password)))

    def publish(self, body):
        with self.connect() as connection:
            channel = connection.channel()
            channel.queue_declare("kept", durable=True)
            channel.confirm_delivery()
            channel.basic_publish("", "kept", body, pika.BasicProperties(delivery_mode=2))

    def drain_queue(self):
        with self.connect() as connection:
            channel = connection.channel()
            return list(iter(lambda: channel.basic_get("kept", auto_ack=True)[2], None))

    def running_nodes(self):
        return len(json.loads(self.run("rabbitmqctl", "cluster_status", "--formatter", "json").stdout)["running_nodes"])


@pytest.fixture
def pods(pytestconfig, tmp_path):
    try:
        network.require()
    except network.Missing as reason:
        missing_tool(str(reason))
    tools = tmp_path / "bin"
    tools.mkdir()
    for name in TOOLS:
        (tools / name).symlink_to(os.path.abspath(pytestconfig.getoption("--binary")))
    net = network.Network(3)
    made = [Pod(tmp_path, tools, net, ordinal) for ordinal in range(3)]
    yield made
    for pod in made:
        pod.kill()
        if pod.process:
            print(f"--- {pod.name}\n{(pod.root / 'log').read_text(errors='replace')[-4000:]}")
    net.close()


def test_chart_passes_lint_and_its_selectors_match():
    helm("lint", "--strict", CHART, "--set=serviceMonitor.enabled=true")
    objects = render("serviceMonitor.enabled=true")
    labels = objects["StatefulSet", "mq-leveret"]["spec"]["template"]["metadata"]["labels"].items()
    nodes = objects["Service", "mq-leveret-nodes"]
    assert nodes["spec"]["selector"].items() <= labels
    assert objects["Service", "mq-leveret"]["spec"]["selector"].items() <= labels
    assert objects["PodDisruptionBudget", "mq-leveret"]["spec"]["selector"]["matchLabels"].items() <= labels
    monitor = objects["ServiceMonitor", "mq-leveret"]["spec"]
    assert monitor["selector"]["matchLabels"].items() <= nodes["metadata"]["labels"].items()
    assert monitor["endpoints"][0]["port"] in [port["name"] for port in nodes["spec"]["ports"]]
    assert objects["PrometheusRule", "mq-leveret"]["spec"] == yaml.safe_load((CHART / "../../leveret-alerts.yml").read_text())
    secret = objects["Secret", "mq-leveret"]["data"]
    assert len({base64.b64decode(secret[key]) for key in ("password", "cookie")}) == 2
    assert ("Secret", "mq-leveret") not in render("auth.existingSecret=own")


def test_only_a_changed_configuration_restarts_the_pods():
    def pod(value):
        return render(value)["StatefulSet", "mq-leveret"]["spec"]["template"]

    assert pod("replicas=5") == pod("replicas=3") == pod("replicas=2") != pod("config=heartbeat = 7")


def test_pods_form_a_cluster_and_survive_a_rolling_update(pods):
    objects = render(*SECRETS)
    pods[0].start(objects)
    until(lambda: pods[0].passes("startupProbe"), "the first pod does not start")
    assert pods[0].passes("livenessProbe")
    assert not pods[0].passes("readinessProbe")
    for pod in pods[1:]:
        pod.start(objects)
    for pod in pods:
        pod.await_ready()
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        pods[0].connect("guest", "guest")

    for ordinal in (2, 1, 0):
        pods[ordinal].stop()
        pods[ordinal - 1].publish(b"%d" % ordinal)
        pods[ordinal].start(objects)
        pods[ordinal].await_ready()
    until(lambda: pods[0].running_nodes() == 3, "a node is missing")
    assert pods[0].drain_queue() == [b"2", b"1", b"0"]

    # A pod without a majority leaves the Service, and is not restarted.
    pods[1].kill()
    pods[2].kill()
    until(lambda: not pods[0].passes("readinessProbe"), "a pod in a minority stays ready")
    assert pods[0].passes("livenessProbe")

    pods[0].process.send_signal(signal.SIGSTOP)
    probe = pods[0].container["livenessProbe"]
    command = [*probe["exec"]["command"], "--timeout", str(probe["timeoutSeconds"])]
    until(lambda: pods[0].run(*command).returncode == 75, "a stopped pod passes its liveness probe")
    assert probe["failureThreshold"] * probe["periodSeconds"] + probe["terminationGracePeriodSeconds"] < 10


def test_stop_hook_keeps_the_majority_until_all_pods_stop(pods):
    objects = render(*SECRETS)
    assert objects["StatefulSet", "mq-leveret"]["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] > 7 * 24 * 3600
    for pod in pods:
        pod.start(objects)
    for pod in pods:
        pod.await_ready()
    pods[0].kill()
    hook = pods[2].begin_stop()
    assert "--timeout 604800" in hook.args[-1]
    until(lambda: "prepare_stop" in (pods[2].root / "log").read_text(), "the hook does not ask")
    with pytest.raises(subprocess.TimeoutExpired):
        hook.wait(5)
    pods[1].publish(b"served")
    pods[1].finish_stop(pods[1].begin_stop())
    pods[2].finish_stop(hook)


@pytest.mark.parametrize(
    ("reason", "last_call"),
    [("there are too few nodes", "--timeout 1"), ("start rabbit@mq-leveret-0 first", "--timeout 900")],
)
def test_stop_hook_ends_with_an_image_that_lacks_prepare_stop(tmp_path, reason, last_call):
    tool, calls = tmp_path / "rabbitmq-upgrade", tmp_path / "calls"
    tool.write_text(f'#!/bin/sh\necho "$*" >>{calls}\n[ "$1" != prepare_stop ] || exit 64\necho "{reason}" >&2\nexit 69\n')
    tool.chmod(0o755)
    (container,) = render()["StatefulSet", "mq-leveret"]["spec"]["template"]["spec"]["containers"]
    subprocess.run(container["lifecycle"]["preStop"]["exec"]["command"], env={"PATH": f"{tmp_path}:{os.environ['PATH']}"}, check=False)
    assert calls.read_text().splitlines()[-1] == f"await_online_quorum_plus_one {last_call}"


def test_one_replica_grows_to_three_with_its_messages(pods):
    pods[0].start(render(*SECRETS, "replicas=1"))
    pods[0].await_ready()
    pods[0].publish(b"standalone")
    three = render(*SECRETS)
    for pod in pods[1:]:
        pod.start(three)
    # A rolling update restarts the first pod only after the others are ready.
    for pod in pods[1:]:
        pod.await_ready()
    pods[0].stop()
    pods[0].start(three)
    for pod in pods:
        pod.await_ready()
    assert pods[2].drain_queue() == [b"standalone"]
