"""`bench/measure figures` writes its tables, shows failures, and names the build of each. No broker runs here."""

import json
import sys
from pathlib import Path

import pytest
from harness.paths import ROOT

sys.path.append(str(ROOT))

from bench.figures import command, latency, probes, tables  # noqa: E402
from bench.figures.brokers import LAVINMQ, LEVERET, RABBITMQ  # noqa: E402
from bench.figures.results import FILE, Refused, Results, require_peer  # noqa: E402
from bench.figures.sections import SECTIONS, VARIANTS, Figure, Load, Section, rate  # noqa: E402

FIGURES = [rate("rate"), Figure("ms", "latency.us", 1e-3)]


@pytest.fixture
def root(tmp_path):
    for page, names in tables.PAGES.items():
        (tmp_path / page).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / page).write_text("".join(f"before\n<!-- figures: {name} -->\nstale\n<!-- end -->\nafter\n" for name in names))
    (tmp_path / "program").write_text("#!/bin/sh\necho leveret 1.0\n")
    (tmp_path / "program").chmod(0o755)
    return tmp_path


@pytest.fixture
def measure(root, monkeypatch):
    """Runs the command for one section, whose loads it replaces."""

    monkeypatch.setattr(command, "default_workers", lambda *_: 7)

    def run(section, loads, *flags, peer=RABBITMQ, **fields):
        monkeypatch.setitem(SECTIONS, section, Section(0, peer, loads, **fields))
        options = command.parse([section, f"--binary={root}/program", f"--bench={root}/program", f"--work={root}", *flags])
        return command.measure(options, root)

    return run


def steady(trial):
    if trial.broker.name == LEVERET:
        return {"rate": (123_456, 400_000, 100_000)[trial.round], "latency": {"us": 500}}
    return {"rate": 10_000, "latency": {"us": 125}}


def pages(root):
    return {page: (root / page).read_text() for page in tables.PAGES}


def test_tables_have_medians_ranges_and_bold_losses(root, measure):
    assert measure("one-node", [Load("steady", steady, FIGURES, 3, headline="top")]) == 0
    written = pages(root)
    assert "| steady | msg/s | 123,000 (100,000–400,000) | 10,000 (10,000–10,000) | 12 |" in written["docs/reference/benchmarks.md"]
    assert "| ms | 0.5 (0.5–0.5) | 0.125 (0.125–0.125) | **0.25** |" in written["docs/reference/benchmarks.md"]
    assert "| top | 123,000 | 10,000 |" in written["README.md"]
    assert "not measured" in written["docs/operate/sizing.md"]
    for page, text in written.items():
        assert "stale" not in text
        assert tables.PLACE.sub("", text) == "before\n\nafter\n" * len(tables.PAGES[page])
    assert tables.render(root, Results.load(root)) == written


def test_the_readme_marks_a_row_where_rabbitmq_is_better(root, measure):
    measure("one-node", [Load("steady", steady, FIGURES[::-1], 3, headline="latency")])
    assert "| latency | 0.5 | **0.125** |" in pages(root)["README.md"]


def test_one_failed_round_fails_its_row_and_the_other_rows_run(root, measure):
    def faulty(trial):
        if (trial.broker.name, trial.round) == (LEVERET, 1):
            probes.output_of(["sh", "-c", "echo FAULTY: 1 lost; exit 3"])
        return steady(trial)

    loads = [Load("faulty", faulty, FIGURES, 3, headline="top"), Load("empty", lambda _: {}, FIGURES), Load("next", steady, FIGURES)]
    assert measure("one-node", loads) == 1
    assert "| top | **failed** | 10,000 |" in pages(root)["README.md"]
    text = pages(root)["docs/reference/benchmarks.md"]
    assert 'Leveret failed in "faulty": `exit status 3: FAULTY: 1 lost`' in text
    assert "| empty | msg/s | **failed** | **failed** |  |" in text
    assert "| next | msg/s | 123,000 | 10,000 | 12 |" in text


def test_each_table_names_its_own_build_and_workers(root, measure):
    measure("one-node", [Load("old", steady, FIGURES, 3, headline="old")])
    (root / "program").write_text("#!/bin/sh\necho 'leveret 2.0 (commit abc, protocol versions 1 to 9)'\n")
    measure("fleet", [Load("new", steady, FIGURES, 3, headline="new")], workers=4)
    results = Results.load(root)
    old, new = "Leveret 1.0 with 7 workers on each node. Machine: ", "Leveret 2.0 at commit abc with 4 workers on each node. Machine: "
    assert old in tables.block("one-node", results) and new in tables.block("fleet", results)
    assert "Leveret 1.0 and 2.0 on " in pages(root)["README.md"]
    measure("fleet", [], "--new")
    assert list(Results.load(root).sections) == ["fleet"]
    assert "`bench/measure figures one-node` writes it" in pages(root)["docs/reference/benchmarks.md"]


def test_a_binary_that_changes_during_a_section_is_refused(root, measure):
    def rebuild(trial):
        (root / "program").write_text("#!/bin/sh\necho leveret 1.0 # rebuilt\n")
        return steady(trial)

    with pytest.raises(Refused, match="changed during"):
        measure("one-node", [Load("steady", rebuild, FIGURES)])
    assert not (root / FILE).exists()


def test_a_headline_needs_three_rounds(root, measure):
    assert all(load.rounds >= 3 for section in SECTIONS.values() for load in section.loads if load.headline)
    measure("one-node", [Load("two", steady, FIGURES, 2, headline="two"), Load("three", steady, FIGURES, 3, headline="third")])
    assert "| two |" not in pages(root)["README.md"] and "| third |" in pages(root)["README.md"]


def test_lavinmq_has_a_column_only_with_its_binary(root, measure):
    loads = [Load("steady", lambda trial: {"rate": 400 if trial.broker.name == LAVINMQ else 100}, FIGURES[:1])]
    measure("one-node", loads, has_lavinmq=True)
    assert LAVINMQ not in pages(root)["docs/reference/benchmarks.md"]
    measure("one-node", loads, f"--lavinmq={root}/program", has_lavinmq=True)
    assert "| steady | msg/s | 100 | 100 | 1 | 400 | **0.25** |" in pages(root)["docs/reference/benchmarks.md"]


def test_lavinmq_syncs_only_for_durable_loads(root, measure):
    loads = [Load(title, lambda trial: {"rate": trial.broker.syncs}, FIGURES[:1]) for title in ("non-durable", "durable")]
    measure("one-node", loads, f"--lavinmq={root}/program", has_lavinmq=True)
    assert [outcomes[LAVINMQ]["msg/s"] for outcomes in Results.load(root).sections["one-node"].values()] == [[0], [1]]


def test_each_variant_has_a_column(root, measure):
    def probe(trial):
        return {"rate": trial.broker.variant.workers + 10 * trial.broker.variant.has_tls}

    measure("variants-one-node", [Load("load", probe, FIGURES[:1])], peer=None, variants=VARIANTS)
    text = tables.block("variants-one-node", Results.load(root))
    assert "| 1 worker | 4 workers | 1 worker, TLS |" in text and "| load | msg/s | 1 | 4 | 11 |" in text


def test_the_latency_section_stores_its_charts_and_names_a_limiting_generator(root, measure, monkeypatch):
    def sweep(command, _timeout_s):
        out = Path(command[command.index("--out") + 1])
        steps = [{"offered_per_s": 500, "latency_ms": [1, 2, 3], "generator_is_limit": True}]
        curves = [{"load": "bulk", "broker": LEVERET, "saturation_per_s": 500, "steps": steps}]
        out.with_suffix(".json").write_text(json.dumps({"curves": curves}))
        out.with_name("latency-bulk.svg").write_text("<svg/>")

    monkeypatch.setattr(latency, "run", sweep)
    assert measure("latency", []) == 0
    assert (root / "docs/pictures/latency-bulk.svg").read_text() == "<svg/>"
    text = pages(root)["docs/reference/benchmarks.md"]
    assert "](../pictures/latency-bulk.svg)" in text and "| bulk | 500 or more (generator) | not measured |" in text


def test_another_rabbitmq_is_refused():
    require_peer(RABBITMQ, "RabbitMQ 4.2.5")
    with pytest.raises(Refused, match="3.10.8"):
        require_peer(RABBITMQ, "RabbitMQ 3.10.8")


@pytest.mark.parametrize("flag", ["--tiny", "--print-only"])
def test_a_trial_run_writes_nothing(root, measure, flag):
    before = pages(root)
    assert measure("one-node", [Load("steady", steady, FIGURES)], flag) == 0
    assert pages(root) == before and not (root / FILE).exists()


def test_a_missing_marker_is_refused_before_any_load(root, measure):
    page = root / "docs/reference/benchmarks.md"
    page.write_text(page.read_text().replace("<!-- end -->", "", 1))
    with pytest.raises(Refused, match="benchmarks.md needs"):
        measure("one-node", [Load("steady", lambda _: pytest.fail("a load ran"), FIGURES)])


def test_each_load_and_figure_has_its_own_title():
    for section in SECTIONS.values():
        for items in (section.loads, *(load.figures for load in section.loads)):
            assert len({item.title for item in items}) == len(items)


def test_the_overview_has_all_its_rows():
    text = tables.overview(Results.load(ROOT))
    assert [label for label, *_ in tables.OVERVIEW if f"| {label} |" not in text] == []


def test_the_pages_have_the_stored_figures():
    assert tables.render(ROOT, Results.load(ROOT)) == pages(ROOT), "run bench/measure figures --write-only"
