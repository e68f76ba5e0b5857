"""What stands in front of the nodes, each in a network namespace: keepalived's moving address and HAProxy, as docs/packaging has them as examples."""

import contextlib
import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path

import pika
import pytest
from harness.haproxy import unprivileged
from harness.servers import serves
from harness.switches import missing_tool
from network import NET, ip
from nodes import AMQP_PORT

EXAMPLES = Path(__file__).resolve().parents[2] / "broker" / "packaging"
DEADLINE_S = 60
# Hosts of the test network that no node has.
MOVING, PROXY = 100, 2


class Client:
    """Publishes and fetches at one address, and connects again for as long as it takes."""

    def __init__(self, host):
        self.url = pika.URLParameters(f"amqp://guest:guest@{host}:{AMQP_PORT}/%2F?socket_timeout=3&heartbeat=4")
        self.channel = None

    def do(self, work):
        deadline = time.monotonic() + DEADLINE_S
        while True:
            try:
                if self.channel is None:
                    self.channel = pika.BlockingConnection(self.url).channel()
                    self.channel.confirm_delivery()
                return work(self.channel)
            except (pika.exceptions.AMQPError, OSError) as error:
                self.channel = None
                assert time.monotonic() < deadline, repr(error)
                time.sleep(0.1)

    def publish(self, queue, body):
        self.do(lambda channel: channel.queue_declare(queue, durable=True))
        self.do(lambda channel: channel.basic_publish("", queue, body, pika.BasicProperties(delivery_mode=2)))

    def bodies(self, queue):
        """What waits. A message may be there twice whose confirm was lost."""
        found = set()
        while (got := self.do(lambda channel: channel.basic_get(queue, auto_ack=True)))[0] is not None:
            found.add(got[2])
        return found


@contextlib.contextmanager
def running(namespace, command, log):
    with log.open("w") as out:
        process = subprocess.Popen(
            ["ip", "netns", "exec", namespace, *command], stdin=subprocess.DEVNULL, stdout=out, stderr=out
        )
        try:
            yield process
        finally:
            process.terminate()
            process.wait(10)
            print(f"--- {log.name}\n" + log.read_text(errors="replace")[-3000:])


def keepalived(nodes, at, address, folder):
    """The example, for this network and for a node that was not installed."""
    text = (EXAMPLES / "keepalived.conf").read_text()
    node = nodes[at]
    for before, after in (
        (r"/usr/bin/leveret ctl --silent", f"{shlex.join([node.binary, 'ctl', '--data-dir', str(node.data_dir)])} --silent"),
        (r"10\.0\.0\.10/24", f"{address}/24"),
        (r"enable_script_security\n", ""),
        (r"script_user leveret leveret", "script_user root"),
        (r"priority 100", f"priority {100 + at}"),
    ):
        text, count = re.subn(before, after, text)
        assert count == 1, before
    config = folder / f"keepalived{at + 1}.conf"
    config.write_text(text)
    files = [f"--{kind}={folder}/{kind}{at + 1}" for kind in ("pid", "vrrp_pid")]
    command = ["keepalived", "--dont-fork", "--log-console", "--vrrp", f"--use-file={config}", *files]
    return running(nodes.network.namespaces[at], command, folder / f"keepalived{at + 1}.log")


def test_a_moving_address_is_always_at_a_node_that_serves(make, tmp_path, peer):
    if peer:
        pytest.skip("a promise of Leveret only")
    if shutil.which("keepalived") is None:
        missing_tool("there is no keepalived")
    nodes = make(**{"listeners.tcp.test": f"0.0.0.0:{AMQP_PORT}"})
    address = f"{NET}.{nodes.network.number}.{MOVING}"

    def holder(other_than=None):
        deadline = time.monotonic() + DEADLINE_S
        while True:
            has = [f" {address}/" in ip("-4", "address", "show", "dev", "eth0", namespace=n) for n in nodes.network.namespaces]
            if sum(has) == 1 and has.index(True) != other_than:
                return has.index(True)
            assert time.monotonic() < deadline, has
            time.sleep(0.1)

    with contextlib.ExitStack() as stack:
        for at in range(3):
            stack.enter_context(keepalived(nodes, at, address, tmp_path))
        first, client = holder(), Client(address)
        client.publish("q", b"before")
        nodes.kill(first)
        second = holder(other_than=first)
        client.publish("q", b"a node was killed")
        nodes.start()
        # It does not come back by itself.
        time.sleep(4)
        assert holder() == second
        # Keepalived hears all, but this node is in a minority.
        nodes.network.isolate(second)
        holder(other_than=second)
        client.publish("q", b"a node was cut off")
        nodes.network.heal()
        assert client.bodies("q") == {b"before", b"a node was killed", b"a node was cut off"}


def test_clients_behind_haproxy_go_on_when_a_node_is_killed(make, tmp_path, peer):
    if peer:
        pytest.skip("a promise of Leveret only")
    if shutil.which("haproxy") is None:
        missing_tool("there is no haproxy")
    nodes = make()
    network = nodes.network
    address = f"{NET}.{network.number}.{PROXY}"
    ip("address", "add", f"{address}/24", "dev", "bridge", namespace=network.hub)
    text = (EXAMPLES / "haproxy.cfg").read_text()
    text = unprivileged(text).replace("bind :5670", f"bind {address}:{AMQP_PORT}")
    for at, node in enumerate(nodes):
        text = text.replace(f"10.0.0.1{at + 1}:", f"{node.host}:")
    assert "10.0.0." not in text
    config = tmp_path / "haproxy.cfg"
    config.write_text(text)
    with running(network.hub, ["haproxy", "-f", str(config), "-db"], tmp_path / "haproxy.log"):
        deadline = time.monotonic() + DEADLINE_S
        while not serves(AMQP_PORT, host=address):
            assert time.monotonic() < deadline
            time.sleep(0.1)
        # More than one a node, so that each has some.
        clients = [Client(address) for _ in range(6)]
        sent = set()
        for victim in (None, 0, 1, 2):
            if victim is not None:
                nodes.kill(victim)
            for number, client in enumerate(clients):
                body = f"{victim} {number}".encode()
                client.publish("q", body)
                sent.add(body)
            nodes.start()
        assert clients[0].bodies("q") == sent
