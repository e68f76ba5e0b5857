#!/usr/bin/env python3
"""Measures for how long an oslo.messaging service gets no reply when a node of three is killed, is drained or hangs.

The service calls its own RPC server every 50 ms. Each node fails in turn, because oslo.messaging shuffles its addresses.
Build first: `bench/measure build`. Run it with the Python of `tests/run`, which has oslo.messaging.
"""

import argparse
import itertools
import multiprocessing
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from multiprocessing.connection import Connection
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

import oslo_messaging  # noqa: E402
from harness.cluster import Cluster, ctl  # noqa: E402
from harness.haproxy import unprivileged  # noqa: E402
from harness.servers import free_port  # noqa: E402
from oslo_config import cfg  # noqa: E402

SETTINGS: dict[str, dict[str, object]] = {
    "defaults": {},
    "shuffle": {"kombu_failover_strategy": "shuffle"},
    "no delay": {"kombu_reconnect_delay": 0},
    "shuffle, short delay": {"kombu_failover_strategy": "shuffle", "kombu_reconnect_delay": 0.1},
    "shuffle, no delay": {"kombu_failover_strategy": "shuffle", "kombu_reconnect_delay": 0},
}
SETTINGS |= {f"heartbeat {s}": {**SETTINGS["shuffle, short delay"], "heartbeat_timeout_threshold": s} for s in (2, 3, 10)}
CALL_INTERVAL_S = 0.05
GIVE_UP_S = 60
# The service has recovered when it has had replies without a gap for this long.
STEADY_S = 3


class Endpoint:
    def ping(self, _context: object) -> None:
        pass


def transport_url(ports: list[int]) -> str:
    return "rabbit://" + ",".join(f"guest:guest@127.0.0.1:{port}" for port in ports) + "/"


def start_service(url: str, settings: dict[str, object]) -> Callable[[], object]:
    """Starts an RPC server, and returns a function that calls it."""
    cfg.CONF([], project="bench")
    transport = oslo_messaging.get_rpc_transport(cfg.CONF, url)
    for option, value in settings.items():
        cfg.CONF.set_override(option, value, group="oslo_messaging_rabbit")
    target = oslo_messaging.Target(topic="compute", server="host")
    oslo_messaging.get_rpc_server(transport, target, [Endpoint()], executor="threading").start()
    client = oslo_messaging.get_rpc_client(transport, target, timeout=GIVE_UP_S)
    return lambda: client.call({}, "ping")


def service(url: str, settings: dict[str, object], replies: Connection) -> None:
    """Sends the time of each reply. Every call has a thread, so that a lost call delays no other."""
    ping = start_service(url, settings)
    lock = threading.Lock()

    def call() -> None:
        with suppress(oslo_messaging.MessagingException, OSError):
            ping()
            with lock:
                replies.send(time.monotonic())

    while True:
        threading.Thread(target=call, daemon=True).start()
        time.sleep(CALL_INTERVAL_S)


def longest_gap(replies: Connection) -> float:
    times = [time.monotonic()]
    steady_since = times[0]
    while times[-1] - steady_since < STEADY_S:
        if not replies.poll(GIVE_UP_S):
            return GIVE_UP_S
        times.append(max(times[-1], replies.recv()))
        if times[-1] - times[-2] > 0.5:
            steady_since = times[-1]
    return max(later - earlier for earlier, later in itertools.pairwise(times))


@contextmanager
def haproxy(ports: list[int], folder: Path) -> Iterator[list[int]]:
    """Runs HAProxy with the packaged configuration in front of `ports`, and yields its own port."""
    front = free_port()
    text = (ROOT / "broker/packaging/haproxy.cfg").read_text()
    text = unprivileged(text).replace("bind :5670", f"bind 127.0.0.1:{front}")
    # Other brokers refuse a PROXY header that they do not expect.
    text = text.replace(" send-proxy-v2 check-send-proxy", "")
    for number, port in enumerate(ports, 1):
        text = text.replace(f"10.0.0.1{number}:5672", f"127.0.0.1:{port}")
    assert "10.0.0." not in text
    (folder / "haproxy.cfg").write_text(text)
    with subprocess.Popen(["haproxy", "-q", "-db", "-f", folder / "haproxy.cfg"], stdout=subprocess.DEVNULL) as process:
        try:
            yield [front]
        finally:
            process.kill()


def measure(cluster: Cluster, ports: list[int], settings: dict[str, object], fault: str, faults: int) -> list[float]:
    replies, sender = multiprocessing.Pipe(duplex=False)
    process = multiprocessing.Process(target=service, args=(transport_url(ports), settings, sender))
    process.start()
    gaps = []
    try:
        for node in itertools.islice(itertools.cycle(cluster.nodes), faults):
            longest_gap(replies)
            if fault == "hang":
                node.signal(signal.SIGSTOP)
                gaps.append(longest_gap(replies))
                node.signal(signal.SIGCONT)
                node.wait_serving()
                continue
            begin = node.kill if fault == "kill" else lambda node=node: ctl(node, "drain")
            failing = threading.Thread(target=begin)
            failing.start()
            gaps.append(longest_gap(replies))
            failing.join()
            cluster.start() if fault == "kill" else ctl(node, "revive")
    finally:
        process.kill()
        process.join()
    return gaps


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=ROOT / "target/release/leveret")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--faults", type=int, help="the number of faults, in place of --rounds over all nodes")
    parser.add_argument("--settings", action="append", choices=list(SETTINGS))
    parser.add_argument("--fault", action="append", choices=["kill", "drain", "hang"])
    parser.add_argument("--haproxy", action="store_true", help="connect through broker/packaging/haproxy.cfg")
    options = parser.parse_args()
    trusted = {"leveret.proxy_protocol.trusted.1": "127.0.0.1"}
    with tempfile.TemporaryDirectory() as folder, closing(Cluster(options.binary, Path(folder), **trusted)) as cluster:
        cluster.start()
        for name, fault in itertools.product(options.settings or SETTINGS, options.fault or ["kill", "drain"]):
            ports = [node.port for node in cluster.nodes]
            with haproxy(ports, Path(folder)) if options.haproxy else nullcontext(ports) as front:
                gaps = measure(cluster, front, SETTINGS[name], fault, options.faults or len(ports) * options.rounds)
            print(f"{name}, {fault}: longest {max(gaps):.2f} s of", " ".join(f"{gap:.2f}" for gap in gaps), flush=True)


if __name__ == "__main__":
    main()
