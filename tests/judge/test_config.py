"""rabbitmq.conf: Leveret takes the files that RabbitMQ's schema takes, and clients see the same effects."""

import json
import os
import re
import subprocess
from pathlib import Path
from random import Random

import pytest
from harness import rabbitmq4
from wire import Wire

from judge import brokers
from judge.amqp091 import Client
from judge.compare import Both

# These keys of TLS, OAuth 2 and default policies need other keys or special values. RabbitMQ checks that after its schema.
NEEDS_OTHER_KEYS = re.compile(r"ssl|tls|oauth|classic_queues")
# The settings that ask for an absent feature, and stop Leveret's start (docs/reference/configuration.md).
ABSENT = re.compile(r"(queue|exchange)_types\.\w+\.enabled = false|prevent_startup_if_node_was_reset = true|management\.enable_uaa = true")


def ask_schema(*files):
    home = rabbitmq4.RabbitMQ4.home
    command = [home / "escript", Path(__file__).with_name("schema.escript"), home.parent / "lib/rabbitmq/plugins", *files]
    environment = {**os.environ, "PATH": f"{home}:{os.environ['PATH']}", "ERL_FLAGS": "+S 1:1 +sbwt none"}
    return json.loads(subprocess.run(command, env=environment, capture_output=True, check=True).stdout)


@pytest.fixture
def verdicts(binary, tmp_path):
    """Whether each broker accepts each of some files."""
    rabbitmq4.install()

    def check(texts):
        files = [tmp_path / f"{number}.conf" for number in range(len(texts))]
        for file, text in zip(files, texts, strict=True):
            file.write_text(f"{text}\n")
        for text, file, theirs in zip(texts, files, ask_schema(*files), strict=True):
            command = [binary, "config", "check", "--config", file, "--data-dir", tmp_path / "data"]
            yield text, theirs, subprocess.run(command, capture_output=True).returncode == 0

    return check


def values(datatype):
    if words := re.fullmatch(r"\{enum,\[(.*)\]\}|\{(?:atom|integer),(.*)\}", datatype):
        # The quoted log levels, such as '=debug', are Lager's, and RabbitMQ 4 does not start with them.
        return [word for word in (words[1] or words[2]).split(",") if not word.startswith("'")]
    simple = {"integer": "10000", "flag": "on", "float": "0.5", "bytesize": "1MB", "ip": "127.0.0.1:15000"}
    return [simple[datatype]] if datatype in simple else ["30s"] * ("duration" in datatype)


def settings_of_the_schema():
    keys = [(re.sub(r"\$[^.]*", "a", key), types) for key, types in ask_schema() if not NEEDS_OTHER_KEYS.search(key)]
    return [f"{key} = {value}" for key, types in keys for datatype in types for value in values(datatype)]


def assert_accepted(found):
    accepted = {text: ours for text, theirs, ours in found if theirs}
    assert accepted and [text for text, ours in accepted.items() if ours == bool(ABSENT.fullmatch(text))] == []


@pytest.mark.seeds(gate=1, long=1)
def test_sample_of_the_schema(verdicts, seed):
    assert_accepted(verdicts(Random(seed).sample(settings_of_the_schema(), 12)))


@pytest.mark.timeout(900)
def test_whole_schema(verdicts):
    assert_accepted(verdicts(settings_of_the_schema()))


SYNTAX = [
    *("heartbeat=30", "heartbeat = 30 # comment", "  heartbeat\t=\t30\r", "\ufeffheartbeat = 30", "heartbeat = 30\nheartbeat = 40"),
    *("heartbeat", "heartbeat 30", "heartbeat: 30", "Heartbeat = 30", "; comment", "[main]", "nonsense = 1", "include missing.conf"),
    *(f"heartbeat = {it}" for it in ("'30'", '"30"', "", "+30", "30s", "30.0", "30;")),
    *(f"default_pass = {it}" for it in ("a#b", "'a#b'", "a=b c", "ü", "123", "$(HOME)", "$(UNSET_VARIABLE)")),
    *(f"default_user_tags.administrator = {it}" for it in ("True", "on", "yes")),
    *(f"disk_free_limit.absolute = {it}" for it in ("1GB", "1gb", "1G", "1Gi", "1GiB", "1 GB", "1000", "1TB", "1kB", "1KB")),
    *(f"vm_memory_high_watermark.relative = {it}" for it in ("0.6", ".6", "1", "1.0", "0", "60%", "2.0", "0,6")),
    *(f"listeners.tcp.default = {it}" for it in ("5672", "0.0.0.0:5672", ":::5672", "::1:5672", "[::1]:5672", "localhost:5672")),
    *("disk_free_limit.relative = 2", "listeners.tcp = none", "loopback_users = none", "loopback_users.guest = false"),
    *("consumer_timeout = infinity", "consumer_timeout = 0", "max_message_size = 1073741824", "max_message_size = 16MB"),
    *("channel_max = 0", "frame_max = 0", "log.console.level = warn", "log.console.level = INFO"),
]
# The files that only Leveret accepts.
LENIENT = [f"default_user_tags.administrator = {it}" for it in ("True", "on")]
LENIENT += [f"vm_memory_high_watermark.relative = {it}" for it in (".6", "1", "0")]
LENIENT += [f"listeners.tcp.default = {it}" for it in ("[::1]:5672", "localhost:5672")]
LENIENT += ["disk_free_limit.relative = 2", "consumer_timeout = infinity", "max_message_size = 16MB"]


@pytest.mark.shows("config.lenient-values")
def test_sloppy_files(verdicts):
    found = list(verdicts(SYNTAX))
    both = Both({text: theirs for text, theirs, _ in found}, {text: ours for text, _, ours in found})
    both.differs("config.lenient-values", lambda it: [it.pop(text) for text in LENIENT], [False] * len(LENIENT), [True] * len(LENIENT))
    both.agreed()


SETTINGS = {
    "default_vhost": "main",
    "heartbeat": 17,
    "channel_max": 9,
    "frame_max": 16384,
    "max_message_size": 100_000,
    "mqtt.max_packet_size_authenticated": 100_000,
    "consumer_max_per_channel": 1,
    "disk_free_limit.absolute": "2M",
    "default_queue_type": "quorum",
    "default_limits.vhosts.a.pattern": "^limited",
    "default_limits.vhosts.a.max_queues": 1,
    "default_policies.operator.a.vhost_pattern": "^limited",
    "default_policies.operator.a.queue_pattern": ".*",
    "default_policies.operator.a.max_length": 1,
    "default_policies.operator.a.message_ttl": "1h",
    "default_users.monitor.vhost_pattern": "^limited",
    "default_users.monitor.tags": "monitoring",
}


def test_settings_have_the_same_effects(binary, tmp_path):
    with brokers.rabbitmq(tmp_path, SETTINGS) as theirs, brokers.leveret(binary, tmp_path, settings=SETTINGS) as ours:
        with brokers.virtual_host("rabbitmq", theirs, "limited") as left, brokers.virtual_host("leveret", ours, "limited") as right:
            both = Both(left, right)
            both.same("virtual hosts", lambda side: sorted(it["name"] for it in side.api.get("/vhosts").json))
            both.same("disk", lambda side: side.api.eventually("/nodes", lambda it: "disk_free_limit" in it[0])[0]["disk_free_limit"])
            both.same("tune", lambda side: Wire.opened(side.amqp()).tune.fields)
            both.same("policies", lambda side: side.api.get("/operator-policies/limited").json)
            both.same("permissions", lambda side: side.api.get("/users/monitor/permissions").json)
            clients = both.each(Client)
            clients.same("declares", lambda client: [client.declare(queue) for queue in "qr"])
            both.same("type", lambda side: side.api.get("/queues/limited/q?disable_stats=true").json["type"])
            clients.same("publishes", lambda client: [client.publish("", "q", bytes(size)) for size in (1, 100_000, 100_001)])
            clients.same("drain", lambda client: client.drain("q"))
            clients.same("consumers", lambda client: [client.call("basic.consume", queue="q") for _ in range(2)])
