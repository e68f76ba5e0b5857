"""The probes of distant nodes and of many queues. Each starts its own nodes."""

import base64
import json
import tempfile
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.authority import Authority
from harness.cluster import Cluster, balance_leaders, name_of, rows
from harness.distance import at_distance
from harness.servers import free_port

from bench.figures.brokers import use_tls
from bench.figures.keys import with_nodes
from bench.figures.probes import LOAD_TIMEOUT_S, Probe, Report, Trial, idle, longest_confirm, output_of

BACKLOG = "backlog --size 1024 --durable --persistent --confirm-window 20000 --ack-every 100 --settle 0 --keep"
IMPORTED_AT_ONCE = 15_000
HEADERS = {"Authorization": f"Basic {base64.b64encode(b'guest:guest').decode()}", "Content-Type": "application/json"}


def distance(round_trip_ms: int, has_tls: bool, messages: int = 300_000) -> Probe:
    """Drains a backlog through its leader's node and through another. A proxy adds the clients' TLS."""

    def probe(trial: Trial) -> Report:
        with tempfile.TemporaryDirectory(dir=trial.broker.work) as name:
            folder = Path(name)
            cluster, authority = Cluster(trial.broker.program, folder), Authority(folder / "authority", "bench")
            ports = use_tls(cluster.nodes, authority) if has_tls else [node.port for node in cluster.nodes]

            def run(node: int, line: str) -> Report:
                uri, report = f"amqp://guest:guest@127.0.0.1:{ports[node]}/%2F", folder / "report.json"
                output_of([trial.generator, *line.split(), "--quiet", "--broker-pid", "none", "--uri", uri, "--json", report])
                return json.loads(report.read_text())

            def fill_and_drain(offset: int) -> tuple[float, float]:
                line = f"{BACKLOG} --messages {trial.count(messages)}"
                fill = run(0, line)["fill"]["rate_per_s"]
                leader = [name_of(node) for node in cluster.nodes].index(rows(cluster.nodes[0], "list_queues", "leader")[0]["leader"])
                return fill, run((leader + offset) % len(ports), f"{line} --drain-only")["drain"]["rate_per_s"]

            with at_distance(cluster, round_trip_ms / 1000, is_precise=True) as proxies:
                for at, target in enumerate(ports if has_tls else []):
                    ports[at] = free_port()
                    proxies.add(ports[at], target, tls=authority.trust())
                balance_leaders(cluster.nodes)
                (fill, near), (_, far) = fill_and_drain(0), fill_and_drain(1)
                calls = run(0, f"rpc --callers 32 --servers 4 --time {trial.seconds(3)}")["outcome"]["rate_per_s"]
                return {"fill": fill, "near": near, "far": far / near, "calls": calls}

    return probe


def many_queues(count: int) -> Probe:
    """Three nodes with bound, durable queues and no traffic."""

    def probe(trial: Trial) -> Report:
        with with_nodes(trial, 3) as started:
            node = started.broker.nodes[0]

            def seconds_of(verb: str, path: str, body: object = None) -> float:
                began, url = time.monotonic(), f"http://127.0.0.1:{node.settings['management.tcp.port']}/api/{path}"
                request = urllib.request.Request(url, None if body is None else json.dumps(body).encode(), HEADERS, method=verb)
                with urllib.request.urlopen(request, timeout=LOAD_TIMEOUT_S) as response:
                    response.read()
                return time.monotonic() - began

            def wait_during(verb: str, path: str, body: object = None) -> float:
                ready, stop = threading.Barrier(2), threading.Event()
                with ThreadPoolExecutor() as pool:
                    wait = pool.submit(longest_confirm, node, ["probe"], ready, stop)
                    try:
                        ready.wait(60)
                        seconds_of(verb, path, body)
                    finally:
                        stop.set()
                    return wait.result()

            empty, names = idle(started)["cores"], [f"compute.h{number}" for number in range(trial.count(count))]
            seconds_of("PUT", "queues/%2F/probe", {"durable": True})
            seconds_of("PUT", "vhosts/cloud", {})
            for first in range(0, len(names), IMPORTED_AT_ONCE):
                part, binding = names[first : first + IMPORTED_AT_ONCE], {"source": "amq.topic", "destination_type": "queue", "arguments": {}}
                queues = [{"name": name, "durable": True, "auto_delete": False, "arguments": {}} for name in part]
                bindings = [{**binding, "destination": name, "routing_key": name} for name in part]
                seconds_of("POST", "definitions/cloud", {"queues": queues, "bindings": bindings})
            time.sleep(trial.seconds(20))
            return {
                "empty": empty,
                "idle": idle(started)["cores"],
                "page": seconds_of("GET", "queues?page=1&page_size=100"),
                "policy": wait_during("PUT", "policies/cloud/ttl", {"pattern": r"^(?!amq\.).*", "definition": {"message-ttl": 600_000}}),
                "vhost": wait_during("DELETE", "vhosts/cloud"),
            }

    return probe
