"""A procedure of the manual that goes well, under ordinary traffic, leaves no warning in any log and no finding of `doctor`.

compat/test_rolling_upgrade.py has the upgrade.
"""

import secrets
import shutil
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from harness.cluster import compared, ctl, name_of, rows, wait_for_voters, wipe
from harness.federation import until
from harness.management import Three
from harness.manual import adapted, run, shell_block
from harness.paths import ROOT
from harness.quiet import quietly
from harness.servers import free_port
from harness.traffic import traffic

pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(900)]

PAGES = ROOT / "docs/operate"
MARKED_DOWN = 2
SETTINGS = {"cluster.queue_groups": 2}


def new_cluster(pytestconfig, folder):
    """Three nodes that do not run yet, each with a cookie file of its own."""
    cluster = Three(pytestconfig.getoption("--binary"), folder, **SETTINGS)
    cluster.cookie.write_text(secrets.token_hex(32))
    for node in cluster.nodes:
        node.settings["cluster.cookie_file"] = shutil.copy(cluster.cookie, f"{node.data_dir}.cookie")
    return cluster


def make_certificates(folder):
    """The contents of a CA file, a certificate and its key, made by the manual's commands."""
    folder.mkdir()
    commands = adapted(shell_block(PAGES / "tls.md", "-keyout ca.key"), {"DNS:mq1.example": "IP:127.0.0.1", "mq-ca": folder.name})
    subprocess.run(["sh", "-ec", commands], cwd=folder, check=True, capture_output=True)
    return {key: (folder / name).read_text() for key, name in (("cacertfile", "ca.pem"), ("certfile", "server.pem"), ("keyfile", "server.key"))}


def tls_file(node, name):
    return node.data_dir.with_name(f"{node.data_dir.name}-{name}")


def await_complete(node):
    until(lambda: (compared(node) or {}).get("result") == "ok", "the replicas are complete")
    wait_for_voters(node, 3)


def stop(node, commands):
    node.ask("told to stop")
    run(node, commands)
    assert node.wait() == 0


def restart(node):
    """The node and its peers connect again, with their current cookies and certificates."""
    stop(node, "leveret ctl await_online_quorum_plus_one && leveret ctl drain && leveret ctl stop")
    node.start()


class Site:
    """A cluster with certificates, and its clients."""

    def __init__(self, cluster, clients, folder):
        self.cluster, self.nodes, self.folder = cluster, cluster.nodes, folder
        self.await_work, self.pause = clients

    @contextmanager
    def procedure(self):
        with quietly(self.nodes):
            yield
            self.await_work()


@pytest.fixture(scope="module")
def site(pytestconfig, tmp_path_factory):
    folder = tmp_path_factory.mktemp("procedures")
    made = make_certificates(folder / "first")
    with closing(new_cluster(pytestconfig, folder / "cluster")) as cluster:
        for node in cluster.nodes:
            for key, content in made.items():
                tls_file(node, key).write_text(content)
                node.settings[f"cluster.ssl_options.{key}"] = tls_file(node, key)
            node.settings["leveret.tls_reload_interval"] = 500
        with traffic(cluster.start().nodes, folder) as clients:
            yield Site(cluster, clients, folder)


def test_first_start(site):
    with quietly(site.nodes, since_start=True):
        site.await_work()


def test_drain_and_revive(site):
    with site.procedure():
        for node in site.nodes:
            ctl(node, "drain")
            site.await_work()
            ctl(node, "revive")


def test_stop_for_maintenance(site):
    """The first node stays away until the others have marked it down. The last one gets only the signal of a supervisor."""
    with site.procedure():
        for node in site.nodes:
            ctl(node, "await_online_quorum_plus_one")
            if node is site.nodes[-1]:
                node.stop()
            else:
                stop(node, shell_block(PAGES / "nodes.md", "leveret ctl drain"))
            if node is site.nodes[0]:
                until(lambda: MARKED_DOWN in [row["absence"] for row in site.cluster.apis[1].get("/nodes").json], "the node is marked down")
            site.await_work()
            node.start()


def test_rotate_the_cookie(site):
    with site.procedure():
        cookie = secrets.token_hex(32)
        for node in site.nodes:
            names = {"/etc/leveret/cookie": node.settings["cluster.cookie_file"], "NEW_COOKIE": cookie, "-o leveret -g leveret": ""}
            before = ctl(node, "erlang_cookie_hash")
            run(node, adapted(shell_block(PAGES / "cookie.md", "NEW_COOKIE"), names))
            until(lambda node=node, before=before: ctl(node, "erlang_cookie_hash") != before, "the node has the new cookie")
            site.await_work()
        for node in site.nodes:
            run(node, f"rm {node.settings['cluster.cookie_file']}.second")
        site.await_work()
        restart(site.nodes[0])


def test_change_the_ca_and_the_certificates(site):
    new = make_certificates(site.folder / "second")

    def replace(node, **contents):
        reloads = node.log().count("reloaded the inter-node TLS")
        for name, content in contents.items():
            tls_file(node, name).write_text(content)
        until(lambda: node.log().count("reloaded the inter-node TLS") > reloads, "the files are in use")

    with site.procedure():
        for node in site.nodes:
            replace(node, cacertfile=tls_file(node, "cacertfile").read_text() + new["cacertfile"])
        for node in site.nodes:
            replace(node, certfile=new["certfile"], keyfile=new["keyfile"])
        for node in site.nodes:
            replace(node, cacertfile=new["cacertfile"])
        restart(site.nodes[1])


def test_replace_a_running_node(site):
    first, _, old = site.nodes
    with site.procedure():
        old.ask("forgotten")
        ctl(first, "forget_cluster_node", name_of(old))
        assert old.wait() == 0
        site.await_work()
        wipe(old)
        await_complete(old.start())


def test_replace_a_node_that_has_lost_its_disk(site):
    """The failure is reported, and its repair is not."""
    lost, second, third = site.nodes
    starts = [len(node.log()) for node in (second, third)]
    lost.kill()
    for node, start in zip((second, third), starts, strict=True):
        until(lambda node=node, start=start: "node is gone" in node.log()[start:], "the failure is reported")
    site.await_work()
    with site.procedure():
        ctl(second, "forget_cluster_node", name_of(lost))
        wipe(lost)
        await_complete(lost.start())


def test_node_that_keeps_being_refused_is_reported(site):
    """A wrong cookie ends a handshake as an exiting node does, but it keeps doing so."""
    first, second, _ = site.nodes
    cookie, start = Path(second.settings["cluster.cookie_file"]), len(first.log())
    right = cookie.read_text()
    second.stop()
    cookie.write_text(secrets.token_hex(32))
    second.start(wait=False)
    for warning in "WARN rejected an inter-node connection", "WARN cannot reach a peer":
        until(lambda warning=warning: warning in first.log()[start:], warning)
    second.kill()
    cookie.write_text(right)
    await_complete(second.start())
    site.await_work()


def test_back_up_and_restore(site, tmp_path):
    def commands(text):
        return shell_block(PAGES / "backup.md", text).replace("monday.backup", str(tmp_path / "backup"))

    with site.procedure():
        run(site.nodes[0], commands("--verify"))
    # The clients get to the new cluster only after the restore, because their queues would make it a used one.
    ports = [node.port for node in site.nodes]
    with site.pause:
        site.cluster.kill()
        for node in site.nodes:
            wipe(node)
            node.port = free_port()
        site.cluster.start()
        run(site.nodes[1], commands("leveret restore monday.backup"))
        with quietly(site.nodes, since_start=True):
            assert "celery" in [row["name"] for row in rows(site.nodes[0], "list_queues", "name")]
            for node, port in zip(site.nodes, ports, strict=True):
                node.port = port
                restart(node)
            until(lambda: all(row["consumers"] for row in rows(site.nodes[0], "list_queues", "consumers")), "the clients are back")
    with quietly(site.nodes):
        site.await_work()


@pytest.mark.parametrize("way", ["join_cluster", "list"])
def test_grow_from_one_node_to_three(pytestconfig, tmp_path, way):
    with closing(new_cluster(pytestconfig, tmp_path / "cluster")) as cluster:
        first, *others = cluster.nodes
        members = cluster.founders()
        for node in cluster.nodes:
            node.settings = {key: value for key, value in node.settings.items() if key not in members}
        first.start()
        with traffic(cluster.nodes, tmp_path) as clients, quietly(cluster.nodes):
            if way == "join_cluster":
                for node in others:
                    commands = shell_block(PAGES / "grow.md", "leveret ctl join_cluster")
                    run(node.start(), commands.replace("leveret@node1", f"{name_of(first)}:{cluster.ports[0]}"))
            else:
                for node in cluster.nodes:
                    node.settings |= members
                for node in others:
                    node.start(wait=False)
                first.stop()
                cluster.start()
            for node in others:
                node.wait_serving()
            await_complete(others[-1])
            clients.await_work()
