"""`leveret migrate --live` as a process."""

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.management import DEADLINE_S, Api, Managed
from harness.rabbitmq4 import RabbitMQ4, install
from harness.servers import free_port


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not holds():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


@contextmanager
def rabbitmq_source(folder: Path, **settings: int) -> Iterator[Managed]:
    """A RabbitMQ 4 with its HTTP API."""
    install()
    api = Api(free_port())
    with RabbitMQ4(folder, settings={"management.tcp.port": api.port, "management.tcp.ip": "127.0.0.1", **settings}) as server:
        server.plugins = ("rabbitmq_management",)
        server.start()
        api.eventually("/overview", lambda overview: any(listener["protocol"] == "amqp" for listener in overview["listeners"]))
        # This server has no listener for metrics.
        yield Managed(server, api, metrics=api)


class Bridge:
    def __init__(self, binary: str, old: Managed, new: Managed, folder: Path) -> None:
        source, destination = (f"amqp+http://guest:guest@127.0.0.1:{side.api.port}" for side in (old, new))
        self.migrate = [str(binary), "migrate", "--from", source, "--to", destination, "--state", str(folder / "state")]
        self.log = folder / "bridge.log"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *options: str, awaited: str = "The bridge is ready") -> None:
        with self.log.open("wb") as log:
            self.process = subprocess.Popen([*self.migrate, "--live", *options], stdout=log, stderr=log)
        self.expect(awaited)

    def expect(self, text: str) -> None:
        until(lambda: text in self.log.read_text() or self.process is None or self.process.poll() is not None)
        assert text in self.log.read_text()

    def wait(self) -> int:
        assert self.process
        code = self.process.wait(DEADLINE_S)
        self.process = None
        print(self.log.read_text())
        return code

    def stop(self) -> None:
        assert self.process
        self.process.terminate()
        assert self.wait() == 0

    def close(self) -> None:
        """kill -9"""
        if self.process:
            self.process.kill()
            self.wait()
