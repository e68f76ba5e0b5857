"""The terminal of a developer: `top`, `publish`, `consume --json`, `LEVERET_URL`, and the message tools of a user."""

import fcntl
import json
import os
import pty
import re
import select
import struct
import subprocess
import termios
from decimal import Decimal

import pika
import pytest
from harness.cluster import ctl, name_of
from harness.federation import channel_to, until
from harness.management import DEADLINE_S

pytestmark = [pytest.mark.leveret_only, pytest.mark.usefixtures("own_temporary_folder")]


def environment(url, **more):
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("LEVERET_", "RABBITMQ_"))}
    return {**clean, "LEVERET_URL": url, "TERM": "xterm", **more}


@pytest.fixture
def run(managed, vhost, tmp_path):
    def run(*words, url=None, code=0, stdin="", **variables):
        """Returns standard output, or standard error if the command is expected to fail."""
        command = [os.path.abspath(managed.server.binary), *map(str, words)]
        env = environment(url or managed.server.url(vhost), **variables)
        done = subprocess.run(command, input=stdin, env=env, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert done.returncode == code, done
        return done.stderr if code else done.stdout

    return run


@pytest.fixture
def channel(managed, vhost):
    channel = channel_to(managed.server.url(vhost))
    with channel.connection:
        yield channel


def fill(channel, depths, **arguments):
    for queue, depth in depths.items():
        channel.queue_declare(queue, durable=True, arguments=arguments)
        for number in range(depth):
            channel.basic_publish("", queue, b"%d" % number)


def depth(channel, queue):
    return channel.queue_declare(queue, passive=True).method.message_count


@pytest.fixture
def developer(managed, api, vhost, name):
    """The URL of a user who may read the queues `mine*`, and publish nothing."""
    api.put(f"/users/{vhost}", {"password": "secret", "tags": "management"})
    api.put(f"/permissions/{vhost}/{vhost}", {"configure": "", "write": "", "read": "^mine"})
    yield f"amqp://{vhost}:secret@127.0.0.1:{managed.server.port}/{vhost}"
    api.delete(f"/users/{vhost}")


def test_name_cannot_reverse_a_row(run, channel, name):
    fill(channel, {"a\u202eb": 1})
    for words in ("top", "-p", name), ("list_queues", "-p", name):
        assert "a\\u202eb" in run(*words)


def test_top_prints_one_sorted_and_filtered_table(run, channel, name):
    fill(channel, {"orders eu": 2, "orders us": 5, "idle": 0, "a\x1b[2Jb": 1})
    fill(channel, {"dying": 3}, **{"x-dead-letter-exchange": "missing"})
    for _ in range(3):
        channel.basic_reject(channel.basic_get("dying")[0].delivery_tag, requeue=False)
    channel.basic_qos(prefetch_count=1)
    channel.basic_consume("orders eu", lambda *_: None)

    def top(*words):
        return json.loads(run("top", "-p", name, "--formatter", "json", *words))

    def names(*words):
        return [queue["name"] for queue in top(*words)["queues"]]

    until(lambda: top()["totals"]["messages_dlx"] == 3, "the dead letters are stuck")
    assert names() == ["orders us", "dying", "orders eu", "a\x1b[2Jb", "idle"]
    assert names("--limit", 1, "--reverse") == ["idle"]
    assert names("--filter", "ORDERS", "--sort", "name") == ["orders eu", "orders us"]
    for column, first in {"stuck": "dying", "consumers": "orders eu", "unacked": "orders eu", "ready": "orders us", "oldest": "orders eu"}.items():
        assert names("--sort", column, "--limit", 1) == [first], column
    lines = run("top", "-p", name, "--limit", 4).splitlines()
    assert re.fullmatch(r"Node \S+: running", lines[0])
    assert lines[1].startswith("5 queues (4 shown), 11 messages, 3 stuck")
    assert lines[3].split() == ["VHOST", "NAME", "MESSAGES", "READY", "UNACKED", "STUCK", "CONSUMERS", "OLDEST", "IN/s", "OUT/s", "ACK/s"]
    assert re.search(r"orders eu +2 +1 +1 +0 +1 +\d+s ", lines[6])
    assert len(lines) == 8 and "a\\033[2Jb" in lines[7]
    assert "--sort takes one of name, messages" in run("top", "--sort", "size", code=64)

    def publish_rate():
        channel.basic_publish("", "idle", b"")
        return top("--filter", "idle")["queues"][0]["publish_rate"]

    until(publish_rate, "the publishes show as a rate")


def test_top_follows_the_queues_and_keys_and_restores_the_terminal(managed, vhost, channel, name):
    fill(channel, {"alpha": 1, "beta": 2})
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 12, 160, 0, 0))
    modes, output = termios.tcgetattr(theirs), bytearray()

    def shows(pattern):
        while select.select([ours], [], [], 0)[0]:
            output.extend(os.read(ours, 65536))
        frame = output.decode(errors="replace").rpartition("\x1b[1;1H")[2]
        return re.search(pattern, frame, re.DOTALL)

    command = [managed.server.binary, "top", "-p", name]
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, env=environment(managed.server.url(vhost))) as top:
        try:
            until(lambda: shows("running.*beta +2 .*alpha +1 .*q quit"), "the deepest queue is first")
            fill(channel, {"alpha": 6})
            until(lambda: shows("alpha +7 .*beta"), "the view refreshes")
            os.write(ours, b"<r")
            until(lambda: shows("NAME▼.*beta.*alpha"), "the names are in reverse order")
            os.write(ours, b"/bet\r")
            until(lambda: shows("1 queue, 2 messages.*filter: bet"), "the filter applies")
            os.write(ours, b"q")
            assert top.wait(DEADLINE_S) == 0
        finally:
            top.kill()
    assert shows(r"\x1b\[\?1049l$") and termios.tcgetattr(theirs) == modes
    os.close(ours)
    os.close(theirs)


def test_top_shows_the_queues_and_nodes_of_a_cluster(three):
    channel = channel_to(three.nodes[0].url())
    with channel.connection:
        fill(channel, {f"spread {number}": number for number in range(12)})
    report = json.loads(ctl(three.nodes[1], "top", "--filter", "spread", "--limit", "9", "--formatter", "json"))
    assert [queue["messages"] for queue in report["queues"]] == list(range(11, 2, -1))
    assert {node["name"]: node["state"] for node in report["nodes"]} == {name_of(node): "running" for node in three.nodes}
    assert ctl(three.nodes[0], "check_mirrors").count("\n") == 1


def test_every_property_and_header_survives_publish_consume_and_import(run, channel):
    fill(channel, {"first": 0, "second": 0})
    texts = {name: f"a {name}" for name in ("content_type", "content_encoding", "message_id", "correlation_id", "reply_to", "type", "app_id", "cluster_id")}
    given = {**texts, "user_id": "guest", "priority": 7, "expiration": "600000", "timestamp": 1234}
    typed = [["price", "decimal", [2, 150]], ["digits", "longstr", "17"], ["nested", "table", [["list", "array", [["bool", True]]]]], ["n", "long", 1]]
    options = [f"--{name.replace('_', '-')}={value}" for name, value in given.items()]
    run("publish", "first", "\x1b\n\x7f", *options, "--transient", "--headers", json.dumps(typed), "-H", "n=2")
    channel.basic_publish("", "first", b"\xff\0")
    peeked = run("consume", "first", "--peek", "--json")
    lines = run("consume", "first", "--json", "--count", 2)
    assert [json.loads(line)["payload"] for line in peeked.splitlines()] == ["\x1b\n\x7f", "/wA="]
    assert run("messages", "import", "second", "-", stdin=lines) == "Imported 2 messages.\n"
    _, properties, body = channel.basic_get("second", auto_ack=True)
    headers = {"price": Decimal("1.50"), "digits": "17", "nested": {"list": [True]}, "n": 2}
    assert (vars(properties), body) == (vars(pika.BasicProperties(**given, delivery_mode=1, headers=headers)), b"\x1b\n\x7f")
    assert (channel.basic_get("second")[2], depth(channel, "first")) == (b"\xff\0", 0)
    for wrong in ("--priority=256", "--expiration=soon", "--headers=[1]", "--message-id=" + "x" * 256):
        assert "invalid value" in run("publish", "first", "x", wrong, code=2)


def test_either_url_serves_every_command(run, managed, channel, name, tmp_path):
    http = f"http://127.0.0.1:{managed.api.port}"
    run("declare", "jobs")
    run("publish", "jobs", "one", "-p", name, url=http)
    assert run("list_queues", "-s") == run("list_queues", "-s", "-p", name, url=http) == "jobs\t1\n"
    assert "jobs" not in run("list_queues", "-p", "/")
    assert json.loads(run("messages", "search", "jobs", "--json"))["payload"] == "one"
    run("backup", "-p", name, tmp_path / "backup")
    assert run("consume", "jobs", "-n", 1, "-p", name, url=http) == "one\n"
    assert "must be run on the node's host" in run("stop", code=69)


def test_wrong_url_never_falls_back_to_the_local_node(run, managed, tmp_path):
    (tmp_path / "leveret-data").symlink_to(managed.server.data_dir)
    wrong = f"amqp://guest:s3cret@127.0.0.1:{managed.server.port}"
    refusal = run("list_users", url=wrong, code=69)
    assert "LEVERET_URL" in refusal and "ACCESS_REFUSED" in refusal and "s3cret" not in refusal
    assert "guest" in run("list_users", "--data-dir", managed.server.data_dir, url=wrong)
    assert "guest" in run("list_users", url=wrong, LEVERET_DATA_DIR=str(managed.server.data_dir))


def test_user_runs_the_message_tools_within_its_permissions(run, api, vhost, channel, name, developer):
    fill(channel, {"mine": 3, "mine too": 0, "theirs": 2})
    assert len(run("messages", "search", "mine", "--json", url=developer).splitlines()) == 3
    lines = run("messages", "export", "mine", url=developer)
    for words in (
        *([tool, "theirs"] for tool in ("search", "summary", "unacked", "export", "jobs", "pause", "replay")),
        ["delete", "theirs", "--all"],
        ["move", "theirs", "--to", "mine"],
        ["move", "mine", "--to", "theirs"],
        ["copy", "mine", "--to-exchange", "amq.fanout"],
        ["import", "mine too", "-"],
    ):
        assert "refused for user" in run("messages", *words, url=developer, stdin=lines, code=65), words
    for words in (["messages", "search", "mine", "-p", "/"], ["purge_queue", "mine"], ["list_users"], ["backup", "-"]):
        assert "401" in run(*words, url=developer, code=69), words
    assert [depth(channel, queue) for queue in ("mine", "mine too", "theirs")] == [3, 0, 2]
    assert run("messages", "delete", "mine", "--limit", 1, url=developer) == "Deleted 1 message.\n"
    api.put(f"/permissions/{vhost}/{vhost}", {"configure": "", "write": ".*", "read": "^mine"})
    assert run("messages", "move", "mine", "--to", "mine too", url=developer) == "Moved 2 messages.\n"
    assert {event["user"] for event in api.get(f"/events?vhost={vhost}").json if event["action"].startswith("messages.")} == {name}

    # Another user's job stays hidden from a command that claims to wait for it.
    job = run("messages", "copy", "theirs", "--to", "mine", "--detach").strip()
    poll = {"v": 1, "verb": "messages_read", "args": ["theirs", "job"], "options": {"vhost": name, "attending": "", "data": json.dumps(job)}}
    assert "refused for user" in api.user(name).post("/ctl", poll).json["error"]["text"]
    api.put(f"/users/{vhost}", {"password": "secret", "tags": ""})
    assert "needs a tag" in run("messages", "search", "mine", url=developer, code=69)


def test_top_shows_a_user_only_its_virtual_hosts(run, managed, connection, channel, name, developer):
    fill(channel, {"mine": 1})
    connection.channel().queue_declare(f"{name} of another host", exclusive=True)
    for url in (developer, f"http://{name}:secret@127.0.0.1:{managed.api.port}"):
        report = json.loads(run("top", "--formatter", "json", url=url))
        assert [queue["name"] for queue in report["queues"]] == ["mine"]
        assert report["totals"]["queues"] == 1 and "nodes" not in report


def test_help_of_each_listing_names_the_columns_that_it_prints(run, managed):
    listings = [*run("ctl", "autocomplete", "list_").split(), "shovel_status", "federation_status"]
    listings += ["quorum_status", "stream_status", "metadata_store_status"]
    assert len(listings) > 35
    for verb in listings:
        section = re.search(r"\nColumns.*?\n\n(.*?)\n\n", run("ctl", "help", verb), re.DOTALL)
        assert section, verb
        printed = ctl(managed.server, verb, "--formatter", "csv", code=None)
        if printed.startswith('"'):
            assert set(json.loads(f"[{printed.splitlines()[0]}]")) <= set(re.split(r",\s+", section[1].strip())), verb


def test_check_that_passes_prints_one_line(run, managed):
    checks = re.findall(r"^   (\w+)", run("ctl", "help").partition("Health checks:")[2].partition("\n\n")[0], re.MULTILINE)
    arguments = {
        "check_port_listener": [str(managed.server.port)],
        "check_protocol_listener": ["amqp"],
        "check_for_quorum_queues_without_an_elected_leader": [".*"],
    }
    assert len(checks) > 25
    for check in checks:
        printed = ctl(managed.server, check, *arguments.get(check, []), code=None)
        assert printed.count("\n") == 1 or "Error" in printed, (check, printed)
    assert ctl(managed.server, "check_port_listener", "1", code=69).startswith("Asking node")


def test_url_with_only_a_slash_names_the_default_virtual_host(managed, run):
    assert "guest" in run("ctl", "list_users", url=managed.server.url(""))


def test_refused_import_saves_what_came_from_its_pipe(run, channel, tmp_path):
    fill(channel, {"source": 3, "target": 0})
    lines = run("consume", "source", "--json", "--count", 3)
    error = run("messages", "import", "typo", "-", stdin=lines, code=65, TMPDIR=str(tmp_path))
    run("messages", "import", "target", re.search(r"saved in (\S+)\. ", error)[1])
    assert depth(channel, "target") == 3
