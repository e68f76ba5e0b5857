"""The loads and figures of each table. All brokers of a section get the same command."""

import signal
from collections.abc import Sequence
from dataclasses import dataclass

from bench import threads
from bench.figures import keys, scale, sustained
from bench.figures.brokers import DEFAULTS, FOUR_WORKERS, MIRRORED, ONE_WORKER, RABBITMQ, SLOW_DISK, WITH_TLS, Variant
from bench.figures.calls import CALL_BYTES, beside_floor, beside_syncs
from bench.figures.probes import Probe, Report, cold_stream, command, failover, fleet, idle, oslo_gap, restart, stored_stream, thread_costs, timed


@dataclass(frozen=True)
class Figure:
    """A number in a probe's report. `path` has its keys, with dots between them."""

    title: str
    path: str
    factor: float = 1
    more_is_better: bool = False
    # The figure is the same for all brokers.
    is_of_machine: bool = False

    def read(self, report: Report) -> float:
        *parents, key = self.path.split(".")
        for parent in parents:
            report = report.get(parent) or {}
        if report.get(key) is None:
            raise ValueError(f"the report has no {self.path}")
        return float(f"{report[key] * self.factor:.5g}")


@dataclass(frozen=True)
class Load:
    title: str
    probe: Probe
    figures: Sequence[Figure]
    rounds: int = 1
    # The load needs new, empty nodes.
    fresh: bool = False
    # The load would take RabbitMQ minutes.
    leveret_only: bool = False
    # The README has the first figure under this title, once three rounds are stored.
    headline: str = ""

    def is_durable(self) -> bool:
        return not self.title.startswith("non-durable")


@dataclass(frozen=True)
class Section:
    """Loads that share their brokers. With 0 nodes, each probe starts its own."""

    nodes: int
    peer: str | None
    loads: Sequence[Load]
    plugin: str | None = None
    variants: Sequence[Variant] = (DEFAULTS,)
    # LavinMQ takes part if the command gets its binary.
    has_lavinmq: bool = False
    # The number of workers, if the probes set it.
    workers: int | None = None


def rate(path: str, title: str = "msg/s") -> Figure:
    return Figure(title, path, more_is_better=True)


# The classic queues of RabbitMQ 4 confirm without an fsync, so every durable load uses quorum queues.
QUORUM = "--durable --queue-arg x-queue-type=quorum"
ACKED = "--ack-every 1 --prefetch 1000"
DURABLE = f"{QUORUM} --persistent {ACKED}"
CPU = Figure("CPU, µs", "broker_cpu_per_million")
P50, P99 = (Figure(f"{name}, ms", f"end_to_end.{name}_us", 1e-3) for name in ("p50", "p99"))
MESSAGES = [rate("rate_per_s"), CPU]
CALLS = [rate("rate_per_s", "calls/s"), Figure("floor, calls/s", "floor_per_s", is_of_machine=True), CPU, P50, P99]
IDLE = [Figure("resident MiB", "resident", 2**-20), Figure("CPU, % of a core", "cores", 100)]
SECONDS = [Figure("s", "seconds")]
EACH = Figure("KiB each", "anon_kib_each")
FILL = [rate("fill.rate_per_s"), Figure("MiB when full", "full.anon_kib", 2**-10)]
FLEET = [
    Figure("first start, s", "first start.seconds"),
    Figure("cold start, s", "cold start.seconds"),
    Figure("recovery after `kill -9`, s", "loss of a node.seconds"),
    *(Figure(f"{kind}, {p}, ms", f"steady.{kind}.{p}_us", 1e-3) for kind in ("calls", "casts") for p in ("p50", "p99")),
    Figure("busy cores", "steady.cores"),
    Figure("MiB", "steady.broker_memory_mib"),
]
BACKLOG = "backlog --messages {count} --settle {seconds} --confirm-window 1000"
BACKLOG_MESSAGES, LONG_BACKLOG_MESSAGES = 200_000, 10_000_000


def durable(window: int, headline: str = "") -> Load:
    probe = timed(f"run --size 1024 {DURABLE} --confirm-window {window}")
    return Load(f"durable, 1 KiB, window {window:,}", probe, MESSAGES, 3, headline=headline)


def bulk(headline: str) -> Load:
    """The headline rate. A real broker always has a quiet client too."""
    probe = timed(f"run --size 1024 {DURABLE} --confirm-window 1000 --quiet-client 20", 5)
    quiet = Figure("quiet client, p99, ms", "quiet_client.confirm.p99_us", 1e-3)
    return Load("durable, 1 KiB, window 1,000", probe, [*MESSAGES, quiet], 3, headline=headline)


def calls(durability: str, flags: str = "", mixed_headline: str = "") -> tuple[Load, Load, Load, Load]:
    """One caller, 32 callers, sparse calls, and calls beside a bulk load."""
    return (
        Load(f"{durability} calls, 1 caller", beside_floor(1, flags), CALLS, 3),
        Load(f"{durability} calls, 32 callers", beside_floor(32, flags), CALLS, 3),
        Load(f"{durability} calls, sparse", timed(f"rpc --handler-ms 20 {flags}", 5), [CPU]),
        Load(
            f"{durability} calls beside a bulk load",
            timed(f"rpc --callers 4 --rate 100 --bulk 1 {flags}", 5),
            [P99, P50, rate("bulk_per_s", "bulk msg/s")],
            3 if mixed_headline else 1,
            headline=mixed_headline,
        ),
    )


def transactions(workers: int, targets: int = 2) -> Probe:
    """The replica count gives each queue of a cluster a group of its own."""
    queues = f"{QUORUM} --queue-arg x-quorum-initial-group-size=3"
    return command(f"transactions --workers {workers} --targets {targets} {queues} --messages {{count}} --time {{seconds}}", 100_000)


COMMITS = rate("per_s", "commits/s")
TRANSACTIONS = [Load(title, transactions(workers), [COMMITS, CPU], 3) for title, workers in (("1 worker", 1), ("32 workers", 32))]
ONE_CALLER, MANY_CALLERS, SPARSE_CALLS, MIXED_CALLS = calls("non-durable")
ONE_DURABLE_CALLER, MANY_DURABLE_CALLERS, SPARSE_DURABLE_CALLS, MIXED_DURABLE_CALLS = calls(
    "durable", QUORUM, "three nodes, p99 of calls beside a bulk load, ms"
)
ONE_NODE = [
    Load("idle", idle, IDLE, 3, fresh=True, headline="one idle node, resident MiB"),
    ONE_CALLER,
    MANY_CALLERS,
    durable(1, "one node, waiting for each confirm, msg/s"),
    bulk("one node, 1,000 unconfirmed messages, msg/s"),
]
ONE_NODE_MORE = [
    Load("2,000 idle connections", command("idle --connections {count} --hold {seconds}", 2000, 1), [EACH]),
    SPARSE_CALLS,
    MIXED_CALLS,
    Load("non-durable, 16 B", timed(f"run --size 16 --under-way 20000 {ACKED}"), MESSAGES, 3),
    Load(
        "non-durable, 256 B, fanout to 100 queues",
        timed(f"run --size 256 --exchange fanout:100 --consumers 100 --under-way 20000 {ACKED}", 3),
        [rate("rate_per_s", "deliveries/s")],
    ),
    Load("durable, 1 KiB, 2,000 msg/s", timed(f"run --size 1024 {DURABLE} --confirm-window 1000 --rate 2000", 4), [P50, P99]),
    Load("durable, 1 MiB, window 4", timed(f"run --size 1Mi {DURABLE} --confirm-window 4", 3), [rate("rate_per_s")]),
]
THREE_NODES = [
    Load("idle", idle, IDLE[::-1], 3, headline="three idle nodes, % of a core"),
    MANY_DURABLE_CALLERS,
    Load("durable calls, 200 callers", beside_floor(200, QUORUM), CALLS, 3),
    MIXED_DURABLE_CALLS,
    bulk("three nodes, 1,000 unconfirmed messages, msg/s"),
]
THREE_NODES_MORE = [
    ONE_DURABLE_CALLER,
    SPARSE_DURABLE_CALLS,
    durable(1),
    Load("durable, 1 MiB, window 4", timed(f"run --size 1Mi {DURABLE} --confirm-window 4", 3), [rate("rate_per_s")], 3),
    Load(
        "durable, 100 B, window 10, 30 queues",
        timed(f"run --size 100 {DURABLE} --confirm-window 10 --producers 30 --consumers 30 --queues 30", 4),
        [*MESSAGES, P99],
    ),
    Load(
        "durable, 100 B, no confirms, prefetch 300",
        timed(f"run --size 100 {QUORUM} --persistent --ack-every 50 --prefetch 300", 4),
        [rate("consumed_percent", "consumed, %"), rate("rate_per_s")],
    ),
]
MIRRORED_QUEUES = [
    *calls("non-durable"),
    Load("non-durable, 1 KiB, window 1,000", timed(f"run --size 1024 --confirm-window 1000 {ACKED}", 3), MESSAGES),
]
DISKS = [
    Load("non-durable calls, 1 caller", timed("rpc"), [P50, P99], 3),
    Load("non-durable calls beside 100 durable msg/s", beside_syncs("rpc"), [P50, P99], 3),
    Load("durable calls, 32 callers", timed(f"rpc --size {CALL_BYTES} --callers 32 --servers 4 {QUORUM}"), [rate("rate_per_s", "calls/s"), P50], 3),
]
BACKLOGS = [
    Load("200,000 durable messages of 1 KiB: fill", command(f"{BACKLOG} --size 1024 {DURABLE} --keep", BACKLOG_MESSAGES), FILL),
    Load("restart with them after `kill -9`", restart(BACKLOG_MESSAGES), SECONDS),
    Load("drain them", command(f"{BACKLOG} --size 1024 {DURABLE} --drain-only", BACKLOG_MESSAGES), [rate("drain.rate_per_s")]),
    Load("200,000 non-durable messages of 1 KiB: fill", command(f"{BACKLOG} --size 1024 --keep", BACKLOG_MESSAGES), FILL, fresh=True),
    Load(
        "2,000 empty non-durable queues",
        command("idle --queues {count} --hold {seconds} --keep", 2000, 1),
        [EACH, rate("setup_per_s", "declares/s")],
        fresh=True,
    ),
    Load(
        "10 million durable messages of 16 B: fill",
        command(f"{BACKLOG} --size 16 {DURABLE} --keep", LONG_BACKLOG_MESSAGES),
        FILL,
        fresh=True,
        leveret_only=True,
    ),
    Load("restart with the 10 million after `kill -9`", restart(LONG_BACKLOG_MESSAGES), SECONDS, leveret_only=True),
]
PROTOCOLS = [
    Load(
        "AMQP 1.0, durable, 1 KiB, window 1,000",
        command("amqp10 --queue-type quorum --time {seconds}"),
        [rate("rate"), Figure(CPU.title, "broker_cpu_s_per_million")],
        3,
    ),
    Load(
        "MQTT, QoS 1, persistent session, 64 B, window 1,000",
        command("mqtt --persistent --time {seconds}"),
        [rate("per_s"), Figure(CPU.title, "broker_cpu_us")],
        3,
    ),
    Load(
        "10,000 connected persistent MQTT sessions",
        command("mqtt-sessions --sessions {count} --hold {seconds}", 10_000, 1),
        [Figure("resident KiB each", "rss_kib_each")],
        fresh=True,
        leveret_only=True,
    ),
]
STREAM_RATES = [
    rate("publish.per_s", "publish, msg/s"),
    rate("replay.per_s", "replay, msg/s"),
    rate("together.per_s", "ten readers, msg/s"),
    rate("apart.per_s", "ten at different offsets, msg/s"),
    rate("cold.per_s", "replay from the disk, msg/s"),
]
STREAM_SIZES = (("100 B", 100, 5_000_000), ("1 KiB", 1024, 500_000))
STREAMS = [
    *(
        Load(f"{count:,} messages of {name}", cold_stream(f"stream --size {size} --messages {{count}}", count), STREAM_RATES, 3)
        for name, size, count in STREAM_SIZES
    ),
    *(
        Load(
            f"{name}, four filter values in turn",
            command(f"stream --size {size} --messages {{count}} --readers 1 --filter-values 4", count),
            [rate("filtered.per_s", "reader of one value, msg/s")],
            3,
        )
        for name, size, count in STREAM_SIZES
    ),
    Load(
        "100 B with 500 B of properties",
        stored_stream("stream --size 100 --properties 500 --messages {count} --readers 1", 200_000),
        [Figure("stored bytes each", "bytes")],
        fresh=True,
    ),
]
STREAM_LENGTHS = [
    Load(
        f"memory with {millions} million messages of 100 B",
        command("stream --readers 1 --messages {count}", millions * 1_000_000),
        [Figure("MiB after a replay", "replay.memory.anon_kib", 2**-10)],
        fresh=True,
    )
    for millions in (2, 10)
]
FAILOVER = [
    Load("`kill -9`", failover(signal.SIGKILL), SECONDS, 3, headline="pause after `kill -9` of another node, s"),
    Load("hang (SIGSTOP)", failover(signal.SIGSTOP), SECONDS, 3, headline="pause when another node hangs, s"),
]
OSLO = [
    Load("`kill -9`, list of nodes", oslo_gap("--fault kill"), SECONDS),
    Load(
        "hang, through HAProxy",
        oslo_gap("--fault hang --haproxy"),
        SECONDS,
        3,
        headline="pause of a hung node's own oslo.messaging clients, set up as above, s",
    ),
    Load("hang, list of nodes", oslo_gap("--fault hang"), SECONDS, 3, headline="the same without HAProxy or a watchdog, s"),
]
FLEETS = [
    Load("200 agents", fleet(200), FLEET, 3, headline="three nodes, start of 200 OpenStack agents, s"),
    Load("2,000 agents", fleet(2000), FLEET, leveret_only=True),
]
KEY_RATES = [rate("plain", "without keys, msg/s"), *(Figure(f"`{order}`, %", order, 100, more_is_better=True) for order in ("fifo", "fair"))]
KEY_FAILOVER = [Figure("leader's node, MiB", "anon_kib", 2**-10), Figure("pause, ms", "pause_s", 1e3), Figure("indexed, s", "indexed_s")]
KEYS = [
    *(
        Load(f"{name}, {size:,} B", keys.rates(nodes, size), KEY_RATES, 3)
        for nodes, name in ((1, "one node"), (3, "three nodes"))
        for size in (16, 1024)
    ),
    Load("one node, drain 500,000 messages of 256 B", keys.drain(500_000, 256), KEY_RATES),
    Load("backlog without keys", keys.backlog(LONG_BACKLOG_MESSAGES, 1_000_000, keys.PLAIN), KEY_FAILOVER[:2]),
    Load("backlog of one key", keys.backlog(LONG_BACKLOG_MESSAGES, 1, keys.FIFO), KEY_FAILOVER),
    Load("backlog of a million keys", keys.backlog(LONG_BACKLOG_MESSAGES, 1_000_000, keys.FIFO), KEY_FAILOVER),
]
DISTANT = [rate("fill", "fill, msg/s"), rate("near", "drain, msg/s"), Figure("remote drain, %", "far", 100, True), rate("calls", "calls/s")]
MANY_QUEUES = [
    Figure("idle, % of a core", "idle", 100),
    Figure("the same without queues", "empty", 100),
    Figure("first page of the list, ms", "page", 1e3),
    Figure("wait during `set_policy`, ms", "policy", 1e3),
    Figure("wait during `delete_vhost`, ms", "vhost", 1e3),
]
SCALE = [
    *(
        Load(f"round trip of {ms} ms{', TLS' * has_tls}", scale.distance(ms, has_tls), DISTANT)
        for ms, has_tls in ((0, False), (0, True), (2, False), (10, False), (10, True))
    ),
    Load("150,000 queues", scale.many_queues(150_000), MANY_QUEUES),
]
PEAK = Figure("peak resident MiB of a node", "peak_kib", 2**-10)
LARGE_BACKLOG = [rate("fill.rate_per_s", "fill, msg/s"), rate("drain.rate_per_s", "drain, msg/s"), PEAK]
SUSTAINED = [
    Load(
        "ten minutes, three nodes, durable, 1 KiB, window 1,000",
        sustained.long_run(f"run --size 1024 {DURABLE} --confirm-window 1000", 600),
        [rate("rate_per_s"), rate("slowest", "slowest minute, msg/s"), P99, PEAK],
    ),
    Load("durable backlog of 2 GiB", sustained.large_backlog(DURABLE, 2 << 20), LARGE_BACKLOG),
    Load("non-durable backlog of 2 GiB", sustained.large_backlog(ACKED, 2 << 20), LARGE_BACKLOG),
]
THREADS = [Load(load.title, thread_costs(load), [Figure(name, name) for name in (threads.TOTAL, *threads.SERIAL)]) for load in threads.LOADS]
VARIANTS = (ONE_WORKER, FOUR_WORKERS, WITH_TLS)

SECTIONS = {
    "one-node": Section(1, RABBITMQ, ONE_NODE, has_lavinmq=True),
    "one-node-more": Section(1, RABBITMQ, ONE_NODE_MORE, has_lavinmq=True),
    "three-nodes": Section(3, RABBITMQ, THREE_NODES),
    "three-nodes-more": Section(3, RABBITMQ, THREE_NODES_MORE),
    "variants-one-node": Section(1, None, [MANY_CALLERS, durable(1000)], variants=VARIANTS),
    "variants-three-nodes": Section(3, None, [MANY_CALLERS, MANY_DURABLE_CALLERS, durable(1000)], variants=VARIANTS),
    "slow-disks": Section(3, None, DISKS, variants=(Variant("this disk"), SLOW_DISK)),
    # latency.py measures this section.
    "latency": Section(1, RABBITMQ, []),
    "mirrored": Section(3, MIRRORED, MIRRORED_QUEUES),
    "transactions": Section(3, RABBITMQ, TRANSACTIONS),
    "backlogs": Section(1, RABBITMQ, BACKLOGS),
    "protocols": Section(1, RABBITMQ, PROTOCOLS, plugin="mqtt"),
    "streams": Section(1, RABBITMQ, [*STREAMS, *STREAM_LENGTHS], plugin="stream"),
    "replicated-streams": Section(3, RABBITMQ, STREAMS, plugin="stream"),
    "fleet": Section(3, RABBITMQ, FLEETS),
    "failover": Section(3, RABBITMQ, FAILOVER),
    "oslo": Section(0, None, OSLO),
    "keys": Section(0, None, KEYS),
    "scale": Section(0, None, SCALE),
    "sustained": Section(0, None, SUSTAINED),
    "threads": Section(0, None, THREADS, workers=4),
}
