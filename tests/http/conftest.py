"""A broker with its HTTP API, shared by the tests of a process, and a virtual host for each test."""

import pytest
from harness.management import Three, q, start
from harness.options import kind


@pytest.fixture(scope="session")
def managed(launch, pytestconfig):
    """A broker with HTTP that all tests of this process share."""
    if kind(pytestconfig) == "command":
        pytest.skip("nothing is known of the broker's HTTP")
    managed = start(launch)
    yield managed
    managed.server.close()


@pytest.fixture
def api(managed):
    return managed.api


@pytest.fixture
def vhost(api, name):
    """A virtual host of the test's own, as a segment of a path."""
    assert api.put(f"/vhosts/{q(name)}").status == 201
    yield q(name)
    api.delete(f"/vhosts/{q(name)}")


@pytest.fixture
def connection(managed):
    connection = managed.connect()
    yield connection
    if connection.is_open:
        connection.close()


@pytest.fixture(scope="module")
def three(pytestconfig, tmp_path_factory):
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a cluster is made of the leveret binary")
    made = Three(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("cluster"))
    try:
        made.start()
        made.whole()
        yield made
    finally:
        for at, node in enumerate(made.nodes):
            if node.log_path.exists():
                print(f"--- node {at + 1}\n" + node.log_path.read_text(errors="replace")[-3000:])
        made.close()
