"""RabbitMQ 4.2 from conda-forge, as the reference of the compatibility tests."""

import fcntl
import os
import subprocess
from pathlib import Path

from harness.programs import UNPACKED
from harness.servers import RabbitMQ, have
from harness.switches import missing_tool

PREFIX = Path(os.environ.get("LEVERET_TEST_RABBITMQ_4", UNPACKED.parent / "rabbitmq4"))


def install() -> None:
    """Installs RabbitMQ under PREFIX, unless it is there."""
    UNPACKED.parent.mkdir(parents=True, exist_ok=True)
    with (UNPACKED.parent / "rabbitmq4.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (PREFIX / "bin/rabbitmq-server").exists():
            return
        if not have("micromamba"):
            missing_tool("RabbitMQ 4.2 needs micromamba, or LEVERET_TEST_RABBITMQ_4")
        subprocess.run(["micromamba", "create", "-qy", "-p", PREFIX, "-c", "conda-forge", "rabbitmq-server=4.2.5"], check=True)


class RabbitMQ4(RabbitMQ):
    home = PREFIX / "bin"

    def environment(self) -> dict[str, str]:
        return {
            **super().environment(),
            "PATH": f"{self.home}:{os.environ['PATH']}",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none",
        }
