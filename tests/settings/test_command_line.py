"""The `leveret` command as a new user meets it: help, typos, `--port`, and trying a queue."""

import json
import os
import re
import shlex
import subprocess
import urllib.request

import pika
import pytest
from harness.cluster import ctl
from harness.servers import Leveret, free_port

pytestmark = pytest.mark.leveret_only


@pytest.fixture
def binary(pytestconfig):
    return str(pytestconfig.getoption("--binary"))


@pytest.fixture
def run(binary):
    def run(*words, code=0, stdin=b"", **variables):
        """Returns standard output, or standard error if the command is expected to fail."""
        environment = {**os.environ, **variables}
        done = subprocess.run([binary, *map(str, words)], input=stdin, capture_output=True, env=environment, timeout=60)
        assert done.returncode == code, done
        return (done.stderr if code else done.stdout).decode(errors="surrogateescape")

    return run


@pytest.fixture(scope="module")
def server(launch):
    server = launch("command-line").start()
    yield server
    server.close()


@pytest.fixture
def amqp(run, server):
    return lambda *words, **options: run(*words, "--port", server.port, **options)


@pytest.fixture
def channel(server):
    with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", server.port)) as connection:
        yield connection.channel()


def test_version_command_prints_what_the_flag_does(run):
    assert run("version") == run("--version")
    assert run("version").startswith("leveret 0.")


def test_typos_get_suggestions(run):
    assert "'server'" in run("sevrer", code=2)
    assert "'--port'" in run("server", "--prot", "1", code=2)
    assert "'leveret ctl list_queues'" in run("list_queus", code=2)
    assert "'doctor'" in run("doctr", code=2)
    assert "Did you mean 'status'?" in run("ctl", "stauts", code=64)


GUESSES = {
    "list": "leveret ctl list_queues",
    "list users": "leveret ctl list_users",
    "user create": "leveret ctl add_user",
    "start": "leveret server",
    "send q x": "leveret publish",
    "enable rabbitmq_mqtt": "leveret ctl enable",
    "--prot=1": "leveret server --port",
    "messages list q": "leveret messages search",
    "messages serach q": "search",
    "config show": "leveret config check",
    "local-cluster stop 2": "leveret local-cluster kill",
    "ctl delete_policy p": "clear_policy",
    "ctl add user ann": "add_user",
    "ctl delte_queue q": "delete_queue",
    "clear_queue q": "leveret ctl purge_queue",
    "read q": "leveret consume --peek",
    "upgrade": "leveret ctl cluster_status",
    "messages delet q": "delete",
    "ctl list-queue": "list_queues",
    "ctl list queues": "list_queues",
    "ctl backup": "leveret backup",
    "ctl --vhots a list_queues": "--vhost",
    "ctl list_queues --json": "--formatter json",
    "ctl list_queues --format json": "--formatter",
    "ctl list_queues --formatter jsno": "json",
    "ctl list_queues name mesages": "messages",
    "ctl list_queues ready": "messages_ready",
    'ctl set_policy p q {"x-max-length":1}': "max-length",
    'ctl set_vhost_limits {"max_queues":1}': "max-queues",
    'ctl set_parameter shovel s {"src-queu":"q"}': "src-queue",
    "ctl enable rabbitmq_mqt": "rabbitmq_mqtt",
    "ctl set_user_tags guest administrator monitorng": "monitoring",
}


def test_guesses_lead_to_what_they_mean(binary, server, tmp_path):
    def tips(program, line):
        environment = {**os.environ, "LEVERET_DATA_DIR": str(server.data_dir)}
        done = subprocess.run([program, *line.split()], capture_output=True, text=True, env=environment, timeout=60)
        return re.findall(r"(?:id you mean|exists:) '(.*?)'", done.stderr)

    assert {line: tips(binary, line) for line in GUESSES} == {line: [meant] for line, meant in GUESSES.items()}
    for line in ("ctl bogus_verb", "ctl list mqtt", "ctl list_queues name messages", "ctl set_user_tags guest administrator own-tag"):
        assert tips(binary, line) == [], line
    (tmp_path / "rabbitmqctl").symlink_to(os.path.abspath(binary))
    assert tips(tmp_path / "rabbitmqctl", "drain") == ["rabbitmq-upgrade drain"]


def test_similar_word_is_not_taken_for_a_command_that_destroys(binary, tmp_path):
    harmful = re.compile(r"\b(stop|reset|force_reset|shutdown|drain|(purge|delete|set|clear)_\w+|delete|move|kill|consume)\b")
    (tmp_path / "rabbitmqctl").symlink_to(os.path.abspath(binary))
    words = ["step", "atop", "rest", "preset", "shut", "train", "merge_queue", "undelete_queue", "get_cluster_name", "clear_vhost", "delete exchange x"]
    lines = [[*program, *word.split()] for word in words for program in ([binary], [binary, "ctl"], [tmp_path / "rabbitmqctl"])]
    lines += [[binary, *line.split()] for line in ("messages select q", "messages mode q", "local-cluster fill", "resume_all")]
    for line in [*lines, [tmp_path / "rabbitmqctl", "top"]]:
        errors = subprocess.run(line, capture_output=True, text=True, cwd=tmp_path, timeout=60, check=False).stderr
        tips = re.findall(r"(?:id you mean|exists?:) (.*)", errors)
        assert errors and not any(map(harmful.search, tips)), (line, tips)


def test_stop_with_a_word_that_is_no_file_stops_nothing(binary, tmp_path):
    for word in ("help", "app"):
        done = subprocess.run([binary, "ctl", "stop", word], capture_output=True, text=True, cwd=tmp_path, timeout=60, check=False)
        assert done.returncode == 65 and "is no pid file" in done.stderr


def test_help_names_what_a_command_removes_or_opens(run):
    for verb, harm in {
        "remove_classic_queue_mirroring_from_policies": "can lose replicas",
        "enable_feature_flag": "rolled back",
        "clear_topic_permissions": "every routing key",
        "set_policy": "can drop messages",
        "delete_vhost": "--dry-run shows the effect",
    }.items():
        text = " ".join(run("ctl", "help", verb).split())
        assert harm in text and "no effect" not in text, verb


def test_commands_of_ctl_work_without_that_word(run, server):
    for verb, text in {"doctor": "what is wrong", "cluster_status": "Running Nodes", "list_users": "guest", "alarms": "no alarms"}.items():
        assert text in run(verb, LEVERET_DATA_DIR=str(server.data_dir))


NO_VHOST = "Virtual host 'nvoa' does not exist. `leveret ctl list_vhosts` lists those that do.\nDid you mean 'nova'?"
NO_QUEUE = "no queue 'jobs' in vhost 'nova'\n`leveret ctl list_queues -p nova` lists those that exist."
# Each mistake with its exit code, and what a person reads on standard error.
MISTAKES = {
    **{f"list_{what} -p nvoa": (0, NO_VHOST) for what in ("queues", "exchanges", "bindings", "consumers", "stream_consumers", "unresponsive_queues")},
    "list_policies -p nvoa": (65, NO_VHOST),
    "resume_links -p nvoa": (0, NO_VHOST),
    "set_replicas -p nvoa jobs 3": (69, NO_VHOST),
    "set_replicas -p nova jobs 3": (69, NO_QUEUE),
    "purge_queue -p nova jobs --dry-run": (1, NO_QUEUE),
    "queue_activity -p nova jobs": (65, NO_QUEUE),
    "messages pause -p nova jobs": (65, NO_QUEUE),
    "clear_password eve": (69, 'User "eve" does not exist\n`leveret ctl list_users`'),
    "clear_policy none": (69, "`leveret ctl list_policies`"),
    "close_connection x why": (69, "'x' is not the id of a connection"),
    "set_policy a b {": (69, "not valid JSON"),
    "calls on": (64, "run `leveret calls_on -p VHOST`"),
    "trace off": (64, "Did you mean 'trace_off'?"),
    "list_connections -p nova": (0, "ignores --vhost"),
    "apply_replica_policies -p nova": (0, "choose them with --vhost-pattern"),
}


def test_mistakes_get_a_sentence_and_scripts_keep_their_output(binary, server, tmp_path):
    def errors(program, line):
        environment = {**os.environ, "LEVERET_DATA_DIR": str(server.data_dir)}
        done = subprocess.run([program, *line.split()], capture_output=True, text=True, env=environment, timeout=60, check=False)
        return done.returncode, done.stderr

    ctl(server, "add_vhost", "nova")
    for line, (code, sentence) in MISTAKES.items():
        found = errors(binary, line)
        assert found[0] == code and sentence in found[1], (line, found)
    assert errors(binary, "list_queues -p nova") == (0, "")
    (tmp_path / "rabbitmqctl").symlink_to(os.path.abspath(binary))
    for program, switches in ((tmp_path / "rabbitmqctl", ""), (binary, "--quiet"), (binary, "--formatter json")):
        assert errors(program, f"list_queues -p nvoa {switches}") == (0, "")
        assert errors(program, f"purge_queue jobs -p nova {switches}") == (69, "Error:\nnot_found\n")


def test_declare_warns_of_an_unknown_argument(binary, server):
    def warnings(queue, argument):
        command = [binary, "declare", queue, "--port", str(server.port), "--arg", f"{argument}=9"]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stderr

    assert "'x-mesage-ttl' is unknown and has no effect. Did you mean 'x-message-ttl'?" in warnings("misspelled", "x-mesage-ttl")
    assert warnings("invented", "x-owner").endswith("has no effect.\n")
    assert warnings("right", "x-message-ttl") == ""


def test_printed_settings_are_read_again(run, tmp_path):
    def settings(*words):
        return run("config", "check", "--verbose", *words).partition("Settings:\n")[2].partition("\n\n")[0]

    file = tmp_path / "printed.conf"
    file.write_text(settings("--set=cluster_name=it's #1", "--set=default_permissions.read=^a#b", "--set=default_permissions.write=") + "\n")
    again = settings("--config", file)
    for line in ("cluster_name = ''' it's #1 '''", "default_permissions.read = '^a#b'", "default_permissions.write = ''"):
        assert line in again


def test_help_is_grouped_and_has_examples(run):
    assert "Try a queue:\n  declare " in run("--help")
    assert "Users:\n   list_users " in run("ctl", "help")
    for command in ("server", "local-cluster", "init", "declare", "publish", "consume", "status", "trace", "migrate"):
        assert "Example" in run(command, "--help"), command


@pytest.mark.parametrize(
    ("line", "expected"),
    [("pub", "publish"), ("local-cluster res", "restart"), ("ctl list_que", "list_queues"), ("ctl set_policy --app", "--apply-to")],
)
def test_bash_completes(binary, line, expected):
    words = ["leveret", *line.split()]
    script = f"""source <({shlex.quote(binary)} completions bash)
        COMP_WORDS=({" ".join(words)}); COMP_CWORD={len(words) - 1}
        _leveret leveret {words[-1]} {words[-2]}; echo "${{COMPREPLY[@]}}"
    """
    assert subprocess.run(["bash", "-c", script], capture_output=True, text=True).stdout == f"{expected}\n"


def test_man_pages_cover_the_commands(run, tmp_path):
    run("man", "--dir", tmp_path)
    assert "leveret\\-publish(1)" in run("man")
    assert "\\-\\-port" in (tmp_path / "leveret-server.1").read_text()
    assert "list_queues" in (tmp_path / "leveret-ctl.1").read_text()


class WithPortOptions(Leveret):
    def command(self):
        ports = ["--port", str(self.port), "--http-port", str(self.settings["http"]), "--set=prometheus.tcp=none"]
        return [self.binary, "server", "--data-dir", str(self.data_dir), *ports]


def test_server_takes_ports_and_begins_small(binary, run, tmp_path):
    http_port = free_port()
    server = WithPortOptions(binary, tmp_path / "data", settings={"http": http_port}).start()
    try:
        run("ctl", "--data-dir", server.data_dir, "await_startup")
        status = json.loads(run("status", "--data-dir", server.data_dir, "--formatter", "json"))
        listeners = {(listener["interface"], listener["port"]) for listener in status["listeners"]}
        assert listeners == {("127.0.0.1", server.port), ("127.0.0.1", http_port)}
        with urllib.request.urlopen(f"http://127.0.0.1:{http_port}/") as page:
            assert page.status == 200
        server.stop()
        assert sum(path.stat().st_size for path in server.data_dir.rglob("*")) < 9 * 1024 * 1024
    finally:
        server.close()


def test_ctl_finds_the_node_of_rabbitmq_server(run, server, tmp_path, monkeypatch):
    if os.path.exists("/var/lib/leveret/ctl.sock"):
        pytest.skip("an installed node takes precedence")
    monkeypatch.chdir(tmp_path)
    assert "Ping succeeded" in run("ctl", "ping", RABBITMQ_MNESIA_DIR=str(server.data_dir))


def test_control_characters_in_the_cluster_name_are_escaped(run, server):
    name = "a\x1b[2J\x9b\nRunning Nodes"
    ctl = ("ctl", "--data-dir", server.data_dir)
    texts = [run(*ctl, "set_cluster_name", name), run(*ctl, "cluster_status"), run(*ctl, "report")]
    texts.append(run(*ctl, "cluster_status", "--formatter", "json"))
    assert not [text for text in texts if "\x1b" in text or "\x9b" in text]
    assert "Cluster name: a\\033[2J\\233\\012Running Nodes\n" in texts[1]
    assert json.loads(texts[-1])["cluster_name"] == name


def test_lines_arrive_in_order_and_count_leaves_the_rest_untouched(amqp, channel, name):
    lines = [f"{number}\n" for number in range(1500)]
    amqp("declare", name)
    assert amqp("publish", name, "--lines", stdin="".join(lines).encode()) == "Published 1500 messages.\n"
    assert amqp("consume", name, "--count", 2) == "0\n1\n"
    method, properties, body = channel.basic_get(name, auto_ack=True)
    assert (body, method.redelivered, properties.delivery_mode) == (b"2", False, 2)
    assert amqp("consume", name, "--timeout", 1) == "".join(lines[3:])
    assert "0 messages, 0 consumers" in amqp("declare", name)


def test_binary_body_passes_through_an_exchange_unchanged(amqp, channel, name):
    body = bytes(range(256)) * 1000 + b"\n"
    amqp("declare", name, "--exchange", name, "--exchange-type", "topic", "--routing-key", "a.#")
    amqp("publish", "-e", name, "a.b", "--count", 2, "--header", "n=1", "--content-type", "x/y", stdin=body)
    assert amqp("consume", name, "-n", 1, "--no-newline").encode(errors="surrogateescape") == body
    _, properties, _ = channel.basic_get(name, auto_ack=True)
    assert (properties.headers, properties.content_type) == ({"n": 1}, "x/y")
    assert "no queue is bound" in amqp("publish", "-e", name, "b", "lost", code=1)


def test_refused_duplicate_is_explained(amqp, name):
    amqp("declare", name, "--arg", "x-message-deduplication=true")
    refusal = amqp("publish", name, "x", "-n", 2, "--header", "x-deduplication-header=a", code=1)
    assert "a queue already holds one with the same x-deduplication-header" in refusal


def test_failures_are_explained(amqp, run, server, name):
    assert "does not exist" in amqp("publish", name, "lost", code=1)
    assert "NOT_FOUND" in amqp("consume", name, code=1)
    amqp("declare", name, "--arg", "x-max-length=1", "--arg", "x-overflow=reject-publish")
    assert "PRECONDITION_FAILED" in amqp("declare", name, code=1)
    assert "rejected a message, because a queue or the disk is full (1 of " in amqp("publish", name, "x", "-n", 5, code=1)
    assert "Start a node" in run("declare", name, "--port", free_port(), code=1)
    refused = run("declare", name, code=1, LEVERET_URL=f"amqp://guest:s3cret@127.0.0.1:{server.port}")
    assert "ACCESS_REFUSED" in refused and "s3cret" not in refused


def test_message_that_cannot_be_written_stays_in_the_queue(amqp, binary, server, name):
    amqp("declare", name)
    amqp("publish", name, "kept")
    with open("/dev/full", "wb") as full:
        words = [binary, "consume", name, "--port", str(server.port)]
        done = subprocess.run(words, stdout=full, stderr=subprocess.PIPE, text=True, timeout=60)
    assert done.returncode == 1 and "cannot write" in done.stderr
    assert amqp("consume", name, "--count", 1) == "kept\n"


def test_second_broker_is_told_what_to_change(run, server, tmp_path):
    port = server.port
    assert f"port {port} is in use" in run("local-cluster", "--nodes", 1, "--dir", tmp_path, "--base-port", port, code=1)
    assert "Stop the program that has the port" in run("server", "--data-dir", tmp_path / "data", "--port", port, code=1)
    assert "choose another data directory" in run("server", "--data-dir", server.data_dir, "--port", port, code=1)


def test_config_check_refuses_the_peer_discovery_that_a_start_refuses(run, tmp_path):
    check = ["config", "check", "--data-dir", tmp_path, "--set", "cluster_formation.peer_discovery_backend=k8s"]
    assert "target_cluster_size_hint is not set" in run(*check[:-1], check[-1].replace("k8s", "dns"), code=1)
    assert "leveret.node_name is not set" in run(*check, code=1)
    check += ["--node-name", "rabbit@mq-1.nodes"]
    assert "cluster.cookie_file" in run(*check, code=1)
    (tmp_path / "cookie").touch(0o600)
    (tmp_path / "cookie").write_text("cookie-of-the-test")
    assert "is valid" in run(*check, "--set", f"cluster.cookie_file={tmp_path}/cookie")


@pytest.mark.parametrize("words", (["declare", "q"], ["publish", "q", "body"], ["consume", "q"]), ids=lambda words: words[0])
def test_client_command_says_that_a_port_serves_http(run, launch, words):
    port = free_port()
    with launch("http-port", **{"management.tcp.port": port}) as node:
        ctl(node.start(), "await_startup")
        assert "the port serves HTTP, not AMQP" in run(*words, "--port", port, code=1)
    assert "uses AMQP, not HTTP" in run(*words, "--url", f"http://127.0.0.1:{port}", code=1)
