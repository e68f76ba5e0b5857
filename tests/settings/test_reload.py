"""A running node takes a changed configuration, whole or not at all."""

import http.client
import json
import os
import re
import signal
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from harness.certificates import expired
from harness.cluster import ctl, rows
from harness.federation import until
from harness.logins import code, listens, service_settings, web_service
from harness.management import Api
from harness.mqtt_wire import MqttWire
from harness.servers import free_port
from wire import DEADLINE_S, PROTOCOL_HEADER, Refused, Wire

pytestmark = pytest.mark.leveret_only

PACKAGING = Path(__file__).resolve().parents[2] / "broker/packaging"
# The key that opens a listener of each kind.
PORT_KEYS = {
    "amqp": "listeners.tcp.other",
    "mqtt": "mqtt.listeners.tcp.1",
    "stomp": "stomp.listeners.tcp.1",
    "stream": "stream.listeners.tcp.1",
    "http/web-amqp": "web_amqp.tcp.port",
    "http/web-mqtt": "web_mqtt.tcp.port",
    "http/web-stomp": "web_stomp.tcp.port",
    "http": "management.tcp.port",
    "http/prometheus": "prometheus.tcp.port",
}
WITH_HTTP = {"management.tcp": None, "prometheus.tcp": None}


def on(ports):
    """The settings for listeners on `ports`, by their kinds."""
    keys = {PORT_KEYS[kind]: port for kind, port in ports.items()}
    return {key: port if key.endswith(".port") else f"127.0.0.1:{port}" for key, port in keys.items()}


def status(node):
    return json.loads(ctl(node, "status", "--formatter", "json"))


def listeners(node):
    return {(it["protocol"], it["port"]) for it in status(node)["listeners"]}


def round_trip(wire, body=b"hello"):
    channel = wire.channel()
    queue = channel.declare(exclusive=True).queue
    channel.confirm()
    channel.put(queue, body)
    assert channel.bodies(queue) == [body]


def is_admitted(port):
    with socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S) as client:
        try:
            client.sendall(PROTOCOL_HEADER)
            return client.recv(1) != b""
        except ConnectionError:
            return False


def test_result_names_each_changed_key_and_no_value(reloadable):
    assert "No key has changed" in ctl(reloadable, "reload_config")
    changes = {"heartbeat": 7, "default_pass": "a-secret", "journal.sync_interval_ms": 9, "num_acceptors.tcp": 3}
    waiting = ["default_pass", "journal.sync_interval_ms"]
    result = reloadable.reload(changes)
    assert [result[it] for it in ("applied", "need_restart", "ignored")] == [["heartbeat"], waiting, ["num_acceptors.tcp"]]
    in_effect = ctl(reloadable, "environment")
    assert re.search(r"heartbeat\W+7\b", in_effect) and re.search(r"sync_interval_ms\W+200\b", in_effect)
    # The keys that wait for a restart are named until then.
    again = ctl(reloadable, "reload_config")
    assert "Not applied until the node restarts:\n  default_pass\n  journal.sync_interval_ms\n" in again
    assert "heartbeat" not in again and "a-secret" not in again + reloadable.log()
    result = reloadable.reload({})
    assert (result["applied"], result["need_restart"]) == (["heartbeat"], [])


def test_shorter_consumer_timeout_applies_to_a_delivery_in_flight(reloadable):
    with closing(Wire.opened(reloadable.address())) as wire:
        channel = wire.channel()
        queue = channel.declare(exclusive=True).queue
        channel.publish("", queue, b"held")
        channel.consume(queue)
        channel.deliveries(1)
        reloadable.reload({"consumer_timeout": 100})
        with pytest.raises(Refused, match="timed out"):
            channel.next()


def test_link_without_a_target_in_conf_d_is_an_error(pytestconfig, tmp_path):
    (tmp_path / "conf.d").mkdir()
    (config := tmp_path / "leveret.conf").touch()
    command = [pytestconfig.getoption("--binary"), "config", "check", "--config", config]
    for name, is_error in [(".#editor.conf", False), ("tls.conf", True)]:
        (tmp_path / "conf.d" / name).symlink_to("gone")
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert (result.returncode != 0, name in result.stdout + result.stderr) == (is_error, is_error)


def test_sighup_during_the_start_does_not_end_the_node(pytestconfig, tmp_path):
    # The node waits for this file's content before it listens for signals.
    os.mkfifo(config := tmp_path / "leveret.conf")
    with subprocess.Popen([pytestconfig.getoption("--binary"), "server", "--config", config], stderr=subprocess.PIPE, text=True) as node:
        with config.open("w") as file:
            node.send_signal(signal.SIGHUP)
            file.write("no_such_key = 1\n")
        assert "no_such_key" in node.stderr.read()


def test_sighup_reloads_and_logs_the_keys(reloadable):
    port = free_port()
    reloadable.write({**on({"amqp": port}), "cluster_name": "other"})
    reloadable.signal(signal.SIGHUP)
    until(lambda: re.search("changed keys need a restart.*cluster_name", reloadable.log()), "the reload is logged")
    assert re.search("reloaded the configuration.*listeners.tcp.other", reloadable.log())
    reloadable.open(port).close()
    reloadable.write({"heartbeet": 1})
    reloadable.signal(signal.SIGHUP)
    until(lambda: re.search("cannot reload the configuration.*heartbeet", reloadable.log()), "the refusal is logged")
    reloadable.open(port).close()


def test_reload_command_of_the_unit_fails_for_an_invalid_file(reloadable):
    [line] = re.findall("^ExecReload=/usr/bin/leveret (.+)$", (PACKAGING / "leveret.service").read_text(), re.MULTILINE)
    command = [reloadable.binary, *line.replace("/var/lib/leveret", str(reloadable.data_dir)).split()]
    for value, exit_code, text in [(9, 0, "Applied:\n  heartbeat"), ("soon", 65, "leveret.conf:3")]:
        reloadable.write({"heartbeat": value})
        done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert done.returncode == exit_code and text in done.stdout + done.stderr


def test_listeners_of_every_protocol_open_move_and_close(reloadable):
    first, second = ({kind: free_port() for kind in PORT_KEYS} for _ in range(2))
    own = ("amqp", reloadable.port)
    reloadable.reload({**WITH_HTTP, **on(first)})
    assert listeners(reloadable) == {own, *first.items()}
    amqp = reloadable.open(first["amqp"])
    mqtt = MqttWire(SimpleNamespace(host="127.0.0.1", ports=first), "reloaded")
    reloadable.reload({**WITH_HTTP, **on(second)})
    assert listeners(reloadable) == {own, *second.items()}
    assert all(map(listens, second.values())) and not any(map(listens, first.values()))
    assert Api(second["http"]).get("/overview").status == 200
    round_trip(amqp)
    mqtt.ping()
    reloadable.reload({})
    assert listeners(reloadable) == {own} and not any(map(listens, second.values()))
    # Only a protocol that is turned off ends its connections.
    mqtt.await_close()
    round_trip(amqp)
    amqp.close()


def test_two_protocols_swap_their_ports(reloadable):
    one, other = free_port(), free_port()
    reloadable.reload(on({"amqp": one, "stomp": other}))
    reloadable.reload(on({"amqp": other, "stomp": one}))
    assert {("amqp", other), ("stomp", one)} < listeners(reloadable)
    reloadable.open(other).close()


def test_port_that_stays_refuses_no_client_during_reloads(reloadable):
    is_done = threading.Event()

    def connect():
        while True:
            reloadable.open().close()
            if is_done.is_set():
                return

    with ThreadPoolExecutor() as pool:
        client = pool.submit(connect)
        try:
            for limit in range(100, 105):
                reloadable.reload({"connection_max": limit, **on({"amqp": free_port()})})
        finally:
            is_done.set()
        client.result()


def test_failed_reload_changes_nothing(reloadable, tmp_path):
    kept, new = free_port(), free_port()
    reloadable.reload(on({"amqp": kept}))
    before, log = listeners(reloadable), tmp_path / "new.log"
    valid = {"heartbeat": 7, "vm_memory_high_watermark.absolute": 1, "log.file": log, **on({"amqp": free_port(), "mqtt": new})}
    (tmp_path / "text").write_text("no certificate")
    with socket.create_server(("127.0.0.1", 0)) as taken, socket.create_server(("127.0.0.2", kept)):
        for fault, error in [
            ({"heartbeet": 1}, "unknown key"),
            ({"credential_validator.regexp": "("}, "credential_validator.regexp"),
            ({"management.path_prefix": "/{a"}, "management.path_prefix"),
            ({"log.file": tmp_path / "text/log"}, "cannot open the log file"),
            ({"listeners.ssl.1": "127.0.0.1:0", "ssl_options.certfile": tmp_path / "text"}, "TLS"),
            ({"management.tcp": None, **on({"http": taken.getsockname()[1]})}, "cannot listen"),
            # The node must give up its own socket on this port before it finds the address taken.
            ({"stomp.listeners.tcp.1": f"127.0.0.2:{kept}"}, "cannot listen"),
        ]:
            assert error in reloadable.refusal({**valid, **fault})
            assert listeners(reloadable) == before and not listens(new)
            wire = Wire.tuned(reloadable.address(kept))
            assert wire.tune.heartbeat == 60
            wire.sock.close()
    assert status(reloadable)["alarms"] == [] and log.read_text() == ""


def test_stopped_node_checks_new_ports_and_opens_them_when_it_starts(reloadable):
    port = free_port()
    ctl(reloadable, "stop_app")
    try:
        with socket.create_server(("127.0.0.1", port)):
            assert "cannot listen" in reloadable.refusal(on({"amqp": port}))
        reloadable.reload(on({"amqp": port}))
        assert not listens(port) and not listens(reloadable.port)
    finally:
        ctl(reloadable, "start_app")
    reloadable.open(port).close()


def test_expired_certificate_does_not_replace_a_valid_one(reloadable, authority):
    valid, key = authority.server()
    tls = {"listeners.ssl.1": f"127.0.0.1:{free_port()}", "ssl_options.certfile": valid, "ssl_options.keyfile": key}
    reloadable.reload(tls)
    old, key = expired(authority)
    assert "expired" in reloadable.refusal({**tls, "ssl_options.certfile": old, "ssl_options.keyfile": key})


def test_trusted_proxies(reloadable):
    class Proxied(Wire):
        @classmethod
        def dialled(cls, broker):
            wire = super().dialled(broker)
            wire.send_raw(b"PROXY TCP4 192.0.2.7 192.0.2.1 4711 5672\r\n")
            return wire

    def seen_from(changes):
        reloadable.reload({"loopback_users": "none", **changes})
        with closing(Proxied.opened(reloadable.address())):
            return {row["peer_host"] for row in rows(reloadable, "list_connections", "peer_host")}

    assert "192.0.2.7" not in seen_from({})
    assert "192.0.2.7" in seen_from({"leveret.proxy_protocol.trusted.1": "127.0.0.1"})
    reloadable.reload({})
    assert code(lambda: Proxied.opened(reloadable.address())) == 403


def test_limits_reach_open_connections(reloadable):
    wire = reloadable.open()
    round_trip(wire, bytes(2000))
    reloadable.reload({"max_message_size": 1000, "consumer_max_per_channel": 0, "heartbeat": 7})
    assert code(lambda: round_trip(wire, bytes(2000))) == 406
    channel = wire.channel()
    assert code(lambda: channel.consume(channel.declare(exclusive=True).queue)) == 530
    later = Wire.tuned(reloadable.address())
    assert later.tune.heartbeat == 7
    later.sock.close()


def test_new_connection_limit_counts_the_open_connections_of_all_protocols(reloadable):
    port = free_port()
    reloadable.reload(on({"mqtt": port}))
    mqtt = MqttWire(SimpleNamespace(host="127.0.0.1", ports={"mqtt": port}), "counted")
    reloadable.reload({**on({"mqtt": port}), "connection_max": 1})
    assert not is_admitted(reloadable.port)
    mqtt.ping()
    mqtt.leave()
    until(lambda: is_admitted(reloadable.port), "the slot is free")


@pytest.mark.parametrize(("key", "value"), [("vm_memory_high_watermark.absolute", 1), ("disk_free_limit.absolute", "1000000GB")])
def test_watermarks(reloadable, key, value):
    reloadable.reload({key: value})
    assert len(status(reloadable)["alarms"]) == 1
    reloadable.reload({})
    assert status(reloadable)["alarms"] == []


def test_watermark_from_a_command_stays_until_its_key_changes(reloadable):
    ctl(reloadable, "set_vm_memory_high_watermark", "absolute", "3000000000")
    reloadable.reload({"disk_free_limit.absolute": 1000})
    assert status(reloadable)["vm_memory_high_watermark_limit"] == 3_000_000_000
    reloadable.reload({"vm_memory_high_watermark.absolute": 2_000_000_000})
    assert status(reloadable)["vm_memory_high_watermark_limit"] == 2_000_000_000


def test_log_changes_its_file_format_and_level(reloadable, tmp_path):
    def log_threads():
        names = Path(f"/proc/{reloadable.pid()}/task").glob("*/comm")
        return subprocess.run(["cat", *names], capture_output=True, check=False).stdout.split().count(b"log")

    first, second = tmp_path / "first.log", tmp_path / "second.log"
    # Nothing listens on the port of syslog, so that output retries until it is replaced.
    syslog = {"log.syslog": "true", "log.syslog.transport": "tcp", "log.syslog.ip": "127.0.0.1", "log.syslog.port": free_port()}
    reloadable.reload({"log.file": first, "log.file.formatter": "json", **syslog})
    until(lambda: "reloaded the configuration" in first.read_text(), "the file has the result")
    assert json.loads(first.read_text().splitlines()[0])["level"]
    reloadable.reload({"log.file": second, "log.file.level": "warning"})
    reloadable.open().close()
    assert code(lambda: reloadable.open(user="nobody")) == 403
    until(lambda: "nobody" in second.read_text(), "the file has the warning")
    assert "INFO" not in second.read_text() and "nobody" not in first.read_text()
    if Path("/proc/self").exists():
        until(lambda: log_threads() == 2, "the threads of the previous outputs have ended")


def test_log_exchange(reloadable):
    reloadable.reload({"log.exchange": "true"})
    until(lambda: "amq.rabbitmq.log" in ctl(reloadable, "list_exchanges"), "the exchange exists")
    with closing(reloadable.open()) as wire:
        channel = wire.channel()
        queue = channel.declare(exclusive=True).queue
        channel.bind(queue, "amq.rabbitmq.log", "#")
        code(lambda: reloadable.open(user="a-stranger"))
        until(lambda: any(b"a-stranger" in line for line in channel.bodies(queue)), "the line is published")


def test_login_backends(reloadable):
    def log_in():
        return reloadable.open(user="ann", password="external")

    assert code(log_in) == 403
    verdict = ["allow"]
    with web_service(lambda _: (200, verdict[0])) as url:
        reloadable.reload({"auth_backends.1": "internal", "auth_backends.2": "http", **service_settings(url)})
        wire = log_in()
        round_trip(wire)
        [warning] = reloadable.reload({})["warnings"]
        assert code(log_in) == 403
        # The open connection keeps its backend, which can still end its access.
        round_trip(wire)
        verdict[0] = "deny"
        ctl(reloadable, "clear_auth_backend_cache")
        until(lambda: "ann" not in ctl(reloadable, "list_connections", "user"), "the connection is closed")
    wire = reloadable.open()
    ctl(reloadable, *re.findall("`leveret ctl (.+)`", warning)[0].split())
    assert code(wire.channel) == 320


def test_open_http_connection_follows_a_reload(reloadable):
    port = free_port()
    settings = {"prometheus.tcp": None, **on({"http/prometheus": port})}
    reloadable.reload(settings)
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as client:

        def get(path):
            client.request("GET", path)
            answer = client.getresponse()
            answer.read()
            return answer.status

        assert get("/metrics") == 200
        first = client.sock
        reloadable.reload({**settings, "prometheus.path": "/other", "prometheus.authentication.enabled": "true"})
        assert (get("/metrics"), get("/other"), client.sock) == (404, 401, first)
