"""The stored results, with the programs and the machine of each section."""

import hashlib
import json
import os
import re
import subprocess
from dataclasses import asdict, dataclass, field
from pathlib import Path

FILE = "bench/results/figures.json"
# The rounds of each figure by its title, or the reason why the load failed.
Outcome = dict[str, list[float]] | str
# The outcomes of a section, by the load's title and the broker's name.
Outcomes = dict[str, dict[str, Outcome]]


class Refused(Exception):
    """The command cannot write a consistent set of figures."""


@dataclass
class Results:
    # For each section: the result of `describe_setup`, its workers, and the exact versions of its peers.
    setups: dict[str, dict[str, str]] = field(default_factory=dict)
    sections: dict[str, Outcomes] = field(default_factory=dict)

    @classmethod
    def load(cls, root: Path) -> "Results":
        try:
            return cls(**json.loads((root / FILE).read_text()))
        except FileNotFoundError:
            return cls()
        except (ValueError, TypeError) as error:
            raise Refused(f"{FILE} is damaged ({error}); --new discards it") from error

    def save(self, root: Path) -> None:
        draft = (root / FILE).with_suffix(".tmp")
        draft.parent.mkdir(parents=True, exist_ok=True)
        text = json.dumps(asdict(self), indent=1, ensure_ascii=False)
        draft.write_text(re.sub(r"\n {5,}|\n {4}(?=})", " ", text) + "\n")
        draft.replace(root / FILE)


def require_peer(name: str, version: str) -> None:
    """Refuses a peer that is not of the release in its column's name."""
    if not version.startswith((f"{name}.", f"{name} ")):
        raise Refused(f"{version} started, but the figures need {name}")


def describe_setup(binary: Path, generator: Path, work: Path) -> dict[str, str]:
    def program(path: Path) -> str:
        version = subprocess.check_output([path, "--version"], text=True).strip()
        return f"{version}, SHA-256 {hashlib.sha256(path.read_bytes()).hexdigest()[:12]}"

    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    file_system = subprocess.check_output(["df", "--output=fstype", work], text=True).split()[-1]
    processor = model[1] if model else os.uname().machine
    return {
        "broker": program(binary),
        "load generator": program(generator),
        "machine": f"{len(os.sched_getaffinity(0))} cores of {processor}, {memory:.0f} GiB, {file_system}",
    }
