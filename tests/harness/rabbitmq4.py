"""RabbitMQ 4.2 from conda-forge and 4.3 from Debian sid, as the references of the compatibility tests."""

import os

from harness import sid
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


def install_43() -> None:
    """Installs RabbitMQ 4.3. No test of the gate may need it, because sid changes daily."""
    if not sid.KEYRING.exists():
        missing_tool("RabbitMQ 4.3 needs apt and Debian's archive keyring")
    sid.install()


class RabbitMQ43(RabbitMQ4):
    home = sid.PREFIX / "usr/lib/rabbitmq/bin"

    def environment(self) -> dict[str, str]:
        return {**super().environment(), "PATH": f"{sid.ERLANG}/bin:{os.environ['PATH']}"}
