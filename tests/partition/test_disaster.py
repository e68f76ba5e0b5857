"""Follows docs/operate/disaster.md word for word under Celery's traffic, and lets the Prometheus of `init` find a dead worker."""

import os
import signal
import subprocess
import time

import pytest
import test_production
from harness.federation import until
from harness.manual import code_blocks, shell_blocks
from harness.paths import ROOT, TESTS
from judge import application_runs
from test_production import NODES, OPERATOR, await_scrapes, listed, prometheus, succeeds

pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(900)]

PAGE = ROOT / "docs/operate/disaster.md"
PASSWORD = "second-password"
hosts = test_production.hosts


def install_packages(hosts):
    for name in NODES:
        hosts.install_package(name)
    for name in NODES:
        succeeds(hosts, name, "leveret ctl check_running")


@pytest.fixture
def installed(hosts):
    """The installation of docs/operate/production.md."""
    application_runs.install()
    install, fronts, *_ = shell_blocks(test_production.PAGE)
    install_packages(hosts)
    hosts.run(OPERATOR, install)
    for name in NODES:
        succeeds(hosts, name, "leveret ctl await_online_nodes 3 && leveret ctl check_running && ls /var/lib/leveret/backups/leveret-*.backup")
    hosts.run(OPERATOR, fronts)
    hosts.run(OPERATOR, "cp leveret-init/ca.pem /etc/ssl/leveret-ca.pem")
    return hosts


class Celery:
    """Workers and senders with the manual's settings, on the operator's host. They end with that host."""

    def __init__(self, hosts):
        self.hosts, self.folder = hosts, hosts.home(OPERATOR)
        (self.folder / "records").mkdir()
        (settings,) = code_blocks(ROOT / "docs/clients/celery.md", "python")
        (self.folder / "celeryconfig.py").write_text(settings.replace("PASSWORD", PASSWORD))

    def start(self, role, *words, stdin=subprocess.DEVNULL):
        variables = {
            "PYTHONPATH": f"{self.folder}:{TESTS / 'cluster/deployment'}",
            "CELERY_CONFIG_MODULE": "celeryconfig",
            "RECORDS": str(self.folder / "records"),
        }
        command = [*self.hosts.prefix(OPERATOR), application_runs.ENVIRONMENT / "bin/python", "-m", *words]
        with (self.hosts.folder / OPERATOR / f"var/{role}.log").open("w") as log:
            return subprocess.Popen(command, env=self.hosts.environment | variables, stdin=stdin, stdout=log, stderr=log, start_new_session=True)

    def worker(self):
        return self.start("worker", "celery", "-A", "celery_project", "worker", "--concurrency=1", "--without-mingle")

    def send(self, numbers):
        sender = self.start("sender", "celery_project", stdin=subprocess.PIPE)
        sender.communicate(f"send {numbers.start} {numbers.stop}\n".encode())
        assert sender.returncode == 0

    def await_tasks(self, numbers):
        until(lambda: all((self.folder / f"records/{number}").exists() for number in numbers), "all tasks have run")


def client_url(password):
    return f"export LEVERET_URL='amqps://app:{password}@lb.example:5670?cacertfile=leveret-init/ca.pem'\n"


@pytest.mark.parametrize("rotates_after_backup", [False, True])
def test_worker_survives_the_loss_of_all_hosts(installed, rotates_after_backup):
    hosts, celery = installed, Celery(installed)
    fetch, rebuild, restore, check, restore_and_rotate = shell_blocks(PAGE)
    first_password = hosts.run(OPERATOR, "cat leveret-init/app-password").strip()
    succeeds(hosts, OPERATOR, client_url(first_password) + "leveret declare invoices")
    hosts.run(OPERATOR, client_url(first_password) + "leveret publish invoices saved")

    def back_up():
        # A node that has no backup takes one at once, as it would on the next day.
        hosts.run(NODES[0], "rm /var/lib/leveret/backups/leveret-*.backup")
        succeeds(hosts, NODES[0], "ls /var/lib/leveret/backups/leveret-*.backup")
        hosts.run(OPERATOR, fetch)

    if rotates_after_backup:
        back_up()
    hosts.run(OPERATOR, f"echo {PASSWORD} >new-password && ssh root@{NODES[0]} leveret ctl change_password app {PASSWORD}")
    worker = celery.worker()
    # One task every 100 ms, until the test ends.
    script = "n=1000; while echo send $n $((n += 1)); do sleep 0.1; done"
    commands = subprocess.Popen([*hosts.prefix(OPERATOR), "sh", "-c", script], stdout=subprocess.PIPE)
    with commands.stdout:
        celery.start("traffic", "celery_project", stdin=commands.stdout)
    celery.await_tasks(range(1000, 1010))
    if not rotates_after_backup:
        back_up()

    for name in NODES:
        os.kill(hosts.node_pid(name), signal.SIGKILL)
    for name in NODES:
        hosts.run(name, "flock /var/lib/leveret.lock rm -r /etc/leveret /var/lib/leveret")
    install_packages(hosts)
    hosts.run(OPERATOR, rebuild)

    log = hosts.folder / OPERATOR / "var/worker.log"
    attempts = log.read_text().count("Trying again")
    until(lambda: worker.poll() is not None or log.read_text().count("Trying again") > attempts, "the worker has tried the new cluster")
    assert worker.poll() is None
    for name in NODES:
        assert hosts.attempt(OPERATOR, f"exec 3<>/dev/tcp/{name}/5671").returncode != 0
    admin_status = f"LEVERET_CTL_PASSWORD=$(cat leveret-init/admin-password) leveret ctl --uri https://admin@{NODES[1]} --cacert leveret-init/ca.pem status"
    assert hosts.attempt(OPERATOR, admin_status).returncode != 0

    hosts.run(OPERATOR, restore_and_rotate if rotates_after_backup else restore)
    assert "invoices" in hosts.run(OPERATOR, check)
    succeeds(hosts, OPERATOR, client_url(PASSWORD) + "leveret declare invoices")
    assert hosts.run(OPERATOR, client_url(PASSWORD) + "leveret consume invoices --count 1") == "saved\n"
    assert hosts.attempt(OPERATOR, client_url(first_password) + "leveret declare invoices").returncode != 0
    hosts.run(OPERATOR, admin_status)
    celery.send(range(20))
    celery.await_tasks(range(20))
    assert worker.poll() is None
    assert {row["user"] for row in listed(hosts, NODES[0], "list_connections user")} == {"app"}


def test_prometheus_of_init_names_the_queue_of_a_dead_worker(installed):
    hosts, celery = installed, Celery(installed)
    hosts.run(NODES[0], f"leveret ctl change_password app {PASSWORD}")
    await_scrapes(hosts, NODES)
    worker = celery.worker()
    celery.send(range(5))
    celery.await_tasks(range(5))
    os.killpg(worker.pid, signal.SIGKILL)
    celery.send(range(5, 10))

    # The rules have their real durations. The test's timeout ends this loop.
    while not (firing := [alert["labels"] for alert in prometheus(hosts, "alerts").get("alerts", []) if alert["state"] == "firing"]):
        time.sleep(1)
    assert firing == [{"alertname": "LeveretQueueWithoutConsumer", "job": "leveret", "severity": "critical", "vhost": "/", "queue": "celery"}]
    assert len(prometheus(hosts, "query?query=leveret_backup_age_seconds")["result"]) == len(NODES)
