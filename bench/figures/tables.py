"""Writes the results between the lines `<!-- figures: NAME -->` and `<!-- end -->` of the pages."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median

from bench import threads
from bench.figures.brokers import LAVINMQ, LEVERET, RABBITMQ
from bench.figures.latency import GENERATOR_LIMIT, LOADS, SATURATION, chart_path
from bench.figures.results import Outcome, Outcomes, Refused, Results
from bench.figures.sections import SECTIONS, THREADS, Figure, Section

PAGES = {
    "README.md": ["headline"],
    "docs/reference/benchmarks.md": ["overview", *(name for name in SECTIONS if name != "threads")],
    "docs/operate/sizing.md": ["threads"],
}
PLACE = re.compile(r"<!-- figures: (\S+) -->\n(?:(?!<!-- figures).*\n)*?<!-- end -->")
HEADLINE_ROUNDS = 3
# The rows at the top of the benchmarks: a label, and the section, load and figure that it shows.
OVERVIEW = [
    ("one node, durable messages of 1 KiB, msg/s", "one-node", "durable, 1 KiB, window 1,000", "msg/s"),
    ("three nodes, the same", "three-nodes", "durable, 1 KiB, window 1,000", "msg/s"),
    ("three nodes, durable calls of 32 callers, calls/s", "three-nodes", "durable calls, 32 callers", "calls/s"),
    ("pause when another node hangs, s", "failover", "hang (SIGSTOP)", "s"),
    ("one idle node, MiB", "one-node", "idle", "resident MiB"),
    ("three idle nodes, % of a core", "three-nodes", "idle", "CPU, % of a core"),
    ("one node, replay of a stream, msg/s", "streams", "500,000 messages of 1 KiB", "replay, msg/s"),
]

def number(value: float) -> str:
    """Three significant digits, without an exponent."""
    return f"{float(f'{value:.3g}'):,.6f}".rstrip("0").rstrip(".")

def rounds(outcome: Outcome | None, figure: Figure) -> list[float]:
    return outcome.get(figure.title, []) if isinstance(outcome, dict) else []

def cell(outcome: Outcome | None, figure: Figure, with_range: bool = True) -> str:
    if not (values := rounds(outcome, figure)):
        return "**failed**" if isinstance(outcome, str) else "not measured"
    spread = f" ({number(min(values))}–{number(max(values))})" if with_range and len(values) > 1 else ""
    return number(median(values)) + spread

def advantage(ours: Outcome | None, theirs: Outcome | None, figure: Figure) -> float | None:
    """The factor by which Leveret is better, to two digits, if both brokers have a figure."""
    leveret, peer = (median(rounds(outcome, figure) or [0]) for outcome in (ours, theirs))
    if min(leveret, peer) <= 0:
        return None
    return float(f"{leveret / peer if figure.more_is_better else peer / leveret:.2g}")

def marked(text: str, factor: float | None) -> str:
    """The text, in bold if the factor says that the peer is better."""
    return f"**{text}**" if factor and factor < 1 else text

def table(labels: Sequence[str], columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    head, *body = (f"| {' | '.join(row)} |" for row in ([*labels, *columns], *rows))
    return "\n".join([head, "|---" * len(labels) + "|--:" * len(columns) + "|", *body])

def failures(outcomes: Outcomes) -> list[str]:
    return [
        f'{broker} failed in "{load}": `{" ".join(outcome.replace("`", " ").split())}`'
        for load, brokers in outcomes.items()
        for broker, outcome in brokers.items()
        if isinstance(outcome, str)
    ]

def comparison(section: Section, outcomes: Outcomes) -> str:
    variants = [variant.title for variant in section.variants]
    peers = [section.peer] if section.peer else []
    if any(LAVINMQ in brokers for brokers in outcomes.values()):
        peers.append(LAVINMQ)
    rows = []
    for load in section.loads:
        of_load = outcomes.get(load.title, {})
        for index, figure in enumerate(load.figures):
            if figure.is_of_machine and not any(isinstance(outcome, dict) and figure.title in outcome for outcome in of_load.values()):
                continue
            row = ["" if index else load.title, figure.title, *(cell(of_load.get(variant), figure) for variant in variants)]
            for peer in peers:
                if figure.is_of_machine:
                    row += ["", ""]
                    continue
                factor = advantage(of_load.get(LEVERET), of_load.get(peer), figure)
                row += [cell(of_load.get(peer), figure), marked(number(factor), factor) if factor else ""]
            rows.append(row)
    return table(["load", "figure"], [*variants, *(column for peer in peers for column in (peer, "advantage"))], rows)

def latency(outcomes: Outcomes) -> str:
    """The charts, and the saturation of each load."""

    def saturation(outcome: Outcome | None) -> str:
        is_bound = rounds(outcome, Figure(GENERATOR_LIMIT, ""))[-1:] == [1]
        return cell(outcome, Figure(SATURATION, "")) + " or more (generator)" * is_bound

    brokers = [LEVERET, RABBITMQ]
    rows = [[load, *(saturation(outcomes.get(load, {}).get(broker)) for broker in brokers)] for load in LOADS]
    charts = [f"![{load}: p50, p99 and p99.9 by offered rate](../{chart_path(load).relative_to('docs')})" for load in outcomes]
    return "\n\n".join([*charts, table([SATURATION], brokers, rows)])

def version(setup: dict[str, str]) -> str:
    """The release and the commit of a section's binary."""
    release = re.match(r"\S+ ([^\s,]+)(?: \((commit \w+))?", setup["broker"])
    return " at ".join(filter(None, release.groups())) if release else setup["broker"]

def caption(setup: dict[str, str]) -> str:
    """The versions, the workers and the machine of a section."""
    workers = f"{setup['workers']} worker{'s' * (setup['workers'] != '1')} on each node"
    peers = f", beside {setup['peers']}" if setup["peers"] else ""
    return f"Leveret {version(setup)} with {workers}{peers}. Machine: {setup['machine']}."

def ceilings(outcomes: Outcomes) -> str:
    rows = []
    for load, measured in zip(THREADS, threads.LOADS, strict=True):
        outcome = outcomes.get(load.title, {}).get(LEVERET)
        if isinstance(outcome, dict):
            rows.append([load.title, *threads.cells({name: median(values) for name, values in outcome.items()}, measured)])
        else:
            rows.append([load.title, *[cell(outcome, load.figures[0])] * len(threads.COLUMNS)])
    return table(["load"], threads.COLUMNS, rows)

def summary(rows: Iterable[tuple[str, str, str, Figure]], results: Results) -> str:
    """The medians of rows that each have a label, a section, a load and a figure. A figure of fewer than three rounds is left out."""
    cells = []
    setups = []
    for label, name, load, figure in rows:
        outcomes = results.sections.get(name, {}).get(load, {})
        counts = [len(rounds(outcome, figure)) for outcome in outcomes.values() if isinstance(outcome, dict)]
        if not outcomes or any(count < HEADLINE_ROUNDS for count in counts):
            continue
        ours, theirs = (cell(outcomes.get(broker), figure, with_range=False) for broker in (LEVERET, RABBITMQ))
        factor = advantage(outcomes.get(LEVERET), outcomes.get(RABBITMQ), figure)
        cells.append([label, ours, marked(theirs, factor)])
        setups.append(results.setups[name])
    releases = " and ".join(sorted({version(setup).split()[0] for setup in setups}))
    machines = " or ".join(sorted({setup["machine"] for setup in setups}))
    return f"{table(['median of three rounds'], [LEVERET, RABBITMQ], cells)}\n\nLeveret {releases} on {machines}."


def headline(results: Results) -> str:
    """The README's table."""
    loads = ((name, load) for name, section in SECTIONS.items() for load in section.loads)
    return summary(((load.headline, name, load.title, load.figures[0]) for name, load in loads if load.headline), results)


def overview(results: Results) -> str:
    """The table at the top of the benchmarks."""
    figures = {(name, load.title, figure.title): figure for name, section in SECTIONS.items() for load in section.loads for figure in load.figures}
    rows = ((label, name, load, figures[name, load, title]) for label, name, load, title in OVERVIEW if (name, load, title) in figures)
    return summary(rows, results)


def block(name: str, results: Results) -> str:
    if name == "headline":
        return headline(results)
    if name == "overview":
        return overview(results)
    if name not in results.sections:
        return f"This table is not measured. `bench/measure figures {name}` writes it."
    outcomes = results.sections[name]
    special = {"threads": ceilings, "latency": latency}.get(name)
    text = special(outcomes) if special else comparison(SECTIONS[name], outcomes)
    return "\n\n".join([text, caption(results.setups[name]), *failures(outcomes)])

def render(root: Path, results: Results) -> dict[str, str]:
    """The new text of each page."""
    pages = {}
    for page, names in PAGES.items():
        text = (root / page).read_text()
        if sorted(PLACE.findall(text)) != sorted(names):
            raise Refused(f"{page} needs one pair of <!-- figures: NAME --> and <!-- end --> for each of: {', '.join(names)}")
        pages[page] = PLACE.sub(lambda place: f"<!-- figures: {place[1]} -->\n\n{block(place[1], results)}\n\n<!-- end -->", text)
    return pages

def write(root: Path, results: Results) -> None:
    for page, text in render(root, results).items():
        (root / page).write_text(text)
