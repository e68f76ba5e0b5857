"""Each key, command, option, route and exchange type of RabbitMQ 4.3 exists in Leveret, or surface.toml lists it with its reason."""

import json
import re
import subprocess

import pytest

from judge import brokers, surface
from judge.amqp091 import Client

OFFERED = json.loads(surface.COPY.read_text())
# `config check` reports a limited number of problems.
KEYS_AT_ONCE = 15


@pytest.fixture(scope="module")
def side(binary, tmp_path_factory):
    with brokers.leveret(binary, tmp_path_factory.mktemp("surface"), settings=brokers.LEVERET_43_SETTINGS) as nodes:
        yield brokers.Side("leveret", nodes, "/")


@pytest.mark.timeout(900)
def test_copy_is_that_of_the_installed_rabbitmq():
    assert surface.ask_rabbitmq() == OFFERED, "run `python3 -m judge.surface` in tests/"


def test_page_has_the_list():
    assert surface.PAGE.read_text() == surface.page(), "run `python3 -m judge.surface` in tests/"


def test_keys(binary, tmp_path):
    """A known key has a row in the table of keys, which gives its effect or the reason why it has none."""

    def unknown(keys):
        command = [binary, "config", "check", "--data-dir", tmp_path, *(f"--set={key}=1" for key in keys)]
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        found = re.findall(r"unknown key `(.*?)`", done.stdout)
        if not done.returncode or len(keys) == 1:
            return sorted(set(found))
        # A refused value hides the warnings about other keys.
        others = [key for key in keys if not re.search(f"`{re.escape(key)}[` ]", done.stdout)]
        parts = [others] if others != keys else [keys[::2], keys[1::2]]
        return found + [key for part in parts if part for key in unknown(part)]

    assert unknown(["mqtt.no_such_thing", "no_such_thing", "proxy_protocol"]) == ["mqtt.no_such_thing", "no_such_thing"]
    keys = [re.sub(r"\$[^.]*", "1", key) for key in OFFERED["keys"]]
    surface.assert_listed("Keys", [key for at in range(0, len(keys), KEYS_AT_ONCE) for key in unknown(keys[at : at + KEYS_AT_ONCE])])


def test_commands_and_their_options(binary, tmp_path):
    """The invalid option `--nonsense` makes the tool name all that it does not know, and run nothing."""
    commands, options = [], []
    for name, switches in OFFERED["commands"].items():
        scope, command = name.split()
        if scope == "vmware":
            # This tool of the commercial edition only repeats commands of rabbitmqctl.
            assert f"ctl {command}" in OFFERED["commands"]
            continue
        given = [f"--{switch.replace('_', '-')}" + "=1" * (kind != "boolean") for switch, kind in switches.items()]
        words = ["rabbitmqctl" if scope == "ctl" else f"rabbitmq-{scope}", "--data-dir", tmp_path, command, *given, "--nonsense"]
        done = subprocess.run(words, executable=binary, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        invalid = re.findall(r"^(--[\w-]+)", done.stderr.partition("Arguments given")[0], re.M)
        if "--nonsense" in invalid:
            options += [f"{command} {option}" for option in invalid if option != "--nonsense"]
        else:
            commands.append(command if done.returncode == 69 else f"{name}, which prints no reason")
    surface.assert_listed("Options", options)
    surface.assert_listed("Commands", commands)


def test_routes(side):
    """The tests of the HTTP API compare its description with real replies."""
    described = side.api.get("/openapi.json").json["paths"]
    served = {(method.upper(), re.sub(r"\{\w+\}", ":", path)) for path, methods in described.items() for method in methods}
    missing = []
    for path, methods in OFFERED["routes"].items():
        missing += [f"{method} {path}" for method in methods if (method, "/api" + re.sub(r":\w+", ":", path.rstrip("/"))) not in served]
        if path.endswith("/"):
            assert side.api.get(path.replace(":vhost", "%2F")).status == 200, path
    surface.assert_listed("Routes", missing)


def test_exchange_types(side):
    client = Client(side)
    arguments = {"x-federation-upstream": {"x-max-hops": 1}}
    replies = {kind: client.call("exchange.declare", exchange=kind, type=kind, arguments=arguments.get(kind, {})) for kind in OFFERED["exchange_types"]}
    surface.assert_listed("Exchange types", [kind for kind, reply in replies.items() if "code" in reply])
