"""Runs the commands of the operator's pages against a node, and checks their configuration examples."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from harness.authority import Authority
from harness.certificates import revocation_list
from harness.federation import until
from harness.management import start
from harness.manual import TIMEOUT_S, code_blocks, shell_blocks
from harness.paths import ROOT
from harness.servers import have
from harness.switches import missing_tool

pytestmark = pytest.mark.leveret_only

DOCS = ROOT / "docs"
# Examples with this address are for another host, and are not run.
OTHER_HOST = "10.0.0.11"


@pytest.fixture
def run(pytestconfig, tmp_path):
    """Runs a script in a folder that stands for `/etc/leveret`, and returns its output."""
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "leveret").symlink_to(Path(pytestconfig.getoption("--binary")).resolve())
    path = f"{programs}:{Path(sys.executable).parent}:{os.environ['PATH']}"

    def run(script, **environment):
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script.replace("/etc/leveret", str(tmp_path))],
            cwd=tmp_path,
            env={"PATH": path, "HOME": str(tmp_path), "SYS_PREFIX": str(tmp_path), **environment},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    return run


def test_commands_work(launch, run, tmp_path):
    if not have("curl"):
        missing_tool("curl is not installed")
    node = start(launch, "pages")
    ports = {"15672": str(node.api.port), "15692": str(node.metrics.port)}

    def follow(page):
        script = "".join(block for block in shell_blocks(DOCS / page) if OTHER_HOST not in block)
        script = re.sub("|".join(ports), lambda port: ports[port[0]], script).replace("localhost", "127.0.0.1")
        # A slow disk of the test machine is a serious finding, for which `doctor` exits with 69.
        script = re.sub("leveret (ctl )?doctor", r"\g<0> || [ $? = 69 ]", script)
        return run(script, LEVERET_DATA_DIR=str(node.server.data_dir), LEVERET_URL=node.server.url())

    with node.server:
        until(lambda: "Server startup complete" in node.server.log(), "all listeners are open")
        (tmp_path / "order.json").write_text('{"id": 1}')
        assert "what is wrong" in follow("operate/doctor.md")
        assert "Bound it to exchange 'amq.rabbitmq.event'" in follow("operate/events.md")
        assert "rabbitmq_event_exchange" in follow("operate/audit.md")
        follow("operate/access.md")
        assert node.api.get("/users/nova").json["tags"] == ["monitoring"]
        run(f"leveret consume user-events --count 1 --url {node.server.url()}")
        assert re.search(r"^\| jobs +\|", follow("reference/cli.md"), re.MULTILINE)
        assert (tmp_path / "copy.json").read_text() == '{"id": 1}'
        output = follow("operate/monitoring.md")
        assert output.count('"status":"ok"') == 2 and "rabbitmq_identity_info" in output
        assert "Running Nodes" in follow("operate/troubleshooting.md")
        for page, expected in {
            "failures": "what is wrong",
            "memory": "message_bodies",
            "placement": "name\trequested_replicas\tmembers",
            "safe-steps": "Nothing was changed",
            "vhost-bytes": "max-bytes",
        }.items():
            assert expected in follow(f"operate/{page}.md")


def test_configuration_examples_pass_the_check(run, tmp_path):
    def check(*blocks):
        (tmp_path / "rabbitmq.conf").write_text("".join(blocks).replace("/etc/leveret", str(tmp_path)))
        return run("leveret config check --config /etc/leveret/rabbitmq.conf --node-name leveret@mq1.example")

    def settings(*pages):
        return [block for page in pages for block in code_blocks(DOCS / f"operate/{page}.md", "ini")]

    run("leveret init mq1.example; cp leveret-init/hosts/mq1.example/{ca.pem,server.*} .; mkdir crl")
    run("for name in node1 shop; do cp server.pem $name.pem; cp server.key $name.key; done")
    (tmp_path / "crl/list.pem").write_text(revocation_list(Authority(tmp_path / "authority", "other")))
    output = check(*settings("tls", "tls-nodes"))
    assert "amqp/ssl on port 5671 of all interfaces" in output and "https on 127.0.0.1:15671" in output
    assert "http on " not in output

    chain, http, oauth, sign_on, ldap = settings("external-logins", "oauth2", "ldap")
    for blocks in ((ldap,), (ldap, chain), (oauth, sign_on), (http,)):
        check(*blocks)

    page = DOCS / "reference/configuration.md"
    assert "amqp on port 5672 of all interfaces" in check(*code_blocks(page, "ini"))
    run("".join(shell_blocks(page)))
