"""Runs the programs of `applications/` on three nodes of one broker, kills the first node, and collects their outcomes."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from harness import rabbitmq4
from harness.programs import TOOLS

from judge.brokers import Node

PROGRAMS = Path(__file__).with_name("applications")
NAMES = os.environ.get("LEVERET_TEST_APPLICATIONS", "celery dramatiq faststream retry_queues mqtt_hub").split()
ENVIRONMENT = TOOLS / "applications"

Outcomes = dict[str, dict[str, Any]]


def install() -> None:
    """Installs the pinned packages in an environment of their own, unless it has these pins."""
    pins, installed = PROGRAMS / "requirements.txt", ENVIRONMENT / "pins"
    if not installed.exists() or installed.read_text() != pins.read_text():
        subprocess.run([sys.executable, "-m", "venv", ENVIRONMENT], check=True)
        subprocess.run([ENVIRONMENT / "bin/pip", "install", "--quiet", "--no-compile", "--requirement", pins], check=True)
        installed.write_text(pins.read_text())


@contextmanager
def rabbitmq_cluster(folder: Path) -> Iterator[list[Node]]:
    rabbitmq4.install()
    with ExitStack() as stack:
        servers = [stack.enter_context(rabbitmq4.RabbitMQ4(folder / f"rabbitmq{number}")) for number in range(3)]
        nodes = [Node(server) for server in servers]
        members = {f"cluster_formation.classic_config.nodes.{at}": f"test{it.port}@localhost" for at, it in enumerate(servers)}
        for server in servers:
            server.plugins = ("rabbitmq_mqtt",)
            server.settings = {key: value for key, value in server.settings.items() if key.startswith("mqtt.")} | members
            # The nodes find each other through the first one's epmd.
            server.epmd_port, server.epmd = servers[0].epmd_port, servers[0].epmd
            server.data_dir.mkdir(parents=True)
            (cookie := server.data_dir / ".erlang.cookie").write_text("applications")
            cookie.chmod(0o400)
            server.start(wait=False)
        for server in servers:
            server.wait_serving()
        nodes[0].ctl("await_online_nodes", "3").check_returncode()
        yield nodes


class Application:
    def __init__(self, name: str, nodes: Sequence[Node], folder: Path) -> None:
        self.folder = folder
        folder.mkdir(parents=True)
        variables = {
            "AMQP_PORTS": " ".join(str(node.amqp_port) for node in nodes),
            "MQTT_PORTS": " ".join(str(node.mqtt_port) for node in nodes),
            "STAGE_FOLDER": str(folder),
            "PYTHONPATH": str(PROGRAMS),
        }
        with (folder / "log").open("w") as log:
            self.process = subprocess.Popen(
                [ENVIRONMENT / "bin/python", "-m", f"with_{name}"],
                cwd=folder, env={**os.environ, **variables}, text=True, start_new_session=True,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
            )  # fmt: skip

    def await_line(self) -> None:
        assert self.process.stdout
        self.process.stdout.readline()

    def proceed(self) -> None:
        assert self.process.stdin
        with suppress(BrokenPipeError):
            os.write(self.process.stdin.fileno(), b"\n")

    def outcomes(self) -> dict[str, Any]:
        """Waits for the end. The outcome `failure` has the end of the log if the program has failed."""
        failure = self.process.wait(600) and (self.folder / "log").read_text()[-3000:]
        (file := self.folder / "outcomes").touch()
        return {**dict(map(json.loads, file.read_text().splitlines())), "failure": failure or None}

    def close(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.communicate()


def run_all(nodes: Sequence[Node], folder: Path) -> Outcomes:
    """The applications take turns on the healthy cluster, and then share one death."""
    install()
    with ExitStack() as stack:
        running = {}
        for name in NAMES:
            stack.callback((application := Application(name, nodes, folder / name)).close)
            application.await_line()
            running[name] = application
        for step in Application.proceed, Application.await_line:
            for application in running.values():
                step(application)
        nodes[0].server.kill()
        for application in running.values():
            (application.folder / "dead").touch()
            application.proceed()
        return {name: application.outcomes() for name, application in running.items()}
