"""What RabbitMQ 4.3 offers: its configuration keys, commands, options, HTTP routes and exchange types.

surface.json is a copy of the installed broker's answers, so that the gate needs no RabbitMQ 4.3. `python3 -m judge.surface` in `tests`
writes it again, and the table of surface.toml in docs/reference/rabbitmq-4.3-gaps.md.
"""

import json
import os
import subprocess
import tempfile
import tomllib
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from harness import rabbitmq4, sid
from harness.paths import ROOT

COPY = Path(__file__).with_suffix(".json")
PAGE = ROOT / "docs/reference/rabbitmq-4.3-gaps.md"
MARKER = "<!-- Generated from tests/judge/surface.toml. -->\n"
# For each kind of item, the patterns of the missing ones by reason.
GAPS: dict[str, dict[str, list[str]]] = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())


def ask_rabbitmq() -> Any:
    rabbitmq4.install_43()
    home = next(sid.PREFIX.glob("usr/lib/rabbitmq/lib/rabbitmq_server-*"))
    command = [sid.ERLANG / "bin/escript", Path(__file__).with_suffix(".escript"), home]
    environment = {**os.environ, "PATH": f"{sid.ERLANG}/bin:{os.environ['PATH']}", "ERL_FLAGS": "+S 1:1 +sbwt none"}
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, check=True)
    # Erlang may print warnings first.
    return json.loads(done.stdout.splitlines()[-1])


def assert_listed(kind: str, missing: list[str]) -> None:
    """Fails unless the list covers each missing item, and each of its patterns covers one."""
    patterns = [pattern for group in GAPS[kind].values() for pattern in group]
    unlisted = [item for item in missing if not any(fnmatchcase(item, pattern) for pattern in patterns)]
    stale = [pattern for pattern in patterns if not any(fnmatchcase(item, pattern) for item in missing)]
    assert not unlisted and not stale, f"{kind}: make these work, or list them in surface.toml: {unlisted}; remove these: {stale}"


def page() -> str:
    lines = []
    for kind, reasons in GAPS.items():
        lines += ["", f"## {kind}", "", "| missing | reason |", "|---|---|"] if reasons else []
        lines += [f"| {', '.join(f'`{name}`' for name in names)} | {reason} |" for reason, names in reasons.items()]
    return PAGE.read_text().partition(MARKER)[0] + MARKER + "\n".join(lines) + "\n"


def one_item_a_line(section: Any) -> str:
    if isinstance(section, list):
        return json.dumps(section)
    return "{\n" + ",\n".join(f"  {json.dumps(name)}: {json.dumps(section[name], sort_keys=True)}" for name in sorted(section)) + "\n }"


if __name__ == "__main__":
    sections = [f' "{kind}": {one_item_a_line(section)}' for kind, section in sorted(ask_rabbitmq().items())]
    COPY.write_text("{\n" + ",\n".join(sections) + "\n}\n")
    PAGE.write_text(page())
