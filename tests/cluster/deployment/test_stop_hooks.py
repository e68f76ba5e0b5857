"""`prepare_stop`, the Debian package and the Pacemaker agent never stop a node that a majority needs."""

import os
import shutil
import signal
import subprocess
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait

import pytest
from harness.cluster import ctl, name_of, rows, status
from harness.manual import shell_block
from harness.paths import ROOT
from harness.switches import missing_tool
from test_nodes import until
from test_power import opened

PACKAGING = ROOT / "broker/packaging"
FEW_GROUPS = {"cluster.queue_groups": 1}
DEADLINE_S = 120


def prepare_stop(node):
    return ctl(node, "prepare_stop", "--timeout", str(DEADLINE_S))


def await_refusal(node):
    until(lambda: any(row["action"] == "prepare_stop" and row["node"] == name_of(node) for row in rows(node, "list_events")), "a refusal")


def kill(node, observer):
    node.kill()
    until(lambda: name_of(node) not in status(observer)["running_nodes"], "the node is down")


def programs(folder, **scripts):
    """Returns an environment whose path begins with these shell scripts."""
    folder.mkdir()
    for name, line in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{line}\n")
        (folder / name).chmod(0o755)
    return {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"}


def test_two_nodes_take_turns_and_the_whole_cluster_can_stop(cluster_of):
    nodes = cluster_of(FEW_GROUPS).nodes
    with ThreadPoolExecutor() as pool:
        hooks = {pool.submit(prepare_stop, node): node for node in nodes[1:]}
        (passed,), (waiting,) = wait(hooks, return_when=FIRST_COMPLETED)
        assert "it is drained" in passed.result()
        assert hooks[passed].stop() == 0
        assert "cannot be stopped safely" in ctl(hooks[waiting], "prepare_stop", "--timeout", "1", code=69)
        opened(hooks[waiting])[1].queue_declare("served", durable=True)
        assert not waiting.done()
        hooks[passed].start()
        assert "it is drained" in waiting.result()
        assert hooks[waiting].stop() == 0

        hook = pool.submit(prepare_stop, nodes[0])
        assert "all running nodes" in prepare_stop(hooks[passed])
        assert hooks[passed].stop() == 0
        assert "can stop:" in hook.result()
    assert "already lost its majority" in prepare_stop(nodes[0])
    assert nodes[0].stop() == 0
    nodes[0].start(wait=False)
    until(lambda: "can stop:" in ctl(nodes[0], "prepare_stop", code=None), "a node that waits for its peers can stop")
    assert nodes[0].stop() == 0


def test_prepare_stop_ends_in_a_cluster_of_two_and_on_a_single_node(cluster_of, launch):
    one, two, three = cluster_of(FEW_GROUPS).nodes
    kill(three, two)
    with ThreadPoolExecutor() as pool:
        hook = pool.submit(prepare_stop, two)
        await_refusal(two)
        ctl(one, "forget_cluster_node", name_of(three))
        assert "it is drained" in hook.result()
    assert [row["action"] for row in rows(one, "list_events")].count("prepare_stop") == 1
    with launch("standalone") as standalone:
        assert "can stop:" in prepare_stop(standalone.start())


@pytest.mark.parametrize("end", ["timeout", "kill"])
def test_prepare_stop_does_not_trust_an_attempt_that_has_ended(cluster_of, end):
    one, two, three = cluster_of(FEW_GROUPS).nodes
    kill(three, two)
    if end == "timeout":
        ctl(one, "prepare_stop", "--timeout", "1", code=69)
    else:
        with subprocess.Popen([one.binary, "ctl", "--data-dir", one.data_dir, "prepare_stop"]) as hook:
            await_refusal(one)
            hook.kill()
    assert "cannot be stopped safely" in ctl(two, "prepare_stop", "--timeout", "2", code=69)
    assert "cannot be stopped safely" in ctl(one, "prepare_stop", "--timeout", "2", code=69)


def test_prepare_stop_gives_up_on_a_paused_majority_only_after_a_while(cluster_of):
    one, two, three = cluster_of(FEW_GROUPS).nodes
    kill(three, one)
    two.signal(signal.SIGSTOP)
    ctl(one, "prepare_stop", "--timeout", "3", code=69)
    assert "already lost its majority" in prepare_stop(one)
    two.kill()


@pytest.mark.parametrize(("page", "text"), [("upgrade", "await_online_quorum_plus_one"), ("nodes", "ctl drain"), ("addresses", "ctl drain")])
def test_pasted_commands_of_the_manual_stop_no_node_that_cannot_be_drained(tmp_path, page, text):
    environment = programs(tmp_path / "bin", leveret='echo "$2"; [ "$2" != drain ]')
    block = shell_block(ROOT / f"docs/operate/{page}.md", text)
    called = subprocess.run(["sh", "-c", block], env=environment, capture_output=True, text=True, check=False).stdout.split()
    assert called[-1] == "drain"


@pytest.mark.parametrize(("reason", "code"), [("there are too few nodes", 0), ("start rabbit@three first", 1)])
def test_agent_stops_a_node_that_lacks_prepare_stop_in_a_cluster_of_two(tmp_path, reason, code):
    # A shell stands in for the binary, so `BINARY ctl ...` runs the script `ctl`.
    shell = shutil.which("sh")
    (tmp_path / "ctl").write_text(f'case $3 in prepare_stop) exit 64 ;; drain) echo "{reason}" >&2; exit 69 ;; esac\n')
    given = {"binary": shell, "data_dir": str(tmp_path), "CRM_meta_on_fail": "block"}
    variables = {**os.environ, **{f"OCF_RESKEY_{name}": value for name, value in given.items()}}
    with subprocess.Popen([shell], stdin=subprocess.PIPE) as node:
        (tmp_path / "leveret.pid").write_text(str(node.pid))
        assert subprocess.run([PACKAGING / "ocf-leveret", "stop"], cwd=tmp_path, env=variables, check=False).returncode == code
        assert (node.poll() is None) == bool(code)


def test_package_and_agent_leave_a_needed_node_running(cluster_of, tmp_path):
    if os.geteuid() != 0:
        missing_tool("creating a namespace needs root")
    one, two, three = cluster_of(FEW_GROUPS).nodes
    restarts, clock = tmp_path / "restarts", tmp_path / "clock"
    # Each reading of the clock takes 40 s.
    stand_ins = dict.fromkeys(("groupadd", "useradd", "install", "chgrp", "chmod", "systemctl"), "true") | {
        "date": f"echo >>{clock}; echo $(($(wc -l <{clock}) * 40))",
        "deb-systemd-invoke": f"echo $1 >>{restarts}",
        "leveret": f'shift 3; exec {two.ctl()} "$@"',
    }
    environment = programs(tmp_path / "bin", **stand_ins)
    private = 'mount -t tmpfs none /run && mkdir -p /run/systemd/system && mount --bind "$0" /usr/sbin && exec sh "$@"'

    def upgrade_package():
        command = ["unshare", "--mount", "sh", "-c", private, tmp_path / "bin", PACKAGING / "debian/postinst", "configure", "0.5.0"]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stderr

    def stop_resource(on_fail):
        (two.data_dir / "leveret.pid").write_text(str(two.process.pid))
        given = {"binary": two.binary, "data_dir": str(two.data_dir), "CRM_meta_timeout": "16000", "CRM_meta_on_fail": on_fail}
        variables = {**os.environ, **{f"OCF_RESKEY_{name}": value for name, value in given.items()}}
        return subprocess.run([PACKAGING / "ocf-leveret", "stop"], env=variables, check=False).returncode

    kill(three, two)
    assert "was not restarted" in upgrade_package() and not restarts.exists()
    assert stop_resource("block") == 1
    opened(two)[1].queue_declare("served", durable=True)

    three.start()
    ctl(two, "await_online_quorum_plus_one")
    upgrade_package()
    assert restarts.read_text() == "restart\n"
    assert "drained too" in ctl(one, "drain", code=69)

    # A fence would end the node too.
    kill(three, two)
    two.ask("told to stop")
    assert stop_resource("fence") == 0
    assert two.wait() in (0, -signal.SIGKILL)
