"""One node, run as `leveret server --ephemeral`."""

import json
import selectors
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

from . import _process
from ._process import LeveretError, Settings


class Broker:
    """A standalone node on free ports. It serves when the constructor returns, and `close` removes its data.

    `url` is the AMQP URL, and `host` and `port` are its parts. `urls` has the URL of each listener, such as "mqtt".
    """

    def __init__(self, settings: Settings | None = None) -> None:
        with ExitStack() as cleanup:
            self._log = cleanup.enter_context(tempfile.TemporaryFile())
            settings = {"log.console.level": "info", **(settings or {})}
            process = _process.spawn(["--ephemeral"], settings, subprocess.PIPE, self._log)
            assert process.stdout
            cleanup.enter_context(process.stdout)
            cleanup.callback(_process.stop, process)
            with selectors.DefaultSelector() as selector:
                selector.register(process.stdout, selectors.EVENT_READ)
                line = process.stdout.readline() if selector.select(_process.TIMEOUT_S) else b""
            if not line:
                raise LeveretError(f"the node did not start:\n{self.log()}")
            ready = json.loads(line)
            self.pid = process.pid
            self.data_dir = Path(ready.pop("data_dir"))
            self.urls: dict[str, str] = {key: ready[key] for key in ready.keys() - {"user", "password", "pid"}}
            self.url = self.urls.get("amqp") or self.urls.get("amqp_tls", "")
            self.http_url = self.urls.get("http") or self.urls.get("http_tls", "")
            self.host, self.port = urlsplit(self.url).hostname, urlsplit(self.url).port
            self._cleanup = cleanup.pop_all()

    def ctl(self, *words: str) -> str:
        """Runs a command of rabbitmqctl, and returns its output. Raises `LeveretError` if it fails."""
        return _process.ctl(self.data_dir, words)

    def log(self) -> str:
        """The node's log so far."""
        return _process.read_log(self._log)

    def close(self) -> None:
        """Stops the node and removes its data."""
        self._cleanup.close()

    def __enter__(self) -> "Broker":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
