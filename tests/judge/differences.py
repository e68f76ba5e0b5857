"""Reads differences.toml, and writes its tables into docs/reference/compatibility.md: `python3 -m judge.differences` in `tests`."""

import re
import tomllib
from pathlib import Path
from typing import NamedTuple

from harness.paths import ROOT

LIST = Path(__file__).with_suffix(".toml")
PAGE = ROOT / "docs/reference/compatibility.md"
GENERATED = re.compile(r"(?<=<!-- Generated from tests/judge/differences.toml. -->\n).*(?=<!-- End of the list. -->)", re.S)

AREAS = {
    "amqp091": "AMQP 0-9-1",
    "amqp10": "AMQP 1.0",
    "mqtt": "MQTT",
    "stomp": "STOMP",
    "stream": "Stream protocol",
    "policies": "Policies and arguments",
    "config": "Configuration and definitions",
    "http": "HTTP API",
    "cli": "Command line",
    "prometheus": "Prometheus",
    "clients": "Client libraries and applications",
}
REASONS = ("standard", "keeps", "feature")

class Difference(NamedTuple):
    case: str
    rabbitmq: str
    leveret: str
    reason: str
    why: str
    omitted: bool = False

REQUIRED = [field for field in Difference._fields if field not in Difference._field_defaults]

def parse(text: str) -> dict[str, Difference]:
    """The differences by their ids, which have the form `area.name`."""
    found = {}
    for area, entries in tomllib.loads(text).items():
        for name, fields in entries.items():
            key = f"{area}.{name}"
            if area not in AREAS:
                raise ValueError(f"{key}: the area is not one of {', '.join(AREAS)}")
            if set(fields) - {"omitted"} != set(REQUIRED) or not all(fields.values()):
                raise ValueError(f"{key}: an entry has the fields {', '.join(REQUIRED)}, and may have omitted = true")
            if fields["reason"] not in REASONS:
                raise ValueError(f"{key}: the reason is not one of {', '.join(REASONS)}")
            found[key] = Difference(**fields)
    return found

LISTED = parse(LIST.read_text())
# The differences that the running test has observed.
observed: set[str] = set()

def listed(key: str) -> bool:
    """Marks the place where a scenario avoids or ignores a difference. Fails unless the list has it."""
    assert key in LISTED, f"{key} is not in {LIST.name}: fix the difference, or list it with its reason"
    return True

def observe(key: str) -> None:
    listed(key)
    observed.add(key)

def tables() -> str:
    lines = []
    for area, title in AREAS.items():
        rows = [it for key, it in LISTED.items() if key.startswith(f"{area}.") and not it.omitted]
        if rows:
            lines += ["", f"### {title}", "", "| case | RabbitMQ 4.2 | Leveret |", "|---|---|---|"]
        for it in rows:
            cells = (it.case, it.rabbitmq, it.leveret)
            lines.append("| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |")
    return "\n".join([*lines, "", ""])

def page() -> str:
    """The page with today's tables."""
    text, count = GENERATED.subn(lambda _: tables(), PAGE.read_text())
    assert count == 1, f"{PAGE.name} has lost the comments around its generated tables"
    return text

if __name__ == "__main__":
    PAGE.write_text(page())
