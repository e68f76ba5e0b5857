"""The log's rotation, categories, syslog and exchange, and the warnings about settings that do less than they say."""

import gzip
import json
import os
import re
import socket
import ssl
import subprocess

import pika
import pytest
from harness.cluster import ctl
from harness.federation import channel_to, take, until
from harness.management import DEADLINE_S

pytestmark = pytest.mark.leveret_only


def visit(node, name="visitor"):
    pika.BlockingConnection(pika.ConnectionParameters(node.host, node.port, client_properties={"connection_name": name})).close()


@pytest.mark.parametrize("count, suffix", [(2, ""), (2, ".gz"), (0, "")])
def test_file_is_rotated_by_size_and_keeps_the_last_lines(launch, tmp_path, count, suffix):
    rotation = {"size": 2000, "count": count, "compress": bool(suffix)}
    with launch("size", **{"log.file": tmp_path / "log", **{f"log.file.rotation.{key}": value for key, value in rotation.items()}}).start() as node:
        for number in range(40):
            visit(node, f"visitor{number}")
        node.stop()
    old = [tmp_path / f"log.{number}{suffix}" for number in reversed(range(count))]
    assert set(tmp_path.iterdir()) == {*old, tmp_path / "log"}
    parts = [gzip.decompress(path.read_bytes()) if suffix else path.read_bytes() for path in old] + [(tmp_path / "log").read_bytes()]
    assert all(part.endswith(b"\n") and len(part) - len(part.splitlines()[-1]) <= 2000 for part in parts)
    numbers = [int(number) for number in re.findall(rb"opened.*visitor(\d+)", b"".join(parts))]
    assert numbers == list(range(40 - len(numbers), 40)) and len(numbers) >= 3 * count


def test_file_of_an_earlier_day_is_rotated(launch, tmp_path):
    (tmp_path / "log").write_text("yesterday\n")
    os.utime(tmp_path / "log", (1e9, 1e9))
    with launch("date", **{"log.file": tmp_path / "log", "log.file.rotation.date": "$D0"}).start() as node:
        until((tmp_path / "log.0").exists, "the file is rotated")
        node.stop()
    assert max(tmp_path.iterdir()).read_text() == "yesterday\n"


def test_rotation_keeps_other_files_and_the_mode(launch, tmp_path):
    for name in "log", "log.0", "log.1":
        (tmp_path / name).write_text(f"{name}\n" * 300_000)
    (tmp_path / "log").chmod(0o600)
    with launch("rotating", **{"log.file": tmp_path / "log", "log.file.rotation.size": 1_000_000, "log.file.rotation.count": 1}).start() as node:
        visit(node)
        until(lambda: subprocess.call(["grep", "-qs", "visitor", tmp_path / "log"]) == 0, "the connection is logged")
    assert (tmp_path / "log.0").read_text()[:4] == "log\n" and (tmp_path / "log.1").exists()
    assert (tmp_path / "log").stat().st_mode & 0o777 == 0o600


def test_categories_have_their_own_files_and_levels(launch, tmp_path):
    settings = {"log.dir": tmp_path, "log.connection.file": "connections", "log.connection.level": "error", "log.channel.level": "debug", "log.queue.file": "new/queues"}
    with launch("categories", **settings).start() as node:
        visit(node, "unseen")
        with pytest.raises(pika.exceptions.ChannelClosedByBroker):
            channel_to(node.url()).basic_get("missing")
        until(lambda: "closing a channel" in node.log(), "the channel's warning is logged")
        ctl(node, "set_log_level", "info")
        visit(node)
        until(lambda: "visitor" in (tmp_path / "connections").read_text(), "the connection is logged")
        assert not re.search("opened.*unseen|closing a channel", (tmp_path / "connections").read_text())
        assert "connection opened" not in node.log() and (tmp_path / "new/queues").exists()


def to_syslog(listener, **more):
    listener.settimeout(DEADLINE_S)
    keys = {"ip": "127.0.0.1", "port": listener.getsockname()[1], **more}
    return {"log.syslog": "true", **{f"log.syslog.{key}": value for key, value in keys.items()}}


def test_syslog_gets_one_datagram_for_each_line(launch):
    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind(("127.0.0.1", 0))
        with launch("udp", **to_syslog(listener, facility="audit", identity="my broker")).start() as node:
            visit(node, "visitor\n<0>forged")
            while b"visitor" not in (message := listener.recv(65536)):
                pass
            assert re.fullmatch(rb"<110>\w{3} [ \d]\d [\d:]{8} \S+ my_broker\[\d+\]: connection opened .*forged.*", message)


@pytest.mark.parametrize("transport", ["tcp", "tls"])
def test_syslog_stream_waits_for_its_server_and_reconnects(launch, authority, transport):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.server())
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        settings = to_syslog(listener, transport=transport.replace("tls", "ssl"), protocol="rfc5424", formatter="json", **{"ssl_options.cacertfile": authority.pem})
        with launch(transport, **settings).start() as node:
            until(lambda: "cannot send the log to syslog" in node.log(), "the node has tried to connect")
            listener.listen()
            for name in "visitor1", "visitor2":
                # The write that discovers a closed connection may be lost.
                visit(node, "other")
                visit(node, name)
                accepted, _ = listener.accept()
                accepted.settimeout(DEADLINE_S)
                with context.wrap_socket(accepted, server_side=True) if transport == "tls" else accepted as stream, stream.makefile("rb") as reader:
                    message = b""
                    while name.encode() not in message:
                        length = b""
                        while (digit := reader.read(1)).isdigit():
                            length += digit
                        message = reader.read(int(length))
                    assert json.loads(re.fullmatch(rb"<30>1 \S+Z \S+ rabbitmq-server \d+ - - (.*)", message)[1])["fields"]["client"] == name


def test_log_exchange_routes_lines_by_level(launch):
    with launch("exchange", **{"log.exchange": "true"}).start() as node:
        channel = channel_to(node.url())
        channel.queue_declare("lines")
        channel.queue_bind("lines", "amq.rabbitmq.log", "info")
        # A log line in such a cycle would cause one warning after another.
        channel.queue_declare("cycle", arguments={"x-max-length": 0, "x-dead-letter-exchange": ""})
        channel.queue_bind("lines", "amq.rabbitmq.log", "warning")
        channel.basic_publish("", "cycle", b"")
        until(lambda: "dead-letter cycle" in node.log(), "the cycle is logged")
        visit(node)
        while b"visitor" not in (got := take(channel, "lines"))[2]:
            assert b"dead-letter cycle" not in got[2]
        assert b" [info] connection opened" in got[2] and got[1].content_type == "text/plain" and "@" in got[1].headers["node"]
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="internal"):
            channel.basic_publish("amq.rabbitmq.log", "info", b"forged")


@pytest.mark.parametrize("setting, warning", [
    ("background_gc_enabled = true\nnum_acceptors.tcp = 9\nlog.journald = false\nmanagement.cors.allow_origins.1 = *", "Warnings: none"),
    ("max_message_size = 536870912", "counts as 251658240 bytes"),
    ("management.tcp.max_connections = infinity", "counts as 256 connections"),
    ("quorum_queue.initial_cluster_size = 2", "counts as 3"),
    ("cluster_partition_handling = autoheal", "counts as `pause_minority`"),
    ("management.http_log_dir = /x", "`management.http_log_dir` has no effect"),
    ("log.file.rotation.size = 1000", "no log file"),
    ("log.file = x\nlog.file.rotation.date = $D0\nconnection_max = 100", "Warnings: none"),
    ("connection_max = 4000000000", "open-file limit"),
])
def test_config_check_warns_and_passes(pytestconfig, tmp_path, setting, warning):
    (tmp_path / "rabbitmq.conf").write_text(setting)
    options = ["--config", tmp_path / "rabbitmq.conf", "--data-dir", tmp_path / "data"]
    report = subprocess.check_output([pytestconfig.getoption("--binary"), "config", "check", *options], text=True)
    assert warning in report[report.index("Warnings:"):]


@pytest.mark.parametrize("setting", [
    "log.file.rotation.count = many",
    "log.conection.file = x",
    "management.cors.allow_origin.1 = x",
    "log.syslog.transport = quic",
    *(f"{key} = {value}" for value in ("$D99", "$(UNSET)")
      for key in ("log.file.rotation.date", "log.exchange", "log.syslog.level", "management.cors.max_age", "quorum_queue.initial_cluster_size")),
])
def test_config_check_names_a_bad_key_or_value_and_fails(pytestconfig, tmp_path, setting):
    (tmp_path / "rabbitmq.conf").write_text(setting)
    options = ["--config", tmp_path / "rabbitmq.conf", "--data-dir", tmp_path / "data"]
    done = subprocess.run([pytestconfig.getoption("--binary"), "config", "check", *options], capture_output=True, text=True, check=False)
    assert done.returncode == 1 and f"`{setting.split()[0]}" in done.stderr, done
