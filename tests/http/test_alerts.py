"""The packaged alerts, evaluated by a real Prometheus with their minutes shortened."""

import contextlib
import json
import re
import signal
import subprocess
import time

import pika
import pytest
from harness.certificates import openssl
from harness.cluster import ctl, name_of
from harness.doctor import connect
from harness.management import Api, Three
from harness.paths import ROOT
from harness.servers import free_port, have
from harness.switches import missing_tool

pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(900)]

RULES = ROOT / "broker/packaging/leveret-alerts.yml"
# A node diagnoses again after 10 s, and some findings last for doctor's window of 60 s.
DEADLINE_S = 150


@pytest.fixture(autouse=True)
def programs():
    if not have("prometheus") or not have("promtool"):
        missing_tool("Prometheus is not installed")


def shortened(rules):
    """A minute of `for` becomes a second, and one of a range two seconds."""
    rules = re.sub(r"for: (\d+)m", r"for: \1s", rules)
    return re.sub(r"\[(\d+)m\]", lambda minutes: f"[{2 * int(minutes[1])}s]", rules)


class Prometheus:
    """Scrapes the targets that a file lists, as under service discovery."""

    def __init__(self, folder, job):
        self.folder, self.api, self.fired, self.seen = folder, Api(free_port(), None), set(), set()
        (folder / "rules.yml").write_text(shortened(RULES.read_text()))
        jobs = [{"job_name": job, "file_sd_configs": [{"files": ["targets.json"], "refresh_interval": "1s"}]}]
        config = {"global": {"scrape_interval": "1s", "evaluation_interval": "1s"}, "rule_files": ["rules.yml"], "scrape_configs": jobs}
        (folder / "prometheus.yml").write_text(json.dumps(config))
        self.watch([])
        words = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data", f"--web.listen-address=127.0.0.1:{self.api.port}"]
        self.process = subprocess.Popen(["prometheus", *words, "--log.level=warn"])

    def close(self):
        self.process.kill()
        self.process.wait()

    def watch(self, listeners):
        fresh = self.folder / "targets.new"
        fresh.write_text(json.dumps([{"targets": [f"127.0.0.1:{listener.port}" for listener in listeners]}]))
        fresh.rename(self.folder / "targets.json")

    def firing(self):
        """Each alert's name without its prefix, its node, the kind of its finding, and its queue."""
        found = set()
        for alert in self.api.eventually("/v1/alerts", bool)["data"]["alerts"]:
            labels = alert["labels"]
            if alert["state"] == "firing":
                assert labels.get("rabbitmq_node", "") in alert["annotations"]["summary"] and "<" not in alert["annotations"]["summary"]
                assert labels.get("queue", "") in alert["annotations"]["summary"]
                self.fired.add(labels["alertname"])
                found.add(" ".join(labels[name] for name in ("alertname", "rabbitmq_node", "kind", "queue") if name in labels).removeprefix("Leveret"))
        self.seen |= found
        return found

    def expect(self, *alerts, meanwhile=lambda: None):
        """Waits until exactly these alerts fire."""
        deadline = time.monotonic() + DEADLINE_S
        while (firing := self.firing()) != set(alerts):
            assert time.monotonic() < deadline, firing
            meanwhile()
            time.sleep(0.5)

    def await_nodes(self, count):
        self.api.eventually("/v1/query?query=leveret_doctor_timestamp_seconds", lambda answer: len(answer["data"]["result"]) == count)


def certify(folder, days):
    files = ("-key", folder / "server.key", "-out", folder / "server.new")
    openssl("req", "-x509", "-subj", "/CN=localhost", "-days", days, *files)
    (folder / "server.new").rename(folder / "server.pem")


@pytest.fixture
def cluster(pytestconfig, tmp_path):
    """Three nodes, of which the second has a certificate, and the third takes backups."""
    openssl("ecparam", "-name", "prime256v1", "-genkey", "-out", tmp_path / "server.key")
    certify(tmp_path, 365)
    tls = {"listeners.ssl.default": f"127.0.0.1:{free_port()}", "ssl_options.certfile": tmp_path / "server.pem", "ssl_options.keyfile": tmp_path / "server.key"}
    with contextlib.closing(Three(pytestconfig.getoption("--binary"), tmp_path / "cluster", **{"cluster.queue_groups": 1})) as nodes:
        nodes.nodes[1].settings |= tls
        nodes.nodes[2].settings["leveret.backup.interval"] = "1h"
        yield nodes


def log_in(node, password):
    with contextlib.suppress(pika.exceptions.AMQPConnectionError):
        pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", node.port, credentials=pika.PlainCredentials("guest", password))).close()


def test_promtool_accepts_the_rules_with_their_real_durations(tmp_path):
    subprocess.run(["promtool", "check", "rules", RULES], check=True)
    node = 'job="leveret",instance="a"'

    def case(up, failed, firing):
        """One sample a minute. `firing` is the number of alerts at each minute from the fifth on."""
        series = {f"up{{{node}}}": up, f"rabbitmq_auth_attempts_failed_total{{{node}}}": failed}
        counts = [
            {"expr": 'count(ALERTS{alertstate="firing"}) or vector(0)', "eval_time": f"{minute}m", "exp_samples": [{"labels": "{}", "value": count}]}
            for minute, count in enumerate(firing, 5)
        ]
        return {"interval": "1m", "input_series": [{"series": name, "values": values} for name, values in series.items()], "promql_expr_test": counts}

    cases = [
        # A restart of a minute, and a person who mistypes a password three times.
        case("1x4 0 1x20", "0x4 3x20", [0] * 15),
        case("1x4 0x20", "0x25", [0, 0, 1, 1]),
        case("1x25", "0x4 1+1x20", [0, 0, 0, 0, 0, 1, 1]),
    ]
    (tmp_path / "cases.yml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": cases}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "cases.yml"], check=True)


def test_queue_and_backup_alerts_fire_within_their_minutes_and_once_for_each_cause(tmp_path):
    node, queue = 'job="leveret",instance="a"', 'job="leveret",vhost="/",queue="q"'

    def watched(instance="a", **values):
        names = {"ready": "messages_ready", "consumers": "consumers", "deliveries": "deliveries_total", "age": "oldest_message_age_seconds"}
        return {f'leveret_watched_queue_{names[name]}{{{queue},instance="{instance}"}}': text for name, text in values.items()}

    def case(series, firing):
        """Four samples a minute. `firing` has the names of the alerts at some minutes."""
        series = {f"up{{{node}}}": "1x200", **series}
        checks = [
            {
                "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": f'{{alertname="Leveret{name}"}}', "value": 1} for name in names.split()],
            }
            for minute, names in firing.items()
        ]
        return {"interval": "15s", "input_series": [{"series": name, "values": values} for name, values in series.items()], "promql_expr_test": checks}

    never = dict.fromkeys(range(40), "")
    waiting = {"ready": "5x200", "deliveries": "9x200", "age": "0+15x200"}
    daily = {f"leveret_backup_interval_seconds{{{node}}}": "86400x200"}
    cases = {
        "dead worker": case(watched(consumers="0x200", **waiting), {1: "", 2: "QueueWithoutConsumer", 20: "QueueWithoutConsumer"}),
        "hung worker": case(watched(consumers="1x200", **waiting), {4: "", 6: "QueueAgeing"}),
        "new leader": case(
            watched(ready="5x4 stale", consumers="0x4 stale") | watched("b", ready="_x5 5x200", consumers="_x5 0x200"), {2: "QueueWithoutConsumer"}
        ),
        "worker restarts for a minute": case(watched(ready="5x4 stale", consumers="0x4 stale", age="0+15x4 stale"), never),
        "polling worker": case(watched(ready="5x200", consumers="0x200", deliveries="0+1x200", age="60x200"), never),
        "tasks of three minutes": case(watched(ready="0x200", consumers="1x200", age="0+15x11 " * 17), never),
        "backlog drains": case(watched(ready="5x200", consumers="1x200", age="9000-15x200"), never),
        "stuck letters": case(
            watched(consumers="1x200", **waiting) | {f'leveret_queue_messages_stuck{{{labels}}}': "1x200" for labels in (node, f'{queue},instance="a"')},
            {1: "", 2: "QueueMessagesStuck", 20: "QueueMessagesStuck"},
        ),
        "backup is due": case(daily | {f"leveret_backup_age_seconds{{{node}}}": "86400+15x200"}, never),
        "backup is old": case(daily | {f"leveret_backup_age_seconds{{{node}}}": "129600+15x200"}, {29: "", 31: "BackupOld"}),
        "no backup": case(daily, {29: "", 31: "BackupOld"}),
    }
    tests = [{"name": name, **test} for name, test in cases.items()]
    (tmp_path / "cases.yml").write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": "15s", "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "cases.yml"], check=True)


def test_each_alert_fires_and_clears_and_a_healthy_day_has_none(cluster, tmp_path):
    first, second, third = cluster.nodes
    one, two, three = map(name_of, cluster.nodes)
    with contextlib.closing(Prometheus(tmp_path, "leveret")) as prometheus:
        expect = prometheus.expect
        expect("NotScraped")
        prometheus.watch(cluster.metrics)
        expect(*(f"NodeDown 127.0.0.1:{listener.port}" for listener in cluster.metrics))
        cluster.start()
        expect()
        prometheus.await_nodes(3)

        # This outlasts the longest `for`. It has unroutable events, expired messages, a parked dead letter and a mistyped password.
        prometheus.seen.clear()
        client, end = connect(first), time.monotonic() + 50
        client.declare("jobs", durable=True)
        client.declare("news", exclusive=True, arguments={"x-message-ttl": 0})
        client.declare("parked", durable=True)
        client.declare("retry", durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "parked"})
        client.put("retry", b"failed")
        log_in(second, "typo")
        while time.monotonic() < end:
            for queue in "jobs", "news", "nowhere":
                client.put(queue, b"work")
            client.get("jobs")
            log_in(second, "guest")
            prometheus.firing()
            time.sleep(0.5)
        assert prometheus.seen == set()

        worker = connect(second)
        client.put("jobs", b"held")
        worker.consume("jobs")
        expect("QueueAgeing jobs")
        worker.wire.sock.close()
        client.declare("stuck", durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "missing"})
        client.put("stuck", b"letter")
        expect("QueueWithoutConsumer jobs", "QueueMessagesStuck stuck")
        for queue in "jobs", "stuck":
            client.delete(queue)
        client.wire.sock.close()

        backups = third.data_dir / "backups"
        backups.rename(tmp_path / "backups")
        backups.touch()
        expect(f"BackupOld {three}")
        backups.unlink()

        certify(tmp_path, 9)
        ctl(third, "set_vm_memory_high_watermark", "absolute", "1")
        expect(f"CertificateExpires {two}", f"MemoryAlarm {three}")
        certify(tmp_path, 365)
        ctl(third, "set_vm_memory_high_watermark", "0.6")
        ctl(third, "set_disk_free_limit", "1000000GB")
        expect(f"DiskAlarm {three}")
        ctl(third, "set_disk_free_limit", "1MB")

        ctl(first, "set_vhost_limits", '{"max-queues": 1}')
        expect(f"LastingWarning {one} limit_reached")
        ctl(first, "clear_vhost_limits")
        expect(f"LoginsFailing {two}", f"SeriousFinding {one} clients_refused", meanwhile=lambda: log_in(second, "wrong"))
        expect(meanwhile=lambda: log_in(second, "guest"))

        # A hung peer delays the others' diagnoses, and must not delay their scrapes.
        prometheus.seen.clear()
        third.signal(signal.SIGSTOP)
        expect(f"NodeDown {three}")
        second.kill()
        expect(f"NodeDown {three}", f"NodeDown {two}", f"NoMajority {one}")
        assert f"NodeDown {one}" not in prometheus.seen
        cluster.kill()
        expect(f"NodeDown {three}", f"NodeDown {two}", f"NodeDown {one}")
        cluster.start()
        expect()

        for _ in range(3):
            third.kill()
            prometheus.await_nodes(2)
            third.start()
            prometheus.await_nodes(3)
        expect(f"NodeRestarting {three}")
        expect()
        assert prometheus.fired == set(re.findall(r"alert: (\w+)", RULES.read_text()))
        assert {rule["health"] for rule in prometheus.api.get("/v1/rules").json["data"]["groups"][0]["rules"]} == {"ok"}


def test_node_that_is_no_target_any_more_is_reported_by_its_peers(cluster, tmp_path):
    cluster.start()
    with contextlib.closing(Prometheus(tmp_path, "pods")) as prometheus:
        prometheus.watch(cluster.metrics)
        prometheus.await_nodes(3)
        prometheus.watch(cluster.metrics[:2])
        prometheus.await_nodes(2)
        cluster.nodes[2].kill()
        prometheus.expect(f"NodeDown {name_of(cluster.nodes[2])}")
        cluster.kill()
        prometheus.watch([])
        prometheus.expect("NotScraped")
