"""Reads Prometheus' text format."""

import re
from typing import NamedTuple

from .management import Api, q

# The families of /metrics/detailed in RabbitMQ 4.2.
OF_NODE = (
    "connection_churn_metrics",
    "node_coarse_metrics",
    "node_metrics",
    "node_persister_metrics",
    "ra_metrics",
    "auth_attempt_metrics",
    "auth_attempt_detailed_metrics",
    "vhost_status",
    "exchange_names",
    "exchange_bindings",
)
OF_OBJECTS = (
    "queue_coarse_metrics",
    "queue_consumer_count",
    "queue_metrics",
    "queue_delivery_metrics",
    "queue_exchange_metrics",
    "exchange_metrics",
    "connection_coarse_metrics",
    "connection_metrics",
    "channel_metrics",
    "channel_process_metrics",
    "channel_exchange_metrics",
    "channel_queue_metrics",
    "channel_queue_exchange_metrics",
    "stream_consumer_metrics",
)


class Series(NamedTuple):
    name: str
    labels: dict[str, str]
    value: float
    kind: str


def scrape(metrics: Api, path: str = "") -> list[Series]:
    """The series of `/metrics` and then `path`. Fails if a family or a series appears twice."""
    answer = metrics.send("GET", f"/metrics{path}")
    assert answer.status == 200, answer
    kinds: dict[str, str] = {}
    found = {}
    kind = ""
    for line in answer.body.decode().splitlines():
        if line.startswith("# TYPE"):
            name, kind = line.split()[2:]
            assert name not in kinds, line
            kinds[name] = kind
        elif sample := re.fullmatch(r"(\w+)(?:\{(.*)\})? (\S+)", line):
            labels = dict(re.findall(r'(\w+)="((?:[^"\\]|\\.)*)"', sample[2] or ""))
            assert (sample[1], sample[2]) not in found, line
            found[sample[1], sample[2]] = Series(sample[1], labels, float(sample[3]), kind)
    return list(found.values())


def detailed(*families: str, vhost: str | None = None) -> str:
    """The path of these families."""
    return "/detailed?" + "&".join([*(f"family={it}" for it in families), *([f"vhost={q(vhost)}"] if vhost else [])])


def total(series: list[Series], name: str, **labels: str) -> float | None:
    """The sum of the series with this name and these labels; None if there are none."""
    values = [it.value for it in series if it.name == name and labels.items() <= it.labels.items()]
    return sum(values) if values else None
