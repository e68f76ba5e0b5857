"""`leveret-bench` over TLS, and the script that compares builds."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from harness.authority import Authority
from harness.paths import ROOT
from harness.servers import Leveret, free_port

pytestmark = pytest.mark.leveret_only


@pytest.fixture(scope="module")
def binary(pytestconfig):
    return Path(pytestconfig.getoption("--binary")).resolve()


@pytest.fixture(scope="module")
def tls(binary, tmp_path_factory):
    """The URI of a node that requires a client certificate, and the queries with the CA and with such a certificate."""
    folder = tmp_path_factory.mktemp("generator")
    authority = Authority(folder / "authority", "bench")
    certificate, key = authority.server()
    port = free_port()
    options = {"cacertfile": authority.pem, "certfile": certificate, "keyfile": key, "verify": "verify_peer", "fail_if_no_peer_cert": "true"}
    settings = {"listeners.ssl.1": f"127.0.0.1:{port}", **{f"ssl_options.{name}": value for name, value in options.items()}}
    with Leveret(binary, folder / "node", settings=settings).start():
        yield f"amqps://127.0.0.1:{port}", f"cacertfile={authority.pem}", "certfile={}&keyfile={}".format(*authority.sign("/CN=client"))


def generate(binary, line):
    return subprocess.run([binary.with_name("leveret-bench"), *line.split()], capture_output=True, text=True, timeout=100)


@pytest.mark.parametrize(
    "load",
    [
        "run --size 100 --messages 5000 --confirm-window 100 --ack-every 1 --verify-body",
        # These messages fill the socket, so that writes are partial.
        "run --size 8Mi --messages 3 --verify-body",
        "rpc --callers 5 --servers 3 --threads 4 --size 40000 --time 1",
    ],
)
def test_load_over_tls_is_clean(binary, tls, tmp_path, load):
    uri, trust, identity = tls
    done = generate(binary, f"{load} --uri {uri}?{trust}&{identity} --json {tmp_path}/report.json")
    assert done.returncode == 0 and "CLEAN" in done.stdout, done
    totals = json.loads((tmp_path / "report.json").read_text())["outcome"]["totals"]
    assert totals["received"] == totals["sent"] > 0


@pytest.mark.parametrize("targets", [0, 2])
def test_transactions_end_with_their_jobs_and_are_clean(binary, tls, targets):
    uri, trust, identity = tls
    done = generate(binary, f"transactions --workers 3 --targets {targets} --messages 50 --time 90 --durable --uri {uri}?{trust}&{identity}")
    assert done.returncode == 0 and "CLEAN: 50 commits" in done.stdout, done


def test_compare_takes_a_tls_address(binary, tls, tmp_path):
    uri, _, identity = tls
    (tmp_path / "loads").write_text("small | run --messages 100\n")
    line = f"compare --rounds 1 --no-limits --scenarios {tmp_path}/loads --out {tmp_path}/out.md"
    done = generate(binary, f"{line} --address A={uri}?verify=verify_none&{identity}")
    assert done.returncode == 0 and "| clean |" in (tmp_path / "out.md").read_text(), done


def test_fleet_calls_and_casts_over_tls(binary, tls, tmp_path):
    uri, trust, identity = tls
    load = "--agents 5 --conductors 1 --size 8192 --time 1 --call-period 0.2 --cast-period 0.2"
    done = generate(binary, f"fleet {load} --json {tmp_path}/fleet.json --uri {uri}?{trust}&{identity}")
    assert done.returncode == 0, done
    _, steady, _ = phases = json.loads((tmp_path / "fleet.json").read_text())
    assert steady["calls"]["count"] >= 5 <= steady["casts"]["count"]
    assert [phase["disconnects"] for phase in phases] == [0, 0, 0]


def test_each_command_has_its_own_help(binary):
    overview = generate(binary, "--help").stdout
    commands = re.findall(r"^  (\S+) ", overview, re.MULTILINE)
    assert {"run", "fleet", "compare"} < set(commands) and len(overview.splitlines()) < 30
    texts = {command: generate(binary, f"{command} --help").stdout for command in commands}
    assert all(text.startswith(f"leveret-bench {command}: ") and len(text.splitlines()) < 50 for command, text in texts.items())
    assert [command for command, text in texts.items() if "--agents" in text] == ["fleet"]
    assert "cacertfile" in texts["fleet"] and generate(binary, "help fleet").stdout == texts["fleet"]
    assert generate(binary, "flet --help").returncode == 2


def test_tls_failures_name_their_cause(binary, tls, tmp_path):
    uri, trust, identity = tls
    for line, cause in [
        (f"run --uri {uri}?cacertfile={Authority(tmp_path, 'other').pem}&{identity}", "UnknownIssuer"),
        (f"run --uri {uri}?{trust}&{identity}&server_name_indication=other", 'not valid for name "other"'),
        (f"latency --out {tmp_path}/out.md --address A={uri}?cacertfile={tmp_path}/missing", f"cannot use {tmp_path}/missing for TLS"),
        (f"fleet --agents 1 --uri {uri}?{trust}&{identity}&server_name_indication=other", 'not valid for name "other"'),
        (f"mqtt --uri {uri}?{trust}", "this command has no TLS"),
    ]:
        done = generate(binary, line)
        assert done.returncode in (1, 2) and cause in done.stderr, done


@pytest.mark.timeout(600)
def test_key_ratios_are_measured_in_one_run(binary):
    programs = [binary, f"--binary={binary}", f"--bench={binary.with_name('leveret-bench')}"]
    table = subprocess.check_output([sys.executable, ROOT / "bench/two_builds.py", *programs, "--key-ratios", "--tiny", "--rounds=1"], text=True)
    rows = [line.split(" | ") for line in table.splitlines()[2:]]
    earlier, workers, tls = "new / earlier build", "4 workers / 1 worker", "1 worker, TLS / 1 worker"
    assert [row[1] for row in rows] == [earlier, earlier, workers, workers, earlier, tls, tls, *["1 worker / 1 worker, plain between nodes"] * 4]
    assert all(float(row[5]) > 0 for row in rows)
