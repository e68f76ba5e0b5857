"""How long publishers on surviving nodes pause when a node is lost: the distribution over many tries.

    python tests/partition/pauses.py --binary target/release/leveret --tries 50 --queues 10000 --fault kill

Three nodes in network namespaces (as root). Each try takes one node away (`kill`: kill -9, `stop`: SIGSTOP, `cut`: cut off from the others),
in turn, and brings it back. A publisher on each other node publishes to all queues in random order with confirms; its longest time
without a confirm from the fault on is the try's pause. The fault lasts until confirms come again, so a long pause is seen whole. All queues
are mirrored, half of them durable. Several faults and several peers are measured one after the other, each with a new cluster.
A try in which a publisher has no confirms for a minute, before the fault or after it, or whose node does not come back, counts as stuck: the next has a new cluster.
"""

import argparse
import itertools
import json
import random
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(TESTS), str(TESTS / "spec"), str(Path(__file__).parent)]

import network  # noqa: E402
from harness.cluster import ctl  # noqa: E402
from harness.servers import StartFailed, default_binary  # noqa: E402
from nodes import Nodes  # noqa: E402
from verdict import longest_pause  # noqa: E402
from wire import Broker, Wire  # noqa: E402
from workload import WINDOW, Notes, Publisher  # noqa: E402

# How long a fault lasts at least.
SEEN_S = 6.0
# Confirms that show that a publisher goes on: many times its window, which fills with what a lost node leads.
GOES_ON = 10 * WINDOW
DECLARES_AT_ONCE = 500
MIRRORED = {"x-ha-policy": "all"}
DEADLINE_S = 180
STUCK_S = 60


def declare(broker, queues, arguments=MIRRORED):
    """Several declares under way at once; answers come in order."""
    wire = Wire.opened(broker)
    channel = wire.channel()
    for at in range(0, len(queues), DECLARES_AT_ONCE):
        some = queues[at : at + DECLARES_AT_ONCE]
        for queue in some:
            durable = queue.startswith("durable")
            channel.send("queue.declare", queue=queue, durable=durable, arguments=arguments)
        for _ in some:
            channel.expect("queue.declare-ok", timeout=DEADLINE_S)
    wire.close()


def names(count, all_durable=False):
    """Of queues, which `declare` goes by."""
    return [f"{'durable' if all_durable or at % 2 else 'transient'}-{at}" for at in range(count)]


def until(condition, what):
    deadline = time.monotonic() + STUCK_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {STUCK_S} s in vain: {what}")
        time.sleep(0.02)


def publishing(publishers, count, since, when):
    """Waits until each has had so many confirms since a time."""
    for publisher in publishers:
        confirms = publisher.notes.confirms[publisher.name]
        until(lambda: len(confirms) >= count and confirms[-count] > since, f"{publisher.name} has no confirms {when}")


def one(nodes, queues, victim, fault, per_second, seen_s=SEEN_S, before=lambda: None):
    """One try; returns the longest pause of each publisher. `before` is called when they publish, and the fault follows at once."""
    notes = Notes()
    shuffled = random.sample(queues, len(queues))
    publishers = []
    for at, node in enumerate(nodes):
        if at != victim:
            brokers = [Broker.parse(node.url())]
            name = f"publisher{at + 1}"
            publishers.append(Publisher(notes, brokers, 0, name, shuffled, None, per_second))
    for publisher in publishers:
        publisher.start()
    try:
        publishing(publishers, GOES_ON, 0, "before the fault")
        before()
        began = time.monotonic()
        if fault == "kill":
            nodes.kill(victim)
        elif fault == "stop":
            nodes[victim].freeze()
        else:
            nodes.network.isolate(victim)
        time.sleep(seen_s)
        publishing(publishers, GOES_ON, began, "after the fault")
        ended = time.monotonic()
        publishing(publishers, 2, ended, "after the fault")
    finally:
        for publisher in publishers:
            publisher.stopping.set()
    for publisher in publishers:
        publisher.join(DEADLINE_S)
    if fault == "kill":
        nodes.start()
    elif fault == "stop":
        nodes[victim].thaw()
    else:
        nodes.network.heal()
    nodes[victim].wait_serving(DEADLINE_S)
    if nodes.kind == "leveret":
        # After a short cut it has never stopped listening, and hears nobody yet: the next fault would be a second one.
        for node in nodes:
            ctl(node, "await_online_nodes", str(len(nodes)), "--timeout", "60")
    moved = [publisher.name for publisher in publishers if publisher.incarnation != 1]
    if moved:
        print(f"{moved} lost connections to nodes without a fault")
    return [longest_pause(notes.confirms[publisher.name], began, ended) for publisher in publishers]


def share(sorted_pauses, part):
    """The pause that this part of the tries stays under (the highest of few)."""
    return sorted_pauses[min(len(sorted_pauses) - 1, int(len(sorted_pauses) * part))]


def tries(options, peer, fault, attempts):
    """The pause of each of these tries, with a new cluster."""
    is_quorum = peer == "rabbitmq-quorum"
    queues = names(options.queues, is_quorum)
    arguments = {**MIRRORED, "x-queue-type": "quorum"} if is_quorum else MIRRORED
    net = network.Network(3)
    with tempfile.TemporaryDirectory() as folder:
        nodes = Nodes(net, Path(folder), options.binary, peer)
        try:
            nodes.start()
            if options.replicas:
                ctl(nodes[0], "set_policy", "replicas", ".*", json.dumps({"ha-mode": "exactly", "ha-params": options.replicas}))
            began = time.monotonic()
            with ThreadPoolExecutor() as pool:
                list(pool.map(lambda at: declare(Broker.parse(nodes[at].url()), queues[at::3], arguments), range(3)))
            print(f"{peer}, {fault}: {len(queues)} queues declared in {time.monotonic() - began:.1f} s", flush=True)
            for attempt in attempts:
                victim = attempt % 3
                found = one(nodes, queues, victim, fault, options.per_second, options.seen)
                print(f"{attempt + 1}: node {victim + 1}, " + ", ".join(f"{pause:.3f} s" for pause in found), flush=True)
                yield max(found)
        finally:
            nodes.close()
            net.close()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", default=str(default_binary()))
    parser.add_argument("--fault", nargs="+", choices=("kill", "stop", "cut"), default=["kill"])
    parser.add_argument("--tries", type=int, default=50)
    parser.add_argument("--peer-tries", type=int, help="tries of RabbitMQ, which takes long for each (default: --tries)")
    parser.add_argument("--queues", type=int, default=32)
    parser.add_argument("--replicas", type=int, help="put the queues in placed groups with this replica count")
    parser.add_argument("--per-second", type=int, default=200, help="publishes of each publisher")
    parser.add_argument("--seen", type=float, default=SEEN_S, help="seconds that a fault lasts at least")
    parser.add_argument("--peer", nargs="+", choices=("leveret", "rabbitmq", "rabbitmq-quorum"), default=["leveret"])
    options = parser.parse_args()
    try:
        network.require()
    except network.Missing as reason:
        sys.exit(str(reason))
    rows, is_whole = [], True
    for fault, peer in itertools.product(options.fault, options.peer):
        count = options.tries if peer == "leveret" else options.peer_tries or options.tries
        pauses, stuck = [], 0
        while len(pauses) + stuck < count:
            try:
                for pause in tries(options, peer, fault, range(len(pauses) + stuck, count)):
                    pauses.append(pause)
            except (TimeoutError, StartFailed) as error:
                stuck, is_whole = stuck + 1, False
                print(f"{len(pauses) + stuck}: stuck, {str(error).splitlines()[0]}", flush=True)
        pauses.sort()
        shares = [f"{share(pauses, part):.3f}" if pauses else "" for part in (0.5, 0.9, 0.99, 1)]
        rows.append(" | ".join([fault, peer, str(options.queues), str(count), *shares, str(stuck)]))
    print("\n| fault | broker | queues | tries | p50, s | p90 | p99 | longest | stuck |\n|---|---|--:|--:|--:|--:|--:|--:|--:|")
    print("\n".join(f"| {row} |" for row in rows))
    return 0 if is_whole else 1


if __name__ == "__main__":
    sys.exit(main())
