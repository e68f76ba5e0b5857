"""The pytest fixtures. pytest loads this module by its entry point; nothing else imports it."""

from collections.abc import Iterator

import pytest

from . import Broker, Cluster, Settings


@pytest.fixture
def leveret_settings() -> Settings:
    """Keys of rabbitmq.conf for the nodes. Override this fixture to set some."""
    return {}


@pytest.fixture
def leveret_broker(request: pytest.FixtureRequest, leveret_settings: Settings) -> Iterator[Broker]:
    """A new, empty broker. `leveret_broker.url` is its AMQP URL."""
    with Broker(leveret_settings) as broker:
        yield broker
        request.node.add_report_section("teardown", "leveret", broker.log())


@pytest.fixture
def leveret_cluster(
    request: pytest.FixtureRequest, leveret_settings: Settings, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """A new cluster of three nodes. Each of `leveret_cluster.nodes` has `url`, `kill()` and `restart()`."""
    with Cluster(3, leveret_settings, tmp_path_factory.getbasetemp()) as cluster:
        yield cluster
        request.node.add_report_section("teardown", "leveret", cluster.log())
