"""RabbitMQ 4.2 from conda-forge, as the reference of the compatibility tests."""

import os

from harness.programs import RABBITMQ_4 as PREFIX
from harness.programs import install_rabbitmq_4
from harness.servers import RabbitMQ, have
from harness.switches import missing_tool


def install() -> None:
    """Installs RabbitMQ under PREFIX, unless it is there."""
    if not (PREFIX / "bin/rabbitmq-server").exists() and not have("micromamba"):
        missing_tool("RabbitMQ 4.2 needs micromamba, or LEVERET_TEST_RABBITMQ_4")
    install_rabbitmq_4()


class RabbitMQ4(RabbitMQ):
    home = PREFIX / "bin"

    def environment(self) -> dict[str, str]:
        return {
            **super().environment(),
            "PATH": f"{self.home}:{os.environ['PATH']}",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none",
        }
