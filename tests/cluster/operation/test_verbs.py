"""Every verb of RabbitMQ's command line tools, called rightly and wrongly, against one node.

`verbs.txt` was written down from RabbitMQ 3.10.8. `--server rabbitmq --long` holds it against RabbitMQ once more; its tools take a second for each line.
"""

import json
import os
import subprocess
from pathlib import Path

import pika
import pytest
from harness.options import kind
from test_tools import single  # noqa: F401

CALL_S = 150
EIGHT = "a b c d e f g h".split()


def read(path):
    """(verbs, lines): of each verb its codes without arguments and with eight; command lines in their order. A code is a pair: RabbitMQ's, and
    ours; None for what is not called."""
    verbs, lines = [], []
    for line in path.read_text().splitlines():
        if not line or line.startswith("#"):
            continue
        codes, _, words = line.partition("  ")
        pairs = [None if code == "-" else tuple(map(int, code.split("/"))) for code in codes.split()]
        pairs = [pair and (pair[0], pair[-1]) for pair in pairs]
        if len(pairs) == 2:
            verbs.append((words.split(), pairs))
        else:
            lines.append((words.split(), pairs[0]))
    return verbs, lines


VERBS, LINES = read(Path(__file__).with_name("verbs.txt"))


@pytest.fixture(scope="module")
def call(pytestconfig, single):  # noqa: F811
    """`call(words)`: exit code, standard output and error, of a node that has two queues with messages."""
    if kind(pytestconfig) == "rabbitmq" and not pytestconfig.getoption("--long"):
        pytest.skip("RabbitMQ's tools take a second each: --long")
    node, tools = single
    with pika.BlockingConnection(pika.URLParameters(node.url())) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for name, arguments in (("classic", {}), ("quorum", {"x-queue-type": "quorum"})):
            channel.queue_declare(name, durable=True, arguments=arguments)
            channel.basic_publish("", name, b"x")
            channel.basic_publish("", name, b"x")
    values = {"{node}": node.tool_name, "{port}": str(node.port), "{pid}": str(node.pid()), "{folder}": str(node.data_dir.parent)}

    def run(words):
        for name, value in values.items():
            words = [word.replace(name, value) for word in words]
        name, *words = words
        command = [str(tools.folder / name), *(["-n", tools.node] if tools.node else []), *words]
        environment = {**os.environ, **tools.environment}
        done = subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=CALL_S, check=False
        )
        return done.returncode, done.stdout, done.stderr

    return run


def expected(config, pair):
    return pair[0] if kind(config) == "rabbitmq" else pair[1]


def test_command_lines_end_as_rabbitmqs_do(pytestconfig, call):
    """One after the other: they build on each other."""
    wrong = []
    for words, pair in LINES:
        code, out, err = call(words)
        if code != expected(pytestconfig, pair):
            wrong.append((" ".join(words), code, pair, (out + err)[-300:]))
        elif "json" in words:
            try:
                json.loads(out or err)
            except ValueError:
                wrong.append((" ".join(words), "no JSON", (out + err)[-300:]))
    assert not wrong, "\n".join(map(str, wrong))


@pytest.mark.parametrize("tool", sorted({words[0] for words, _ in VERBS}))
def test_every_verb_is_there_and_wants_its_arguments(pytestconfig, call, tool):
    wrong = []
    for verb, (without, with_eight) in [(words[1], pairs) for words, pairs in VERBS if words[0] == tool]:
        # What is not there is refused whatever is behind it.
        absent = with_eight[0] != with_eight[1] == 69
        for words, pair in (([], without), (EIGHT, with_eight), (["--no-such-option"], (64, 69 if absent else 64))):
            if pair is None:
                continue
            code, out, err = call([tool, verb, *words])
            if code != expected(pytestconfig, pair):
                wrong.append((tool, verb, words, code, pair, (out + err)[-300:]))
    assert not wrong, "\n".join(map(str, wrong))
