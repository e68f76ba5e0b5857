"""Runs the `sh` blocks of the pages on queues and on moving messages, in order.

Each address in a block is replaced by that of the test's node, or by that of a second node which stands for the remote broker.
"""

import os
import re
import subprocess
from pathlib import Path

import pika
import pytest
from harness.federation import running, take, until
from harness.management import DEADLINE_S, start
from harness.manual import adapted, code_blocks, shell_block, shell_blocks
from harness.paths import ROOT

pytestmark = pytest.mark.leveret_only
# A URI with a host.
URI = re.compile(r"(?P<scheme>amqp(?:\+http)?)://(?:[^@\s\"]+@)?(?P<host>[\w.-]+)(?::\d+)?")
LOCAL_HTTP = re.compile(r"(?<!@)(?:127\.0\.0\.1|localhost):15672")


@pytest.fixture
def local(launch):
    managed = start(launch, "local")
    with managed.server:
        yield managed


@pytest.fixture
def remote(launch):
    managed = start(launch, "remote")
    with managed.server:
        yield managed


@pytest.fixture
def follow(local, tmp_path):
    """Runs a page's blocks as one script, and returns its output. `script` takes the place of the blocks."""
    for program in "leveret", "rabbitmqctl":
        (tmp_path / program).symlink_to(Path(local.server.binary).resolve())
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("LEVERET_", "RABBITMQ_"))}
    environment |= {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "LEVERET_DATA_DIR": str(local.server.data_dir),
        "LEVERET_URL": local.server.url(),
        "no_proxy": "*",
    }

    def run(page, remote=None, script=None):
        def address(uri):
            node = local if uri["host"] == "127.0.0.1" else remote
            return f"{uri['scheme']}://guest:guest@127.0.0.1:{node.server.port if uri['scheme'] == 'amqp' else node.api.port}"

        script = script or "".join(shell_blocks(ROOT / "docs" / page))
        script = URI.sub(address, LOCAL_HTTP.sub(f"127.0.0.1:{local.api.port}", script))
        command = ["bash", "-euo", "pipefail", "-c", script]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=4 * DEADLINE_S)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    return run


def confirming_channel(connection):
    channel = connection.channel()
    channel.confirm_delivery()
    return channel


def test_pages_that_need_no_setup(follow):
    for page, expected in {
        "clients/queues.md": ["\ninvoice 17\n"],
        "clients/exchanges.md": ["\norder 17\n"],
        "clients/policies.md": ['Setting policy "limit"'],
        "clients/length-limits.md": [".\n2\n3\n"],
        "clients/ttl.md": ["\nprice 42\n"],
        "clients/dead-letters.md": ["\nfirst\n"],
        "clients/consumer-timeouts.md": ['Setting policy "deadline"'],
        "clients/retries.md": ['Setting policy "retry"', 'Setting policy "mail"'],
        "reference/dead-letters.md": ["name\tmessages\tmessages_dlx\tmessages_dlx_cause\n"],
        "clients/streams.md": ["\none\ntwo\nthree\nthree\n"],
        "clients/deduplication.md": ['Setting policy "once"', "Listing deduplication keys"],
        "operate/tracing.md": ["5 bytes, routed to orders\n", "routing_key: publish.\n"],
        "operate/queue-activity.md": ["Messages: 1.", "\t1\tguest"],
        "clients/keys.md": ['Setting policy "orders"'],
        "reference/http-api.md": ['"openapi"'],
    }.items():
        output = follow(page)
        assert [text for text in expected if text not in output] == [], f"{page}\n{output}"


def test_delays(local, follow):
    (example,) = re.findall(r"```python\n(.*?)```", (ROOT / "docs/clients/delays.md").read_text(), re.DOTALL)
    with local.connect() as connection:
        # The message must not become due, however slow the machine is.
        exec(example.replace("60_000", "3_600_000"), {"pika": pika, "channel": confirming_channel(connection)})
    output = follow("clients/delays.md")
    assert "\nlater\t1\n" in output and "due in:" in output


def test_prefetch_and_direct_reply_to(local):
    with local.connect() as connection:
        channel, printed = connection.channel(), []
        channel.queue_declare("requests", durable=True)
        for page in "flow", "direct-reply-to":
            (example,) = code_blocks(ROOT / f"docs/clients/{page}.md", "python")
            exec(example, {"pika": pika, "channel": channel, "print": printed.append})
        channel.basic_publish("", take(channel, "requests")[1].reply_to, b"pong")
        until(lambda: connection.process_data_events() or printed, "the reply arrives")
        assert printed == [b"pong"]


def test_definitions(local, follow, tmp_path):
    follow("operate/definitions.md")
    assert local.api.get("/queues/%2F/orders").json["type"] == "quorum"
    assert '"order.#"' in (tmp_path / "exported.json").read_text()


def test_messages(local, follow):
    with local.connect() as connection:
        channel = confirming_channel(connection)
        channel.queue_declare("dlq")
        channel.queue_declare("parked")
        channel.queue_declare("orders", arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dlq"})
        channel.basic_publish("", "orders", b"order-4711", pika.BasicProperties(headers={"tenant": "acme"}))
        channel.basic_reject(channel.basic_get("orders")[0].delivery_tag, requeue=False)
        until(lambda: channel.queue_declare("dlq", passive=True).method.message_count, "the dead letter arrives")
        page = "operate/messages.md"
        search, stuck, export, age = shell_blocks(ROOT / "docs" / page)
        follow(page, script=export)
        assert take(channel, "parked")[2] == b"order-4711"
        output = follow(page, script=search + stuck + age) + follow("reference/messages.md")
        assert "order-4711" in output and "Replayed 1 message." in output and '"cursor"' in output
        assert take(channel, "orders")[2] == b"order-4711"


def test_shovels(local, remote, follow):
    with remote.connect() as there, local.connect() as here:
        source, destination = confirming_channel(there), here.channel()
        for channel in source, destination:
            channel.queue_declare("orders", durable=True)
        source.basic_publish("", "orders", b"moved")
        follow("operate/shovels.md", remote)
        local.api.eventually("/shovels", lambda shovels: [shovel["state"] for shovel in shovels] == ["running"] * 2)
        assert take(destination, "orders")[2] == b"moved"


def test_federation(local, remote, follow):
    assert local.api.put("/exchanges/%2F/events", {"type": "topic", "durable": True}).status == 201
    follow("operate/federation.md", remote)
    running(local.api, "%2F")
    remote.api.eventually("/queues", lambda queues: "federation: events -> paris" in [queue["name"] for queue in queues])


@pytest.fixture
def backlog(remote):
    with remote.connect() as connection:
        channel = confirming_channel(connection)
        channel.queue_declare("orders", durable=True)
        channel.basic_publish("", "orders", b"moved")
    remote.api.eventually("/queues/%2F/orders", lambda queue: queue["messages"] == 1)


def test_migration(local, remote, follow, backlog):
    assert "Nothing was changed (--dry-run)." in follow("start/migration.md", remote)
    with local.connect() as connection:
        assert take(connection.channel(), "orders")[2] == b"moved"


def test_live_migration(local, remote, follow, backlog):
    page = "start/live-migration.md"
    start_bridge = adapted(shell_block(ROOT / "docs" / page, "--live"), {"node1": "127.0.0.1", "node2": "127.0.0.1"})
    script = f"""{start_bridge.rstrip()} >bridge.log 2>&1 &
        trap 'cat bridge.log; kill $! 2>/dev/null || true' EXIT
        for line in 'The bridge is ready' 'Clients on the old broker: 0'; do
            timeout {DEADLINE_S} sh -c 'until grep -qs "$0" bridge.log; do sleep 0.1; done' "$line"
        done
        kill $!
        wait $!
        trap - EXIT
        leveret migrate --live --finish"""
    follow(page, remote, script)
    with local.connect() as connection:
        assert take(connection.channel(), "orders")[2] == b"moved"
