"""The cookie changes node by node while the cluster serves."""

import os
import subprocess

from harness.certificates import replace
from harness.cluster import ctl, name_of
from harness.federation import PERSISTENT, channel_to, take, until
from harness.manual import adapted, run, shell_block
from harness.paths import ROOT


def accepts(node, cookie):
    """Whether the node obeys a command that arrives at its inter-node port with this cookie."""
    port = node.settings["cluster.listen"].rsplit(":", 1)[1]
    words = ["rabbitmqctl", "-n", name_of(node), "--erlang-cookie", cookie, "list_users"]
    environment = os.environ | {"RABBITMQ_DIST_PORT": port}
    return subprocess.run(words, executable=node.binary, env=environment, capture_output=True, timeout=60, check=False).returncode == 0


def test_cookie_is_rotated_with_and_without_restarts(cluster_of, tmp_path, name):
    cluster = cluster_of({"leveret.tls_reload_interval": 50, "leveret.worker_threads": 8})
    first, _, third = cluster.nodes
    old, second_file = cluster.cookie.read_text(), cluster.cookie.with_suffix(".second")
    channel = channel_to(first.url())
    channel.queue_declare(name, durable=True)

    def restart_third():
        third.kill()
        cluster.start()
        channel_to(third.url()).basic_publish("", name, b"m", PERSISTENT)
        assert take(channel, name)[2] == b"m"

    # One node restarts with the new cookie, which the others do not know yet.
    replace(tmp_path / "new", "new")
    third.settings.update({"cluster.cookie_file": tmp_path / "new", "cluster.second_cookie": old})
    restart_third()
    assert accepts(third, old) and accepts(third, "new") and not accepts(third, "neither")
    assert old not in ctl(third, "environment")

    replace(cluster.cookie, "new")
    until(lambda: "would lock out nodes" in first.log(), "a change without an overlap is refused")
    assert accepts(first, old) and not accepts(first, "new")
    replace(second_file, old)
    until(lambda: all(accepts(node, "new") for node in cluster.nodes), "all nodes have the new cookie")

    second_file.unlink()
    del third.settings["cluster.second_cookie"]
    until(lambda: not accepts(first, old), "the old cookie is refused")
    restart_third()


def test_commands_of_the_manual_install_and_rotate_the_cookie(cluster_of):
    cluster = cluster_of({"leveret.tls_reload_interval": 50})
    first = cluster.nodes[0]
    names = {"/etc/leveret/cookie": cluster.cookie, "-o leveret -g leveret": f"-o {os.getuid()} -g {os.getgid()}"}
    new = "the second secret"

    def follow(page, text, **more):
        run(first, adapted(shell_block(ROOT / "docs/operate" / page, text), names | more))

    cluster.kill()
    cluster.cookie.write_text(os.urandom(32).hex())
    old = cluster.cookie.read_text().strip()
    cluster.start()
    assert accepts(first, old) and not accepts(first, new) and "A cookie of" not in ctl(first, "doctor", code=None)

    follow("cookie.md", "NEW_COOKIE", NEW_COOKIE=new)
    until(lambda: all(accepts(node, new) for node in cluster.nodes), "all nodes have the new cookie")
    assert accepts(first, old)
    assert len({ctl(node, "-q", "erlang_cookie_hash") for node in cluster.nodes}) == 1
    cluster.cookie.with_suffix(".second").unlink()
    until(lambda: not accepts(first, old), "the old cookie is refused")
