"""Follows docs/operate/addresses.md. The nodes have host names, which a private /etc/hosts maps to loopback addresses."""

from contextlib import closing

import pytest
from harness.cluster import Cluster, ctl, name_of, status
from harness.manual import code_blocks, run, shell_blocks
from harness.options import kind
from harness.paths import ROOT
from harness.servers import StartFailed, free_port
from test_addresses import publish
from test_nodes import bodies, connect, until

PAGE = ROOT / "docs/operate/addresses.md"


def test_node_gets_a_new_address_and_then_a_new_name(pytestconfig, tmp_path):
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("the manual describes the leveret binary")
    stop, check, forget = shell_blocks(PAGE)
    hosts = tmp_path / "hosts"
    hosts.write_text("".join(f"127.0.1.{number} node{number}\n" for number in range(1, 5)))
    with_hosts = ["unshare", "--mount", "--map-root-user", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', hosts]
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, **{"cluster.queue_groups": 1})) as cluster:
        cluster.add()
        one, two, three, four = cluster.nodes
        listed = {key: f"leveret@node{at + 1}:{cluster.ports[at]}" for at, key in enumerate(cluster.founders())}
        for number, node in enumerate(cluster.nodes, 1):
            listen = node.settings["cluster.listen"].replace("127.0.0.1", f"127.0.1.{number}")
            node.settings |= listed | {"leveret.node_name": f"leveret@node{number}", "cluster.listen": listen}
        for node in one, two, three:
            node.start(with_hosts, wait=False)
        for node in one, two, three:
            node.wait_serving()
        publish(cluster, "kept")

        three.ask("told to stop")
        run(three, stop)
        assert three.wait() == 0
        three.settings["leveret.node_name"] = "leveret@node4"
        with pytest.raises(StartFailed, match=code_blocks(PAGE, "text")[0].strip()):
            three.start(with_hosts)
        hosts.write_text(hosts.read_text().replace("127.0.1.3", "127.0.2.3"))
        three.settings |= {"leveret.node_name": "leveret@node3", "cluster.listen": f"127.0.2.3:{free_port()}"}
        three.start(with_hosts)
        until(lambda: "Do not stop" not in run(three, check), "the moved node does not count towards a majority")

        run(four.start(with_hosts), check)
        three.ask("forgotten")
        run(one, forget)
        assert set(status(one)["membership"]) == {name_of(node) for node in (one, two, four)}
        ctl(four, "check_mirrors")
        one.kill()
        assert bodies(connect(four).channel(), "kept", 1) == [b"kept"]
