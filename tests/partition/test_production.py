"""Follows docs/operate/production.md word for word, and then fails each node under oslo.messaging and Celery."""

import configparser
import json
import os
import re
import signal
import ssl
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, closing, contextmanager

import network
import pytest
from harness.federation import until
from harness.manual import code_blocks, shell_blocks
from harness.paths import ROOT, TESTS
from harness.programs import node_modules
from harness.servers import have
from harness.switches import missing_tool
from hosts import PROXY_ID, Hosts
from judge import application_runs

pytestmark = pytest.mark.leveret_only

PAGE = ROOT / "docs/operate/production.md"
NODES = ["mq1.example", "mq2.example", "mq3.example"]
ADDED, PROXY, MONITOR, OPERATOR = "mq4.example", "lb.example", "monitor.example", "operator.example"
TASKS = 20


@pytest.fixture
def hosts(pytestconfig, tmp_path):
    for program in ("haproxy", "prometheus", "nsenter", "setpriv"):
        if not have(program):
            missing_tool(f"there is no {program}")
    try:
        network.require()
    except network.Missing as reason:
        missing_tool(str(reason))
    with closing(Hosts([*NODES, ADDED, PROXY, MONITOR, OPERATOR], tmp_path, pytestconfig.getoption("--binary"))) as hosts:
        yield hosts


def succeeds(hosts, name, script):
    until(lambda: hosts.attempt(name, script).returncode == 0, f"{script} succeeds on {name}")


def listed(hosts, name, words):
    return json.loads(hosts.run(name, f"leveret ctl {words} --formatter json"))


def prometheus(hosts, path):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with direct.open(f"http://{hosts.addresses[MONITOR]}:9090/api/v1/{path}", timeout=10) as response:
            return json.load(response)["data"]
    except OSError:
        return {}


def await_scrapes(hosts, names):
    def healthy():
        targets = prometheus(hosts, "targets").get("activeTargets", [])
        return {target["labels"]["instance"] for target in targets if target["health"] == "up" and target["labels"]["job"] == "leveret"}

    until(lambda: healthy() == {f"{name}:15691" for name in names}, "Prometheus scrapes all nodes")


def client_settings(output):
    """The printed settings of oslo.messaging and of Celery."""
    _, oslo, celery = re.split("^# (?:oslo.messaging|Celery):.*\n", output, flags=re.MULTILINE)
    return oslo.strip() + "\n", celery


AMQPLIB_ROUND_TRIP = """
const connection = await connect();
const channel = await connection.createConfirmChannel();
const { queue } = await channel.assertQueue("", { exclusive: true });
channel.sendToQueue(queue, Buffer.from("from amqplib"));
await channel.waitForConfirms();
console.log(String((await channel.get(queue)).content));
await connection.close();
"""


class Clients:
    """An RPC server, its caller, a Celery worker and a sender of tasks, with the settings that `init` has printed."""

    def __init__(self, hosts, stack, output, name, pool="prefork"):
        self.hosts, self.stack, self.calls = hosts, stack, 0
        self.folder = hosts.home(OPERATOR) / name
        (self.folder / "records").mkdir(parents=True)
        oslo, celery = client_settings(output)
        (self.folder / "celeryconfig.py").write_text(celery)
        settings = configparser.ConfigParser(default_section="none")
        settings.read_string(oslo)
        peer = [sys.executable, TESTS / "interop/oslo_peer.py", settings["DEFAULT"]["transport_url"]]
        options = json.dumps(dict(settings["oslo_messaging_rabbit"]))
        python = application_runs.ENVIRONMENT / "bin/python"
        server, self.caller = (self.start(role, [*peer, role, options]) for role in ("server", "caller"))
        self.start("worker", [python, "-m", "celery", "-A", "celery_project", "worker", "--concurrency=1", f"--pool={pool}", "--without-mingle"])
        self.sender = self.start("sender", [python, "-m", "celery_project"])
        assert json.loads(server('{"do": "start_server"}')) == {"value": None}

    def start(self, role, command):
        """Returns a function that sends the program a line, and returns the line of its answer."""
        variables = {
            "PYTHONPATH": f"{self.folder}:{TESTS / 'cluster/deployment'}",
            "CELERY_CONFIG_MODULE": "celeryconfig",
            "RECORDS": str(self.folder / "records"),
        }
        log = self.hosts.folder / OPERATOR / f"var/{self.folder.name}-{role}.log"
        with log.open("w") as errors:
            process = subprocess.Popen(
                [*self.hosts.prefix(OPERATOR), *command], env=self.hosts.environment | variables,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True, start_new_session=True,
            )  # fmt: skip
        self.stack.callback(process.communicate)
        self.stack.callback(os.killpg, process.pid, signal.SIGKILL)

        def ask(line):
            print(line, file=process.stdin, flush=True)
            answer = process.stdout.readline()
            assert answer, f"the {role} has ended"
            return answer

        return ask

    def work(self):
        """Every call gets its answer, and every task runs."""
        numbers = range(self.calls, self.calls + TASKS)
        request = json.dumps({"do": "call", "to": "server", "first": numbers.start, "count": TASKS})
        self.sender(f"send {numbers.start} {numbers.stop}")
        assert json.loads(self.caller(request)) == {"value": [["server", number] for number in numbers]}
        until(lambda: all((self.folder / f"records/{number}").exists() for number in numbers), "all tasks have run")
        self.calls = numbers.stop


@contextmanager
def failed(hosts, name, fault):
    os.kill(hosts.node_pid(name), fault)
    yield
    if fault == signal.SIGSTOP:
        os.kill(hosts.node_pid(name), signal.SIGCONT)
    else:
        hosts.run(name, "systemctl restart leveret")
    succeeds(hosts, name, "leveret ctl await_startup && leveret ctl check_running && leveret ctl await_online_quorum_plus_one")


def follow_printed_commands(hosts, output):
    hosts.run(OPERATOR, "\n".join(line for line in output.splitlines() if line.startswith("for host in ")))


def set_up(hosts, words, settings=""):
    """Follows the commands that `init` prints for one node on the operator's host, and returns its output."""
    application_runs.install()
    hosts.install_package(OPERATOR)
    succeeds(hosts, OPERATOR, "leveret ctl check_running")
    for address in ("::1", hosts.addresses[OPERATOR]):
        (hosts.folder / address).symlink_to(OPERATOR)
    output = hosts.run(OPERATOR, f"mkdir /etc/leveret/conf.d && echo '{settings}' >/etc/leveret/conf.d/test.conf && leveret init {words}")
    follow_printed_commands(hosts, output)
    hosts.run(OPERATOR, "cp leveret-init/ca.pem /etc/ssl/leveret-ca.pem && cp leveret-init/haproxy.cfg /etc/haproxy && systemctl restart haproxy")
    succeeds(hosts, OPERATOR, "leveret ctl await_startup && leveret ctl list_users | grep admin")
    return output


@pytest.mark.timeout(900)
def test_installation_from_the_manual_survives_each_node_and_grows(hosts):
    application_runs.install()
    install, fronts, check, connect = shell_blocks(PAGE)
    add_host, renew = re.findall(r"^\| `(leveret init [^`]+)` \|", PAGE.read_text(), re.MULTILINE)
    for name in (*NODES, ADDED):
        hosts.install_package(name)
    for name in (*NODES, ADDED):
        succeeds(hosts, name, "leveret ctl check_running")

    output = hosts.run(OPERATOR, install)
    assert [line for line in output.splitlines() if line.startswith("for host in ")] == install.splitlines()[1:]
    for name in NODES:
        succeeds(hosts, name, "leveret ctl await_online_nodes 3 && leveret ctl check_running")
        report = hosts.run(name, "setpriv --reuid leveret --regid leveret --clear-groups leveret config check --config /etc/leveret/leveret.conf --data-dir /var/lib/leveret")
        assert not re.search(r"^Warnings:$|valid, with", report, re.MULTILINE), report
    assert {user["user"]: user["tags"] for user in listed(hosts, NODES[0], "list_users")} == {"admin": ["administrator"], "app": []}

    hosts.run(OPERATOR, fronts)
    succeeds(hosts, OPERATOR, f"exec 3<>/dev/tcp/{PROXY}/5670")
    assert f"Uid:\t{PROXY_ID}" in hosts.run(PROXY, "cat /proc/$(cat /var/lib/haproxy.pid)/status")
    await_scrapes(hosts, NODES)
    rules = [rule for group in prometheus(hosts, "rules")["groups"] for rule in group["rules"]]
    assert rules and not [rule for rule in rules if rule["health"] == "err" or rule.get("state") == "firing"]
    checklist = json.loads(hosts.attempt(NODES[0], f"{check.strip()} --formatter json").stdout)["checklist"]
    # The hosts share a busy machine, and have no systemd.
    assert {line["name"] for line in checklist if line["fault"]} <= {"separate_hosts", "disk_speed", "supervisor"}

    assert hosts.run(OPERATOR, connect).endswith("Hello, world\n")
    for port in (5672, 15672, 15692):
        assert hosts.attempt(OPERATOR, f"exec 3<>/dev/tcp/{NODES[0]}/{port}").returncode != 0
    hosts.run(OPERATOR, f"LEVERET_CTL_PASSWORD=$(cat leveret-init/admin-password) leveret ctl --uri https://admin@{NODES[1]} --cacert leveret-init/ca.pem status")

    password = hosts.run(OPERATOR, "cp leveret-init/ca.pem /etc/ssl/leveret-ca.pem && cat leveret-init/app-password").strip()
    manual = code_blocks(ROOT / "docs/start/openstack.md", "ini") + code_blocks(ROOT / "docs/clients/celery.md", "python")
    assert list(client_settings(output.replace(password, "PASSWORD"))) == manual
    with ExitStack() as stack:
        clients = Clients(hosts, stack, output, "proxied")
        clients.work()
        connections = listed(hosts, NODES[0], "list_connections peer_host ssl")
        assert {(row["peer_host"], row["ssl"]) for row in connections} == {(hosts.addresses[OPERATOR], True)}
        for fault in (signal.SIGKILL, signal.SIGSTOP):
            for name in NODES:
                with failed(hosts, name, fault):
                    clients.work()
                clients.work()

    with ExitStack() as stack:
        without_proxy = hosts.run(OPERATOR, f"cp -a leveret-init copy && leveret init --dir copy --remove {PROXY}")
        clients = Clients(hosts, stack, without_proxy.replace("PASSWORD", password), "direct")
        clients.work()
        for name in NODES:
            with failed(hosts, name, signal.SIGKILL):
                clients.work()

    follow_printed_commands(hosts, hosts.run(OPERATOR, add_host))
    succeeds(hosts, ADDED, "leveret ctl await_startup && leveret ctl await_online_nodes 4")
    hosts.run(OPERATOR, fronts)
    await_scrapes(hosts, [*NODES, ADDED])

    follow_printed_commands(hosts, hosts.run(OPERATOR, f"leveret init --proxy {MONITOR}"))
    follow_printed_commands(hosts, hosts.run(OPERATOR, renew))
    for name in (*NODES, ADDED):
        renewed = (hosts.home(OPERATOR) / f"leveret-init/hosts/{name}/server.pem").read_text()
        until(lambda name=name, renewed=renewed: ssl.get_server_certificate((hosts.addresses[name], 5671)) == renewed, f"{name} shows its new certificate")
    assert hosts.run(OPERATOR, connect).endswith("Hello, world\n")


def test_host_and_proxy_may_be_ipv6_addresses(hosts):
    hosts.install_package(OPERATOR)
    succeeds(hosts, OPERATOR, "leveret ctl check_running")
    (hosts.folder / "::1").symlink_to(OPERATOR)
    follow_printed_commands(hosts, hosts.run(OPERATOR, "leveret init ::1 --proxy ::1"))
    succeeds(hosts, OPERATOR, "leveret ctl -n 'leveret@[::1]' check_running")
    hosts.run(OPERATOR, "cp leveret-init/haproxy.cfg /etc/haproxy && systemctl restart haproxy")
    succeeds(hosts, OPERATOR, "exec 3<>/dev/tcp/::1/5670")
    for address in ("[::1]:5670", "[::1]:5671"):
        assert hosts.run(OPERATOR, shell_blocks(PAGE)[-1].replace(f"{PROXY}:5670", address)).endswith("Hello, world\n")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("form", [OPERATOR, f"{OPERATOR} --proxy localhost=127.0.0.1", "::1", "::1 --proxy ::1"])
def test_printed_settings_of_a_service_work_and_pass_the_checklist(hosts, form):
    output = set_up(hosts, f"{form} --service nova")
    (create,) = [line for line in output.splitlines() if line.startswith("for name in ")]
    hosts.run(OPERATOR, create)
    assert [row["vhost"] for row in listed(hosts, OPERATOR, "list_user_permissions nova")] == ["nova"]

    home = hosts.home(OPERATOR)
    (home / "node_modules").symlink_to(node_modules("amqplib"))
    (home / "client.mjs").write_text(output[output.index("// amqplib") : output.index("# Spring Boot")] + AMQPLIB_ROUND_TRIP)
    succeeds(hosts, OPERATOR, "node client.mjs | grep -x 'from amqplib'")
    with ExitStack() as stack:
        Clients(hosts, stack, output, "nova").work()
        assert {(row["user"], row["vhost"]) for row in listed(hosts, OPERATOR, "list_connections user vhost")} == {("nova", "nova")}
        checklist = json.loads(hosts.attempt(OPERATOR, "leveret ctl doctor --production --formatter json").stdout)["checklist"]
    assert {line["name"] for line in checklist if line["fault"]} <= {"nodes", "host_names", "disk_speed", "supervisor", "metrics", "backup"}, checklist

    hosts.run(OPERATOR, "leveret ctl change_password nova changed")
    hosts.attempt(OPERATOR, create)
    hosts.run(OPERATOR, "leveret ctl authenticate_user nova changed")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_celery_runs_long_and_late_tasks_once(hosts, pool):
    output = set_up(hosts, OPERATOR, "consumer_timeout = 1000\nheartbeat = 1")
    with ExitStack() as stack:
        clients = Clients(hosts, stack, output, pool, pool)
        clients.work()
        for name, arguments in ("late", """'["late", 0]' --countdown 5"""), ("long", """'["long", 8]'"""):
            call = f"{application_runs.ENVIRONMENT}/bin/python -m celery --config celeryconfig call count_run --args {arguments}"
            hosts.run(OPERATOR, f"cd {pool} && {call}")
            until((clients.folder / "records" / name).exists, f"the {name} task has started")
        until(lambda: not any(row["messages"] for row in listed(hosts, OPERATOR, "list_queues name messages")), "the tasks are acked")
        assert [(clients.folder / "records" / name).read_text() for name in ("late", "long")] == ["x", "x"]
        clients.work()
