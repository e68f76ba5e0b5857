"""`doctor --production`, the short `cluster_status`, and the metrics of findings and certificates."""

import contextlib
import json
import re
import subprocess
import time

import pytest
from harness.certificates import openssl
from harness.cluster import Cluster, ctl, name_of, status
from harness.doctor import connect, paste
from harness.federation import until
from harness.management import Api, start
from harness.paths import ROOT
from harness.scrape import scrape, total
from harness.servers import free_port

pytestmark = pytest.mark.leveret_only

PASSWORD = "6f1d0c9a7be24835"


def tls_settings(folder, days):
    certificate, key = folder / "server.pem", folder / "server.key"
    openssl("req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=localhost", "-days", days, "-keyout", key, "-out", certificate)
    return {"listeners.ssl.default": f"127.0.0.1:{free_port()}", "ssl_options.certfile": certificate, "ssl_options.keyfile": key}


def checklist(node, code=69):
    report = ctl(node, "doctor", "--production", "--formatter", "json", code=code)
    return {check["name"]: check["fault"] for check in json.JSONDecoder().raw_decode(report)[0]["checklist"]}


def failed(node, severity, code=69):
    return {name: fault["summary"] for name, fault in checklist(node, code).items() if fault and fault["severity"] == severity}


def test_first_try_is_not_ready_and_each_remedy_ends_its_fault(launch, tmp_path):
    node, api, metrics = start(launch)
    with node:
        assert ctl(node, "--quiet", "doctor", "--production", code=69).startswith("Not ready for production.")
        assert set(failed(node, "serious")) == {"nodes", "administrator", "no_guest", "tls"}
        rows = re.findall(r"^\| (`.*?`) \|", (ROOT / "docs/reference/findings.md").read_text().partition("## Checks for production")[2], re.MULTILINE)
        assert set(checklist(node)) == set(re.findall(r"\w+", " ".join(rows)))
        before = set(failed(node, "warning"))
        assert "metrics" in before
        scrape(metrics)

        api.put("/users/watcher", {"password": "watcher", "tags": "monitoring"})
        assert "'watcher'" in failed(node, "serious")["passwords"]
        request = {"v": 1, "verb": "doctor", "options": {"production": "true"}}
        assert "as an administrator" in api.user("watcher", "watcher").post("/ctl", request).json["error"]["text"]

        api.put("/vhosts/other")
        api.put("/queues/other/scratch", {"durable": False})
        client = connect(node).wire.channel()
        for queue in "careless", "greedy":
            client.declare(queue, durable=True)
            client.consume(queue, no_ack=queue == "careless")
        client.publish("", "nowhere", b"")
        client.declare(exclusive=True)
        expected = {
            "application_users": "'guest'",
            "vhost_limits": "'other'",
            "durable_queues": "'scratch' in vhost 'other'.",
            "confirms": "'guest' in vhost '/'.",
            "manual_acks": ": 'careless' in vhost '/'.",
            "prefetch": ": 'greedy' in vhost '/'.",
            "bounded_queues": "'scratch'",
            "delivery_limits": "'greedy'",
            "backup": "No backup",
        }
        warnings = failed(node, "warning")
        assert set(warnings) == before - {"metrics"} | set(expected)
        assert all(text in warnings[name] for name, text in expected.items()), warnings

        client.wire.sock.close()
        api.delete("/vhosts/other")
        api.put("/users/app", {"password": PASSWORD, "tags": ""})
        api.put("/permissions/%2F/app", dict.fromkeys(("configure", "write", "read"), ".*"))
        api.put("/policies/%2F/all", {"pattern": "", "definition": {"max-length": 9}})
        careful = connect(node, "app", PASSWORD)
        careful.declare("careful", durable=True, arguments={"x-queue-type": "quorum", "x-delivery-limit": 3, "x-dead-letter-exchange": "amq.fanout"})
        careful.call("basic.qos", prefetch_count=1)
        careful.consume("careful")
        careful.put("greedy", b"job")
        subprocess.run([node.binary, "backup", tmp_path / "backup", "--data-dir", node.data_dir], check=True, timeout=60)
        ctl(node, "close_all_user_connections", "guest", "replaced")
        until(lambda: set(failed(node, "warning")) == before - {"metrics"}, "only the host's warnings remain")


def test_advised_policies_answer_both_checks_keep_the_old_keys_and_drop_nothing(launch):
    node, api, _ = start(launch)
    with node:
        api.put("/policies/%2F/old", {"pattern": "^invoices", "priority": 5, "definition": {"consumer-timeout": 90_000}})
        client = connect(node)
        queues = {"invoices": {}, "it's (idle)": {}, "cache": {"x-overflow": "drop-head"}}
        for queue, arguments in queues.items():
            client.declare(queue, durable=True, arguments=arguments)
            client.put(queue, b"job")
        client.consume("invoices")
        faults = checklist(node)
        bounds, (limit,) = (faults[name]["commands"] for name in ("bounded_queues", "delivery_limits"))
        assert len(bounds) == 2 and limit in bounds and f"$ {limit}\n" in ctl(node, "doctor", "--production", code=69)
        for command in bounds:
            paste(node, command)
        faults = checklist(node)
        # A policy's length limit would make this queue drop messages.
        assert faults["bounded_queues"]["summary"].endswith(": 'cache' in vhost '/'.") and not faults["bounded_queues"]["commands"]
        assert not faults["delivery_limits"]
        listed = json.loads(ctl(node, "list_queues", "name", "messages", "effective_policy_definition", "--formatter", "json"))
        assert {row["name"]: row["messages"] for row in listed} == dict.fromkeys(queues, 1)
        keys = api.get("/queues/%2F/invoices").json["effective_policy_definition"]
        assert (keys["consumer-timeout"], keys["overflow"], keys["delivery-limit"]) == (90_000, "reject-publish", 20)
        ctl(node, "set_vhost_limits", '{"max-bytes": 1000000}')
        assert not checklist(node)["bounded_queues"]


def test_cluster_is_ready_only_if_every_node_is(pytestconfig, tmp_path):
    settings = {"cluster.queue_groups": 1, "default_user": "admin", "default_pass": PASSWORD}
    with contextlib.closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, **settings)) as cluster:
        first, _, last = cluster.nodes
        tls = tls_settings(tmp_path, 365)
        for number, node in enumerate(cluster.nodes, 1):
            host = f"127.0.0.{number}"
            node.settings |= {**tls, "leveret.node_name": f"node{number}@{host}", "listeners.ssl.default": f"127.0.0.1:{free_port()}"}
            node.settings["cluster.listen"] = f"{host}:{cluster.ports[number - 1]}"
            for at, port in enumerate(cluster.ports, 1):
                node.settings[f"cluster_formation.classic_config.nodes.{at}"] = f"node{at}@127.0.0.{at}:{port}"
        first.start(wait=False)
        until(lambda: "Not ready" in ctl(first, "doctor", "--production", code=None), "the node answers")
        assert set(failed(first, "serious")) == {"all_nodes_checked"}
        cluster.start()
        until(lambda: ctl(first, "--quiet", "doctor", "--production", code=None).startswith("Ready for production"), "the cluster is ready")
        assert set(failed(first, "warning", code=0)) >= {"host_names", "separate_hosts", "supervisor"}

        short, long = ctl(first, "cluster_status"), ctl(first, "cluster_status", "--verbose")
        assert short.count("\n") <= 24 and all(f"\n{name_of(node)}, Leveret " in short for node in cluster.nodes), short
        assert "Flag: " in long and "Flag: " not in short

        last.kill()
        until(lambda: len(status(first)["running_nodes"]) == 2, "the node is down")
        assert name_of(last) in failed(first, "serious")["all_nodes_checked"]
        del last.settings["listeners.ssl.default"]
        last.settings["cluster.encryption"] = "false"
        last.start()
        until(lambda: not checklist(first)["all_nodes_checked"], "the node reports")
        faults = failed(first, "serious")
        assert set(faults) == {"tls", "tls_between_nodes"} and all(text.endswith(f": {name_of(last)}.") for text in faults.values())


def test_short_cookie_and_open_plain_port_fail_their_checks(launch, tmp_path):
    (cookie := tmp_path / "cookie").touch(0o600)
    cookie.write_text("q8Zr41x")
    port = free_port()
    with launch("open", **{"cluster.cookie_file": cookie, "cluster.listen": f"127.0.0.1:{free_port()}", "management.tcp.ip": "0.0.0.0", "management.tcp.port": port}) as node:
        node.start()
        Api(port).eventually("/whoami", bool)
        assert "20 characters" in failed(node, "serious")["cookie"] and f":{port} of" in failed(node, "warning")["plain_ports"]


def test_metrics_have_findings_and_expiries_and_scrapes_share_a_diagnosis(launch, tmp_path):
    settings = tls_settings(tmp_path, 9)
    node, _, metrics = start(launch, **settings)
    with node:
        until(lambda: total(scrape(metrics), "leveret_doctor_timestamp_seconds"), "the first diagnosis has ended")
        series = scrape(metrics)
        [finding] = [each for each in series if each.name == "leveret_doctor_findings"]
        assert (finding.labels, finding.value) == ({"kind": "certificate", "severity": "warning", "rabbitmq_node": status(node)["running_nodes"][0]}, 1)
        end = total(series, "leveret_certificate_expiry_timestamp_seconds", file=str(settings["ssl_options.certfile"]))
        assert round((end - time.time()) / 86400) == 9

        # Each scrape would show another expiry if it read the file.
        began, ends = time.monotonic(), set()
        for days in range(10, 20):
            tls_settings(tmp_path, days)
            series = scrape(metrics)
            ends.add((total(series, "leveret_certificate_expiry_timestamp_seconds"), total(series, "leveret_doctor_timestamp_seconds")))
        assert len(ends) <= 2 + (time.monotonic() - began) // 10
