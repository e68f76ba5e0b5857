"""The fixtures and markers of the judge. README.md describes them."""

import itertools
import os
from contextlib import ExitStack

import pytest
from harness import switches
from harness.options import kind

from judge import brokers, differences
from judge.compare import Both

RUNNING = pytest.StashKey[list]()
vhost_numbers = itertools.count(1)


def pytest_configure(config):
    config.addinivalue_line("markers", "seeds(gate, long): how many seeds the test gets as its argument `seed`")
    config.addinivalue_line("markers", "shows(*ids): the test fails unless it observes these listed differences")
    config.addinivalue_line("markers", "one_node: the test does not run again on three nodes")


def chosen(variable):
    return [int(word) for word in os.environ.get(variable, "").split()]


def pytest_generate_tests(metafunc):
    is_long = metafunc.config.getoption("--long")
    if "leveret" in metafunc.fixturenames:
        counts = chosen("LEVERET_TEST_NODES") or ([1, 3] if is_long else [1])
        counts = [1] if metafunc.definition.get_closest_marker("one_node") else counts
        metafunc.parametrize("leveret", counts, indirect=True, scope="session", ids=lambda count: f"nodes={count}")
    if marker := metafunc.definition.get_closest_marker("seeds"):
        # Only a long run takes new seeds.
        first = switches.seed() if is_long else 1
        seeds = chosen("LEVERET_TEST_SEED") or range(first, first + marker.kwargs["long" if is_long else "gate"])
        metafunc.parametrize("seed", seeds, ids=lambda seed: f"seed={seed}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    differences.observed.clear()
    result = yield
    if stale := {key for marker in item.iter_markers("shows") for key in marker.args} - differences.observed:
        pytest.fail(f"the brokers did not differ in {sorted(stale)}; update differences.toml", pytrace=False)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed:
        for node in item.config.stash.get(RUNNING, []):
            report.sections.append((f"broker {node.server.data_dir.name}", node.server.report(15)))
    return report


@pytest.fixture(scope="session")
def binary(pytestconfig):
    if kind(pytestconfig) != "leveret":
        pytest.skip("the judge starts both brokers itself")
    return pytestconfig.getoption("--binary")


@pytest.fixture(scope="session")
def rabbitmq(binary, tmp_path_factory):
    """The one node of RabbitMQ that all tests share."""
    with brokers.rabbitmq(tmp_path_factory.mktemp("rabbitmq")) as nodes:
        yield nodes


@pytest.fixture(scope="session")
def leveret(request, binary, rabbitmq, tmp_path_factory):
    """The nodes of Leveret that all tests share. They start after RabbitMQ, whose start would delay their heartbeats."""
    with brokers.leveret(binary, tmp_path_factory.mktemp("leveret"), request.param) as nodes:
        request.config.stash[RUNNING] = nodes
        yield nodes


@pytest.fixture
def both(rabbitmq, leveret):
    """A new virtual host on each broker. Its deletion after the test closes the connections that are left."""
    vhost = f"judge{next(vhost_numbers)}"
    with ExitStack() as stack:
        named = {"rabbitmq": rabbitmq, "leveret": leveret}
        yield Both(*(stack.enter_context(brokers.virtual_host(name, nodes, vhost)) for name, nodes in named.items()))
