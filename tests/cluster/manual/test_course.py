"""Follows the course in each language, and compares the programs' output with the pages."""

import re
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from harness.manual import code_blocks, shell_blocks
from harness.options import kind
from harness.paths import ROOT, TARGET
from harness.programs import node_modules
from harness.switches import missing_tool
from test_first_steps import reader_in
from test_nodes import DEADLINE_S, until

COURSE = ROOT / "docs/course"
LESSONS = ("tasks", "events", "calls", "retries", "failover")
RUST = TARGET / "debug/examples/course"
PROGRAM = re.compile(r"python3 docs/course/python/(\w+)\.py")
COMMANDS = {"python": r"\g<0>", "javascript": r"node ../javascript/\1.mjs", "rust": rf"'{RUST}' \1"}
KEEPS_RUNNING = re.compile(r"\.py (work|subscribe|serve|receive|count)\b")


def follow_lesson(reader, language, lesson):
    page, terminals = COURSE / f"{lesson}.md", []
    reader.output = ""

    def output():
        return reader.output + "".join(map(reader.log, terminals))

    def wait(condition, what):
        until(condition, f"{language}, {lesson}: {what}", describe=output)

    def numbers(verb):
        return set(re.findall(rf"{verb} (\d+)\n", output()))

    for block in shell_blocks(page):
        script = PROGRAM.sub(COMMANDS[language], block)
        if KEEPS_RUNNING.search(block):
            terminals.append(f"{lesson}-{len(terminals)}")
            reader.start(terminals[-1], script)
            wait(lambda: re.search("Waiting|Connected", reader.log(terminals[-1])), "a program does not start")
        elif " kill " in block:
            wait(lambda: numbers("Received"), "no number arrives")
            reader.follow(script)
            continued = re.compile(r"to port 567[34]\n(Confirmed|Received)")
            wait(lambda found=continued.findall: len(set(found(output()))) == 2, "a client does not continue")
            confirmed = numbers("Confirmed")
            wait(lambda sent=confirmed: sent <= numbers("Received"), "a confirmed number is missing")
        elif "--peek" in block:
            wait(lambda peek=script: reader.run(peek), "no dead letter arrives")
            reader.follow(script)
        else:
            reader.follow(script)
    expected = code_blocks(page, "text")
    if lesson == "retries":
        # On a slow machine, a retry can become due before the next message is delivered.
        # The replayed message is tried three more times.
        lines = sorted("".join(expected).splitlines() + ["Cannot mail nobody"] * 3)
        wait(lambda: sorted(line for line in output().splitlines() if line in lines) == lines, "the output differs")
    else:
        wait(lambda: all(text in output() for text in expected), "the output differs")
    for terminal in terminals:
        reader.running[terminal].send_signal(signal.SIGINT)
        assert reader.running[terminal].wait(DEADLINE_S) == -signal.SIGINT, output()
    assert not re.search("Traceback|Warning:", output()), output()


def test_course_in_three_languages(pytestconfig, tmp_path):
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("the manual describes the leveret binary")
    if not RUST.exists():
        missing_tool("the Rust programs need `cargo build --workspace --example=course`")
    shutil.copytree(COURSE / "javascript", tmp_path / "javascript", ignore=shutil.ignore_patterns("node_modules"))
    (tmp_path / "javascript/node_modules").symlink_to(node_modules("amqplib"))

    def follow(language):
        with reader_in(tmp_path / language, Path(pytestconfig.getoption("--binary")).resolve()) as reader:
            # In a terminal, Python writes each line at once.
            reader.environment["PYTHONUNBUFFERED"] = "1"
            for block in shell_blocks(COURSE / "README.md"):
                reader.follow(block)
            for lesson in LESSONS:
                follow_lesson(reader, language, lesson)

    # The languages run at the same time, because each mostly waits for its cluster.
    with ThreadPoolExecutor() as pool:
        list(pool.map(follow, COMMANDS))


@pytest.mark.parametrize("lesson", LESSONS)
def test_page_quotes_its_program(lesson):
    quotes = code_blocks(COURSE / f"{lesson}.md", "python")
    program = (COURSE / f"python/{lesson}.py").read_text()
    assert quotes and [quote for quote in quotes if quote not in program] == []
