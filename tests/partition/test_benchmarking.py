"""Follows the page on benchmarking, with each node in a network namespace of its own. Only the addresses differ from the page's."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from harness import manual
from harness.authority import Authority
from harness.cluster import rows
from harness.paths import ROOT

pytestmark = pytest.mark.leveret_only


@pytest.mark.timeout(600)
def test_commands_of_the_page_measure_three_nodes_in_other_namespaces(make, pytestconfig, tmp_path):
    authority = Authority(tmp_path / "authority", "bench")
    # The network's number is not known yet.
    certificate, key = authority.sign("/CN=node1", "subjectAltName=" + ",".join(f"IP:198.18.{number}.11" for number in range(256)))
    cluster = make(**{"listeners.ssl.1": "0.0.0.0:5671", "ssl_options.certfile": certificate, "ssl_options.keyfile": key})
    folder = tmp_path / "generator"
    folder.mkdir()
    (folder / "leveret-bench").symlink_to(Path(pytestconfig.getoption("--binary")).resolve().with_name("leveret-bench"))
    shutil.copy(authority.pem, folder / "ca.pem")
    prepare, *on_generator, clean_up = manual.shell_blocks(ROOT / "docs/operate/benchmarking.md")
    addresses = {f"10.0.0.1{at + 1}": address for at, address in enumerate(cluster.network.addresses)}

    manual.run(cluster.nodes[0], prepare)
    subprocess.run(["sh", "-ec", "PATH=$PWD:$PATH\n" + manual.adapted("".join(on_generator), addresses)], cwd=folder, check=True)
    assert (folder / "rates.md").read_text().count("| clean |") == 5
    assert "| window-1000 | TLS | 1 |" in (folder / "tls.md").read_text()
    for curve, load in zip(json.loads((folder / "latency.json").read_text())["curves"], ("bulk", "calls"), strict=True):
        assert len(curve["steps"]) >= 2 and "Leveret p99.9" in (folder / f"latency-{load}.svg").read_text()
    manual.run(cluster.nodes[0], clean_up)
    assert "bench" not in [row["name"] for row in rows(cluster.nodes[0], "list_vhosts", "name")]
