"""`bench/measure figures` writes its tables, shows failures, and does not mix builds. No broker runs here."""

import sys

import pytest
from harness.paths import ROOT

sys.path.append(str(ROOT))

from bench.figures import command, probes, tables  # noqa: E402
from bench.figures.brokers import LEVERET, RABBITMQ  # noqa: E402
from bench.figures.results import FILE, Refused, Results  # noqa: E402
from bench.figures.sections import SECTIONS, Figure, Load, Section, rate  # noqa: E402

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

    def run(section, loads, *flags):
        monkeypatch.setitem(SECTIONS, section, Section(0, RABBITMQ, loads))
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
    measure("one-node", [Load("steady", steady, FIGURES[::-1], headline="latency")])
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


def test_sections_add_up_only_for_the_same_build(root, measure):
    loads = [Load("steady", steady, FIGURES)]
    measure("one-node", loads)
    measure("fleet", loads)
    (root / "program").write_text("#!/bin/sh\necho leveret 1.0 # rebuilt\n")
    with pytest.raises(Refused, match="differ in: broker"):
        measure("fleet", loads)
    assert list(Results.load(root).sections) == ["one-node", "fleet"]
    measure("fleet", loads, "--new")
    assert list(Results.load(root).sections) == ["fleet"]
    assert "| steady | msg/s | not measured |" in pages(root)["docs/reference/benchmarks.md"]


@pytest.mark.parametrize("stored, started", [({}, "RabbitMQ 3.10.8"), ({RABBITMQ: "RabbitMQ 4.2.5"}, "RabbitMQ 4.2.6")])
def test_another_rabbitmq_is_refused(stored, started):
    with pytest.raises(Refused, match=started):
        Results(peers=stored).require_peer(RABBITMQ, started)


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


def test_the_pages_have_the_stored_figures():
    assert tables.render(ROOT, Results.load(ROOT)) == pages(ROOT), "run bench/measure figures --write-only"
