"""A node with a configuration file that a test rewrites."""

import json
from pathlib import Path
from typing import Any

from wire import Broker, Wire

from harness.cluster import ctl
from harness.servers import Leveret


class FromFile(Leveret):
    """A node whose file has `settings`. Only its first AMQP port is on the command line."""

    def __init__(self, binary: str, folder: Path, settings: dict[str, Any]) -> None:
        super().__init__(binary, folder / "data")
        self.file = folder / "leveret.conf"
        self.base = {"management.tcp": "none", "prometheus.tcp": "none", **settings}
        self.write({})

    def command(self) -> list[str]:
        listener = f"--set=listeners.tcp.test={self.host}:{self.port}"
        return [self.binary, "server", "--data-dir", str(self.data_dir), "--config", str(self.file), listener]

    def write(self, changes: dict[str, Any]) -> None:
        """Writes the first settings with these changes. `None` removes a key."""
        settings = {**self.base, **changes}
        self.file.write_text("".join(f"{key} = {value}\n" for key, value in settings.items() if value is not None))

    def reload(self, changes: dict[str, Any]) -> Any:
        self.write(changes)
        return json.loads(ctl(self, "--quiet", "--formatter", "json", "reload_config"))

    def refusal(self, changes: dict[str, Any]) -> str:
        """The error of a reload that must fail."""
        self.write(changes)
        return str(ctl(self, "reload_config", code=65))

    def address(self, port: int | None = None, user: str = "guest", password: str = "guest") -> Broker:
        return Broker(self.host, port or self.port, user, password, "/")

    def open(self, port: int | None = None, user: str = "guest", password: str = "guest") -> Wire:
        return Wire.opened(self.address(port, user, password))
