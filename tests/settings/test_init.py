"""The files of `leveret init`. `partition/test_production.py` runs an installation."""

import fcntl
import os
import re
import resource
import signal
import stat
import subprocess
from pathlib import Path

import pytest
import yaml
from harness.servers import have
from harness.switches import missing_tool

pytestmark = pytest.mark.leveret_only

HOSTS = ["mq1.example", "mq2.example", "mq3.example"]
PROXY = "--proxy=lb.example=192.0.2.10"
SECRETS = {"cookie", "admin-password", "app-password", "ca.key", "server.key"}


@pytest.fixture
def leveret(pytestconfig, tmp_path):
    binary = Path(pytestconfig.getoption("--binary")).resolve()

    def run(*words, code=0, **options):
        done = subprocess.run([binary, *map(str, words)], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False, **options)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    return run


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "leveret-init"


def contents(folder):
    return {str(path.relative_to(folder)): path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def changed(folder, before):
    after = contents(folder)
    return {name for name in {*before, *after} if before.get(name) != after.get(name)} - {"init.json"}


def verifies(folder, host, name):
    kind = "-verify_ip" if ":" in name or name[0].isdigit() else "-verify_hostname"
    command = ["openssl", "verify", "-x509_strict", "-purpose", "sslserver", "-CAfile", folder / "ca.pem", kind, name, folder / "hosts" / host / "server.pem"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def checked(leveret, host_folder):
    """The report of `config check` for a host's folder in place of /etc/leveret."""
    (copy := host_folder / "checked.conf").write_text((host_folder / "leveret.conf").read_text().replace("/etc/leveret", str(host_folder)))
    return leveret("config", "check", "--config", copy)


@pytest.mark.parametrize("umask", [0, 0o077])
def test_secrets_are_private_and_the_other_programs_can_read_their_files(leveret, folder, umask):
    output = leveret("init", *HOSTS, PROXY, umask=umask)
    modes = {path: stat.S_IMODE(path.stat().st_mode) for path in (folder, *folder.rglob("*"))}
    assert {mode for path, mode in modes.items() if path.name in SECRETS} == {0o600}
    assert modes[folder] == modes[folder / "hosts/mq1.example"] == 0o700
    assert {modes[path] for path in (folder / "ca.pem", folder / "haproxy.cfg", *folder.glob("prometheus/*"))} == {0o644}
    assert modes[folder / "prometheus"] == 0o755
    assert {path.name for path in folder.glob("hosts/*/*")} == SECRETS - {"ca.key"} | {"leveret.conf", "ca.pem", "server.pem"}
    cookie, admin, app = ((folder / name).read_text().strip() for name in ("cookie", "admin-password", "app-password"))
    assert len({cookie, admin, app}) == 3 and len(cookie) == 48
    assert cookie not in output and admin not in output and f"rabbit://app:{app}@lb.example:5670/" in output


def test_names_and_addresses_of_both_families_fit_every_file(leveret, folder, authority):
    output = leveret("init", "MQ1.Example", "192.0.2.2", "[2001:DB8:0::3]")
    hosts, written = ["mq1.example", "192.0.2.2", "2001:db8::3"], ["mq1.example", "192.0.2.2", "[2001:db8::3]"]
    assert all(f"@{host}:5671//" in output for host in written)
    for host, name in zip(hosts, written, strict=True):
        report = checked(leveret, folder / "hosts" / host)
        assert f"leveret.node_name = leveret@{name}" in (folder / "hosts" / host / "leveret.conf").read_text()
        assert not re.search(r"^Warnings:$|valid, with", report, re.MULTILINE), report
        assert f" {name}:5671 check\n" in (folder / "haproxy.cfg").read_text()
        # kombu verifies each node by the name of the first one.
        assert verifies(folder, hosts[0], host)
    assert not verifies(folder, hosts[0], "other.example")
    (job,) = yaml.safe_load((folder / "prometheus/prometheus.yml").read_text())["scrape_configs"]
    assert (job["job_name"], job["static_configs"]) == ("leveret", [{"targets": [f"{name}:15691" for name in written]}])


BAD = {
    ("",): "1 to 63 characters",
    ("../up",): "only ASCII letters",
    ("a\nb",): "only ASCII letters",
    ("$(id)",): "only ASCII letters",
    ("müller",): "only ASCII letters",
    ("a..b",): "1 to 63 characters",
    ("a" * 64,): "1 to 63 characters",
    ("a." * 124 + "a",): "at most 247",
    ("mq1:5672",): "without a scheme or a port",
    ("root@mq1",): "without a user",
    ("mq1,mq2",): "an argument of its own",
    ("10.0.0.256",): "not a valid IPv4 address",
    ("0.0.0.0",): "cannot connect to this address",
    ("fe80::1",): "cannot connect to this address",
    ("mq1", "MQ1"): "mq1 is named twice",
    ("mq1", "localhost"): "cannot reach a host as `localhost`",
    tuple(f"mq{number}" for number in range(65)): "at most 64 hosts",
    ("mq1", "--proxy=localhost"): "--proxy localhost=ADDRESS",
    ("mq1", "--proxy=lb=other"): "not an IP address",
    ("mq1", "--proxy=lb=10.0.0.0/33"): "not an IP address",
    ("mq1", "--proxy=lb=0.0.0.0/0"): "forge",
    ("mq1", "--remove=mq9"): "no such host",
    ("mq1", "--cert=missing.pem", "--ca=missing.pem"): "missing.pem",
    ("mq1", "--forget=mq1"): "no removed host",
    ("mq1", "--service=admin"): "reserved",
    ("mq1", "--service=../nova"): "begins with a letter",
    ("mq1", "--service=no va"): "begins with a letter",
    ("mq1", "--service=nova", "--service=nova"): "named twice",
    (): "name the hosts",
}


def test_bad_input_is_explained_and_writes_nothing(pytestconfig, tmp_path):
    binary = Path(pytestconfig.getoption("--binary")).resolve()
    for words, reason in BAD.items():
        done = subprocess.run([binary, "init", "--dir=new/folder", *words], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode in (1, 2) and reason in done.stderr, (words, done.stderr)
        assert not list(tmp_path.iterdir()), words


def test_second_run_changes_only_what_is_asked(leveret, folder, authority):
    leveret("init", *HOSTS, PROXY)
    before = contents(folder)
    assert "up to date" in leveret("init", *HOSTS, PROXY) and contents(folder) == before

    output = leveret("init", "--renew")
    assert changed(folder, before) == {f"hosts/{host}/server.pem" for host in HOSTS}
    assert "tar -C" in output and "systemctl" not in output

    output = leveret("init", "mq4.example")
    assert "for host in mq4.example; do ssh root@$host systemctl restart" in output
    assert not {name for name in changed(folder, before) if Path(name).name in SECRETS | {"ca.pem"} and "mq4" not in name}
    assert (folder / "hosts/mq4.example/cookie").read_bytes() == before["cookie"]
    assert verifies(folder, "mq4.example", "lb.example") and verifies(folder, HOSTS[0], "mq4.example")
    for name in ("hosts/mq1.example/leveret.conf", "haproxy.cfg", "prometheus/prometheus.yml"):
        assert "mq4.example" in (folder / name).read_text()

    output = leveret("init", "--remove=mq4.example")
    assert "forget_cluster_node leveret@mq4.example" in output and "mq4.example keeps its copy of the secrets" in output
    assert "restart HAProxy" in output and "--forget mq4.example" in output
    assert changed(folder, before) == {f"hosts/{host}/server.pem" for host in HOSTS}
    # A client may still list the removed host first.
    leveret("init", "--renew")
    assert verifies(folder, HOSTS[0], "mq4.example")
    leveret("init", "--forget=mq4.example")
    assert not verifies(folder, HOSTS[0], "mq4.example") and verifies(folder, HOSTS[0], HOSTS[1])


def test_only_the_run_that_generates_a_password_prints_it(leveret, folder):
    first, service = leveret("init", *HOSTS), leveret("init", "--service=nova")
    app, nova = ((folder / f"{user}-password").read_text().strip() for user in ("app", "nova"))
    assert app in first and f"rabbit://nova:{nova}@mq1.example:5671," in service and app not in service
    assert stat.S_IMODE((folder / "nova-password").stat().st_mode) == 0o600 and not list(folder.glob("hosts/*/nova*"))
    for word, user in ("--renew", "app"), ("mq4.example", "app"), ("--service=nova", "nova"):
        output = leveret("init", word)
        assert app not in output and nova not in output and f"rabbit://{user}:PASSWORD@" in output


def test_certificate_for_a_local_proxy_has_the_address_that_kombu_dials(leveret, folder):
    leveret("init", "mq1")
    assert not verifies(folder, "mq1", "127.0.0.1")
    leveret("init", "--proxy=localhost=10.1.0.0/24")
    assert verifies(folder, "mq1", "127.0.0.1")


def test_haproxy_gives_up_root_follows_dns_and_takes_the_planned_connections(leveret, folder):
    leveret("init", *HOSTS, "192.0.2.4", PROXY)
    text = (folder / "haproxy.cfg").read_text()
    assert "    user haproxy\n" in text and "    maxconn 80000\n" in text
    assert re.findall(r"server \S+ (\S+):5671 .* resolvers dns", text) == HOSTS


def test_certificate_that_expires_soon_is_renewed_unasked(pytestconfig, leveret, folder):
    if not have("faketime"):
        missing_tool("faketime is not installed")
    binary = Path(pytestconfig.getoption("--binary")).resolve()
    subprocess.run(["faketime", "-f", "-700d", binary, "init", f"--dir={folder}", "mq1"], capture_output=True, check=True)
    before = contents(folder)
    leveret("init")
    assert changed(folder, before) == {"hosts/mq1/server.pem"}


def test_edited_files_stay_until_force_and_secrets_always(leveret, folder):
    leveret("init", *HOSTS)
    edited = ["hosts/mq1.example/leveret.conf", "hosts/mq2.example/server.pem", "hosts/mq3.example/cookie", "haproxy.cfg"]
    for name in edited:
        (folder / name).write_text("# edited\n")
    (folder / "app-password").write_text("p@ss/word\n")
    for _ in range(2):
        output = leveret("init", "mq4.example", "--renew")
        assert {(folder / name).read_text() for name in edited} == {"# edited\n"}
        assert "key of mq2.example was edited" in output and "ss/word" not in output and "ss%2Fword" not in output
    assert {path.name for path in folder.rglob("*.new")} == {"leveret.conf.new", "haproxy.cfg.new"}
    assert (folder / "hosts/mq1.example/app-password").read_text() == "p@ss/word\n"

    before = contents(folder)
    leveret("init", "--force")
    assert changed(folder, before) == set(edited)
    assert (folder / "haproxy.cfg").read_bytes() == before["haproxy.cfg.new"]


@pytest.mark.parametrize("name", ["cookie", "admin-password", "ca.key", "init.json"])
def test_missing_secret_or_record_is_not_generated_again(leveret, folder, name):
    leveret("init", *HOSTS)
    (folder / name).unlink()
    before = contents(folder)
    assert name in leveret("init", "mq4.example", code=1)
    assert contents(folder) == before


def test_failed_or_killed_run_leaves_the_files_whole(leveret, folder, tmp_path):
    def limit_size(action):
        signal.signal(signal.SIGXFSZ, action)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        # The record and a host's files fit, and the alert rules do not.
        resource.setrlimit(resource.RLIMIT_FSIZE, (3000, 3000))

    def limited(action, code):
        return leveret("init", "mq1", code=code, preexec_fn=lambda: limit_size(action))

    assert "leveret-alerts.yml" in limited(signal.SIG_IGN, 1)
    assert not list(tmp_path.iterdir())
    limited(signal.SIG_DFL, -signal.SIGXFSZ)
    assert {path.suffix for path in folder.rglob("*") if path.is_file()} == {".tmp"}
    leveret("init", "mq1")
    assert not list(folder.rglob("*.tmp"))

    (folder / "hosts/mq2").write_text("in the way")
    before = contents(folder)
    leveret("init", "mq2", code=1)
    held = os.open(folder, os.O_RDONLY)
    fcntl.flock(held, fcntl.LOCK_EX)
    assert "another `leveret init`" in leveret("init", "mq3", code=1)
    os.close(held)
    assert contents(folder) == before


def test_own_certificates_are_verified_copied_and_read_again(leveret, folder, tmp_path, authority, other_authority):
    def issue(host, *names):
        pair = authority.sign(f"/CN={host}", "subjectAltName=" + ",".join(f"DNS:{name}" for name in (host, *names)))
        for source, suffix in zip(pair, ("pem", "key"), strict=True):
            (tmp_path / f"{host}.{suffix}").write_bytes(source.read_bytes())

    own = ["init", "mq1", "mq2", "--cert={host}.pem", "--key={host}.key", f"--ca={authority.pem}"]
    issue("mq1", "lb.example")
    issue("mq2")
    assert "connect to lb.example would refuse" in leveret(*own, PROXY, code=1)
    assert "would refuse" in leveret(*own[:-1], f"--ca={other_authority.pem}", code=1)
    assert "key of another certificate" in leveret(*own[:4], "--key=mq2.key", own[-1], code=1)
    assert not folder.exists()
    assert "cannot fail over to mq2" in leveret(*own)
    assert not (folder / "ca.key").exists() and (folder / "ca.pem").read_text() == authority.pem.read_text()
    checked(leveret, folder / "hosts/mq2")

    before = contents(folder)
    issue("mq2", "mq1")
    leveret("init")
    assert not changed(folder, before)
    leveret("init", "--renew")
    assert changed(folder, before) == {"hosts/mq2/server.pem", "hosts/mq2/server.key"}
    assert (folder / "hosts/mq2/server.key").read_text() == (tmp_path / "mq2.key").read_text()
