"""Reads what a broker reports about one virtual host, in a form in which both brokers can be equal.

Objects are keyed by their names. A value that the load does not determine is replaced by the name of its type.
"""

import glob
import json
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, TypeVar

from harness.management import q
from harness.scrape import OF_NODE, OF_OBJECTS, Series, detailed, scrape

from judge import differences
from judge.brokers import Side
from judge.compare import ABSENT, Both, Excuses, mismatches

# RabbitMQ refreshes the figures of a quorum queue every five seconds.
SETTLE_S = 120

T = TypeVar("T")


def words(text: str) -> frozenset[str]:
    return frozenset(text.split())


# Addresses, ids, times, and what depends on when a broker reads, writes or frees memory.
UNDETERMINED = words("""
    node leader host port peer_host peer_port connection_name connected_at pid owner_pid channel_pid connection
    recv_cnt recv_oct send_cnt send_oct memory disk_reads disk_writes
    messages_ram messages_ready_ram messages_unacknowledged_ram message_bytes_ram messages_paged_out message_bytes_paged_out
""")
NODE_LISTS = words("members online cluster_state readers")
CAPACITIES = words("consumer_capacity consumer_utilisation")


def type_of(value: object) -> str:
    names: dict[type, str] = {bool: "flag", int: "number", float: "number", str: "text", list: "list", dict: "object"}
    return f"<{names.get(type(value), 'null')}>"


def level(capacity: Any) -> Any:
    """A capacity is a moving average, which approaches 0 or 1 while the queue's state lasts. RabbitMQ stops updating it early."""
    return capacity if isinstance(capacity, str) else int(capacity > 0.9)


def determined(value: Any, key: str = "") -> Any:
    if key in UNDETERMINED | NODE_LISTS:
        return type_of(value) if value != "" else ""
    if key in CAPACITIES:
        return level(value)
    if isinstance(value, dict):
        if key in ("connection_details", "channel_details", "owner_pid_details"):
            value = {**value, "name": type_of(value["name"])} if value else value
        if key.endswith("_details") and "rate" in value:
            return shape(value)
        # RabbitMQ has `idle_since` only while Erlang lets the process hibernate.
        return {name: determined(it, name) for name, it in value.items() if name != "idle_since"}
    return [determined(it) for it in value] if isinstance(value, list) else value


def shape(value: Any) -> Any:
    """The fields and their types. A list has the fields of all its items."""
    if isinstance(value, dict):
        return {name: shape(it) for name, it in value.items()}
    if isinstance(value, list) and value and isinstance(value[0], dict):
        return [shape({name: it for item in value for name, it in item.items()})]
    return type_of(value)


class Api:
    """The HTTP API's objects of one virtual host."""

    def __init__(self, side: Side) -> None:
        self.api, self.vhost = side.node(1).api, q(side.vhost)
        self.connections = self.get(f"/vhosts/{self.vhost}/connections")
        self.clients = {it["name"]: it.get("user_provided_name") or it.get("protocol", "") for it in self.connections}
        self.clients |= {it["name"]: "amqp10" for it in self.connections if it.get("protocol") == "AMQP 1-0"}

    def get(self, path: str) -> Any:
        answer = self.api.get(path)
        return answer.json if answer.status == 200 else {"status": answer.status}

    def client(self, channel: dict[str, Any]) -> str:
        return str(self.clients.get(channel.get("connection_name"), ""))

    def keyed(self, item: dict[str, Any]) -> Any:
        """Keys the lists in an object: its consumers, and the traffic between it and others."""

        def key(part: dict[str, Any]) -> str:
            other = part.get("consumer_tag") or next((part[it]["name"] for it in ("queue", "exchange") if it in part), None)
            return self.client(part["channel_details"]) if other is None else str(other)

        lists = ("consumer_details", "incoming", "outgoing", "publishes", "deliveries")
        return determined({**item, **{name: {key(it): it for it in item[name]} for name in lists if name in item}})

    def read(self) -> dict[str, Any]:
        queues, exchanges = (self.get(f"/{it}/{self.vhost}") for it in ("queues", "exchanges"))
        channels = {self.clients.get((it.get("connection_details") or {}).get("name"), ""): it for it in self.get(f"/vhosts/{self.vhost}/channels")}
        return {
            "vhost": determined(self.get(f"/vhosts/{self.vhost}")),
            "queues": {it["name"]: self.keyed(self.get(f"/queues/{self.vhost}/{q(it['name'])}")) for it in queues},
            "listed queues": {it["name"]: determined(it) for it in queues},
            "exchanges": {it["name"]: self.keyed(self.get(f"/exchanges/{self.vhost}/{q(it['name'] or 'amq.default')}")) for it in exchanges},
            "bindings": {f"{it['source']} {it['destination']}": it for it in self.get(f"/bindings/{self.vhost}")},
            "connections": {self.clients[it["name"]]: {**determined(it), "name": ""} for it in self.connections},
            "channels": {name: {**self.keyed(self.get(f"/channels/{q(it['name'])}")), "name": ""} for name, it in channels.items()},
            "consumers": {f"{it['queue']['name']} {it['consumer_tag']}": determined(it) for it in self.get(f"/consumers/{self.vhost}")},
            "policies": [self.get(f"/{it}/{self.vhost}") for it in ("policies", "operator-policies")],
        }


UNDETERMINED_METRICS = re.compile(r"_ram|paged_out|disk_(reads|writes)|process_memory|^connection_(in|out)")


def by_labels(series: Iterable[Series], prefix: str, without: Iterable[str]) -> dict[str, dict[str, Any]]:
    """The sums that are not zero, by name and labels. A broker may omit a series that is zero."""
    sums: dict[str, Counter[str]] = {}
    for it in series:
        labels = {name: str(float(value)) if name == "le" else value for name, value in it.labels.items() if name not in without}
        if it.name.startswith(prefix) and not math.isnan(it.value):
            value = level(it.value) if it.name.endswith(tuple(CAPACITIES)) else round(it.value)
            sums.setdefault(it.name.removeprefix(prefix), Counter())[" ".join(labels[name] for name in sorted(labels))] += value
    return {name: dict(+counts) for name, counts in sums.items() if +counts and not UNDETERMINED_METRICS.search(name)}


def scrape_all(side: Side, path: str) -> list[Series]:
    return [it for node in side.nodes for it in scrape(node.metrics, path)]


def object_metrics(side: Side) -> dict[str, Any]:
    """The series of the virtual host's objects, summed over nodes and channels."""
    series = [it for family in OF_OBJECTS for it in scrape_all(side, detailed(family, vhost=side.vhost))]
    # RabbitMQ applies `vhost` only to the families of queues. Series without the label are compared in the HTTP API.
    own = [it for it in series if side.vhost in (it.labels.get("vhost"), it.labels.get("queue_vhost"))]
    own = [it for it in own if it.labels.get("membership") != "follower"]
    return by_labels(own, "rabbitmq_detailed_", ("channel", "vhost", "queue_vhost", "exchange_vhost"))


def node_counters(side: Side) -> Counter[str]:
    """The counters of messages since each node's start. The difference of two readings is that of a load."""
    series = [it for it in scrape_all(side, "") if re.match("rabbitmq_(global_messages|message_size)", it.name)]
    named = by_labels(series, "rabbitmq_", ()).items()
    return Counter({f"{name}/{labels}": count for name, counts in named for labels, count in counts.items()})


def metric_names(side: Side) -> dict[str, Any]:
    """For each endpoint, the type of each metric. Those of the Erlang VM and of the exporter itself are left out."""
    paths = {"aggregated": "", "per-object": "/per-object", "memory": "/memory-breakdown", **{it: detailed(it) for it in OF_NODE + OF_OBJECTS}}
    return {
        endpoint: {re.sub("^rabbitmq_(detailed_)?", "", it.name): it.kind.replace("untyped", "gauge") for it in scrape_all(side, path) if it.name.startswith("rabbitmq_")}
        for endpoint, path in paths.items()
    }


def ctl_json(side: Side, *words: str) -> Any:
    done = side.node(2).ctl(*words, "--formatter", "json")
    assert done.returncode == 0, done
    return json.loads(done.stdout)


class OneSided(NamedTuple):
    """Regular expressions for the ends of the paths that only one broker has. Where both have a value, it must be equal."""

    rabbitmq: str = "(?!)"
    leveret: str = "(?!)"


def compare(results: Both[Any], excuses: Excuses, one_sided: Mapping[str, OneSided]) -> Any:
    widened = {key: list(excuses.get(key, ())) for key in {*excuses, *one_sided}}
    for path, theirs, ours in mismatches(results.rabbitmq, results.leveret):
        for key, only in one_sided.items():
            pattern = only.rabbitmq if ours is ABSENT else only.leveret if theirs is ABSENT else "(?!)"
            if re.search(f"/({pattern})(_details)?$", path):
                widened[key].append(glob.escape(path))
    return results.agreed(widened)


def settled(both: Both[T], step: str, read: Callable[[T], Any], excuses: Excuses, one_sided: Mapping[str, OneSided]) -> Any:
    """Reads both brokers until they agree, because RabbitMQ's statistics lag. Returns Leveret's result."""
    deadline, before = time.monotonic() + SETTLE_S, set(differences.observed)
    both.note(step)
    while True:
        # Only the last reading counts.
        differences.observed.intersection_update(before)
        try:
            return compare(both.each(read), excuses, one_sided)
        except (AssertionError, KeyError):
            # An object that has no statistics yet lacks fields.
            if time.monotonic() > deadline:
                raise
        time.sleep(1)
