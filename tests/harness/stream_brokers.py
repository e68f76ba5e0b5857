"""Brokers with the stream protocol and the HTTP API, for the tests of the operator's tools."""

import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from . import rabbitmq4
from .management import DEADLINE_S, Managed, start
from .servers import free_port
from .stream_wire import StreamWire


@contextmanager
def rabbitmq_with_streams(folder: Path) -> Iterator[Managed]:
    """Runs RabbitMQ 4.2 with both stream plugins."""
    rabbitmq4.install()
    server: Any = rabbitmq4.RabbitMQ4(folder)
    server.ports = {"stream": free_port()}

    def launch(_name: str, **settings: Any) -> Any:
        server.settings |= {**settings, "stream.listeners.tcp.1": f"127.0.0.1:{server.ports['stream']}", "collect_statistics_interval": 200}
        return server

    with server:
        managed = start(launch, plugins=("rabbitmq_stream_management",))
        managed.api.eventually("/overview", lambda overview: any(listener["protocol"] == "stream" for listener in overview["listeners"]))
        yield managed


def stream_client(server: Any, vhost: str = "/", user: str = "guest", secret: str = "guest") -> StreamWire:
    return StreamWire(server.ports["stream"]).connect(user, secret, vhost)


def streams_tool(server: Any, *words: str, code: int = 0) -> str:
    """Runs `rabbitmq-streams` of either broker. Returns its output, or its error if it is to fail."""
    if server.name == "rabbitmq":
        command = [word.replace("bin/rabbitmqctl", "lib/rabbitmq/sbin/rabbitmq-streams") for word in shlex.split(server.ctl())]
        program, environment = None, server.environment()
    else:
        command, program, environment = ["rabbitmq-streams", "--data-dir", str(server.data_dir)], server.binary, None
    done = subprocess.run([*command, *words], executable=program, env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == code, (words, done.returncode, done.stdout, done.stderr)
    return done.stderr if code else done.stdout
