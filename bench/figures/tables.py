"""Writes the results between the lines `<!-- figures: NAME -->` and `<!-- end -->` of the pages."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median

from bench import threads
from bench.figures.brokers import LEVERET, RABBITMQ
from bench.figures.results import Outcome, Outcomes, Refused, Results
from bench.figures.sections import SECTIONS, THREADS, Figure, Section

PAGES = {
    "README.md": ["headline"],
    "docs/reference/benchmarks.md": ["setup", *(name for name in SECTIONS if name != "threads")],
    "docs/operate/sizing.md": ["threads"],
}
PLACE = re.compile(r"<!-- figures: (\S+) -->\n(?:(?!<!-- figures).*\n)*?<!-- end -->")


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
    rows = []
    for load in section.loads:
        ours, theirs = (outcomes.get(load.title, {}).get(name or "") for name in (LEVERET, section.peer))
        for index, figure in enumerate(load.figures):
            factor = advantage(ours, theirs, figure)
            peer = [cell(theirs, figure), marked(number(factor), factor) if factor else ""] if section.peer else []
            rows.append(["" if index else load.title, figure.title, cell(ours, figure), *peer])
    return table(["load", "figure"], [LEVERET, section.peer, "advantage"] if section.peer else [LEVERET], rows)


def ceilings(outcomes: Outcomes) -> str:
    rows = []
    for load in THREADS:
        outcome = outcomes.get(load.title, {}).get(LEVERET)
        if isinstance(outcome, dict):
            rows.append([load.title, *threads.cells({name: median(values) for name, values in outcome.items()})])
        else:
            rows.append([load.title, *[cell(outcome, load.figures[0])] * len(threads.COLUMNS)])
    return table(["load"], threads.COLUMNS, rows)


def headline(results: Results) -> str:
    rows, brokers = [], [LEVERET, RABBITMQ]
    for name, section in SECTIONS.items():
        for load in section.loads:
            if load.headline:
                outcomes = results.sections.get(name, {}).get(load.title, {})
                ours, theirs = (cell(outcomes.get(it), load.figures[0], with_range=False) for it in brokers)
                factor = advantage(outcomes.get(LEVERET), outcomes.get(RABBITMQ), load.figures[0])
                rows.append([load.headline, ours, marked(theirs, factor)])
    return table([""], brokers, rows)


def block(name: str, results: Results) -> str:
    if name == "headline":
        return headline(results)
    if name == "setup":
        return table(["setup", ""], [], [*results.setup.items(), ("peers", ", ".join(results.peers.values()))])
    outcomes = results.sections.get(name, {})
    text = ceilings(outcomes) if name == "threads" else comparison(SECTIONS[name], outcomes)
    return "\n\n".join([text, *failures(outcomes)])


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
