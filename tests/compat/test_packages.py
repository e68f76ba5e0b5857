"""Installs, upgrades and removes the four packages on disposable hosts that run systemd. Collected only with `--long`.

The hosts are Debian. For the RPMs they lose Debian's helper programs, and a stand-in package provides RHEL's libraries.
"""

import configparser
import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest
from harness.federation import until
from harness.machine import Machine
from harness.paths import ROOT, TESTS
from harness.programs import provide
from harness.switches import missing_tool

pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(1200)]

PACKAGING = ROOT / "broker/packaging"
PROVIDER = "leveret-rabbitmq-server"
APT = "apt-get -qq -y --no-install-recommends"
DNF = "dnf -q -y --disablerepo='*' --releasever=9"
INSTALL = {"deb": f"{APT} install /package.deb", "rpm": f"{DNF} install /package.rpm"}
# A reinstallation runs the scripts of an upgrade.
UPGRADE = {"deb": "dpkg -i /package.deb", "rpm": f"{DNF} reinstall /package.rpm"}
REMOVE = {"deb": f"{APT} remove", "rpm": f"{DNF} remove"}
DATA = "/var/lib/rabbitmq/mnesia/rabbit@one"


def output(*words):
    return subprocess.run(words, stdout=subprocess.PIPE, text=True, check=True, env={**os.environ, "LEVERET_COMPRESS": "no"}).stdout


@pytest.fixture(scope="module")
def package(pytestconfig, tmp_path_factory):
    folder, built = tmp_path_factory.mktemp("packages"), {}

    def build(kind, name):
        programs = ["rpm", "rpmlint", "dnf"] if kind == "rpm" else ["dpkg-deb"]
        if kind == "rpm":
            provide(programs)
        if not all(map(shutil.which, programs)):
            missing_tool(f"one of {programs} is not installed")
        if (kind, name) not in built:
            built[kind, name] = output(PACKAGING / "build-package", kind, name, pytestconfig.getoption("--binary"), folder).strip()
        return built[kind, name]

    yield build
    shutil.rmtree(folder)


@pytest.fixture
def host(tmp_path):
    with Machine(tmp_path / "host") as machine:
        yield machine
        if machine.pid:
            print(machine.run("journalctl --no-pager --lines 40", None))


def install_stand_in(host, name, tags, sections="%files"):
    spec = f"Name: {name}\nVersion: 4\nRelease: 1\nSummary: stand-in\nLicense: none\nBuildArch: noarch\n{tags}\n%description\n{sections}\n"
    (host.root / "stand-in.spec").write_text(spec)
    host.build(f"rpmbuild -bb --quiet --define '_rpmdir /' /stand-in.spec; rpm -i /noarch/{name}-4-1.noarch.rpm")


def upload(host, file):
    kind = file.rpartition(".")[2]
    shutil.copy(file, host.root / f"package.{kind}")
    if kind == "rpm":
        host.build("rm -f /usr/bin/deb-systemd-* /usr/sbin/adduser")
        needs = [need for need in output("rpm", "-qpR", file).splitlines() if not need.startswith(("rpmlib", "config"))]
        install_stand_in(host, "system", "\n".join(f"Provides: {need}" for need in needs))


def state(host, unit):
    return host.run(f"systemctl is-enabled {unit} || true; systemctl is-active {unit}", None).split()[-2:]


def main_pid(host, unit):
    return int(host.run(f"systemctl show -P MainPID {unit}"))


def checksums(host):
    return host.run("find /var/lib/rabbitmq/mnesia /etc/rabbitmq/rabbitmq-env.conf -type f -exec sha256sum {} + | sort")


@pytest.mark.parametrize("name", ["leveret", PROVIDER])
def test_rpm_passes_rpmlint_and_needs_no_newer_glibc_than_rhel_9_has(package, name):
    file = package("rpm", name)
    assert " 0 errors, 0 warnings" in output("rpmlint", "--strict", "--config", PACKAGING / "rpm/rpmlint.toml", file)
    assert max(map(int, re.findall(r"GLIBC_2\.(\d+)", output("rpm", "-qpR", file)))) <= 34


@pytest.mark.parametrize("kind", ["deb", "rpm"])
@pytest.mark.parametrize(("name", "unit", "user"), [("leveret", "leveret", "leveret"), (PROVIDER, "rabbitmq-server", "rabbitmq")])
def test_image_boots_and_keeps_its_data_through_upgrade_and_removal(package, host, kind, name, unit, user):
    upload(host, package(kind, name))
    host.build(INSTALL[kind])
    host.boot()
    if (kind, name) == ("rpm", PROVIDER):
        assert state(host, unit) == ["disabled", "inactive"]
        host.run(f"systemctl enable --now {unit}")
    assert state(host, unit) == ["enabled", "active"]
    first = main_pid(host, unit)
    assert host.run(f"stat -c %U /proc/{first}; stat -c '%U %a' /var/lib/{user} /var/log/{user}").split() == [user, *[user, "750"] * 2]
    host.run("test -s /usr/share/doc/leveret/leveret-alerts.yml")
    host.run("rabbitmqctl add_user nova secret; leveret declare jobs; leveret publish jobs kept")
    if name == "leveret":
        host.run("echo '# edited' >>/etc/leveret/leveret.conf")

    host.run(UPGRADE[kind])
    assert main_pid(host, unit) not in (0, first)
    assert host.run("leveret consume jobs --peek") == "kept\n"
    if name == "leveret":
        assert host.run("tail -n 1 /etc/leveret/leveret.conf; stat -c '%G %a' /etc/leveret") == "# edited\nleveret 750\n"
    host.run(f"leveret-bench --version; systemctl stop {unit}; {UPGRADE[kind]}")
    assert state(host, unit) == ["enabled", "inactive"]
    host.run(f"systemctl disable --now {unit}; {UPGRADE[kind]}")
    assert state(host, unit) == ["disabled", "inactive"]

    host.run(f"systemctl enable --now {unit}; {REMOVE[kind]} {name}; test ! -e /usr/bin/leveret; test ! -L /usr/sbin/rabbitmqctl")
    assert main_pid(host, unit) == 0
    host.run(INSTALL[kind])
    assert (main_pid(host, unit) == 0) == ((kind, name) == ("rpm", PROVIDER))
    host.run(f"systemctl start {unit}; rabbitmqctl authenticate_user nova secret")
    if kind == "deb":
        host.run(f"{APT} purge {name}; test ! -L /etc/systemd/system/multi-user.target.wants/{unit}.service")
        host.run("test ! -e /var/lib/leveret" if name == "leveret" else f"test -d {DATA}/journal")


def assert_never_starts(host, before):
    assert "RabbitMQ's data in " + DATA in host.run("rabbitmq-server -detached", 78)
    host.run("systemctl enable --now rabbitmq-server", None)
    assert state(host, "rabbitmq-server") == ["enabled", "failed"]
    assert state(host.boot(), "rabbitmq-server") == ["enabled", "failed"]
    assert checksums(host) == before


@pytest.mark.parametrize("option", ["--purge", ""])
def test_debian_package_replaces_rabbitmq_and_keeps_its_data(package, host, option):
    upload(host, package("deb", PROVIDER))
    host.build(f"{APT} update; {APT} install --download-only rabbitmq-server; cp /var/cache/apt/archives/rabbitmq-server_*.deb /rabbitmq.deb", online=True)
    host.boot().run(f"{APT} install rabbitmq-server; rabbitmqctl add_user nova secret; systemctl stop rabbitmq-server")
    before = checksums(host)
    assert "Leveret was not started" in host.run(f"{INSTALL['deb']} {option}")
    assert_never_starts(host, before)

    # A deployment tool that asks for RabbitMQ's name gets the installed package.
    host.run(f"{APT} install rabbitmq-server")
    assert host.run("readlink -f /usr/sbin/rabbitmqctl") == "/usr/libexec/leveret/run-tool\n"
    if option:
        host.run(f"{APT} purge {PROVIDER}")
        assert checksums(host) == before
        host.run(f"{APT} install /rabbitmq.deb; systemctl start rabbitmq-server; rabbitmqctl authenticate_user nova secret")
    else:
        host.run("mv /var/lib/rabbitmq/mnesia{,.old}; systemctl start rabbitmq-server; rabbitmqctl add_user cinder secret")
        host.run("dpkg --purge rabbitmq-server; test -f /var/lib/rabbitmq/mnesia.old/rabbit@one/schema.DAT")
        host.boot().run("rabbitmqctl authenticate_user cinder secret")


def test_rpm_replaces_rabbitmq_and_keeps_its_data(package, host):
    upload(host, package("rpm", PROVIDER))
    folders = "/var/lib/rabbitmq /var/log/rabbitmq /etc/rabbitmq"
    sections = ["%install", *(f"mkdir -p %{{buildroot}}{folder}" for folder in folders.split()), "%files", *folders.split()]
    install_stand_in(host, "rabbitmq-server", "", "\n".join(sections))
    host.boot().run(f"mkdir -p {DATA}; echo users >{DATA}/schema.DAT; touch /etc/rabbitmq/rabbitmq-env.conf")
    before = checksums(host)
    assert "conflicts with rabbitmq-server" in host.run(INSTALL["rpm"], 1)
    host.run(f"{INSTALL['rpm']} --allowerasing; test -d /var/log/rabbitmq")
    assert host.run("rpm -q --whatprovides rabbitmq-server").startswith(PROVIDER)
    assert_never_starts(host, before)
    host.run(f"{REMOVE['rpm']} {PROVIDER}")
    assert checksums(host) == before


@pytest.mark.parametrize("kind", ["deb", "rpm"])
def test_node_takes_the_files_and_calls_of_deployment_tools(package, host, kind):
    upload(host, package(kind, PROVIDER))
    host.boot().run(INSTALL[kind])
    host.run("""
        umask 077
        put() { echo -e "$2" | install -o rabbitmq -g rabbitmq -m 400 /dev/stdin "$1"; }
        install -d -o root -g rabbitmq -m 775 /srv/mq
        put /var/lib/rabbitmq/.erlang.cookie secret
        put /etc/rabbitmq/rabbitmq-env.conf 'NODENAME=rabbit@one\\nMNESIA_BASE=/srv/mq\\nexport ERL_INETRC=/etc/rabbitmq/inetrc'
        put /etc/rabbitmq/rabbitmq.conf 'log.journald = true\\nlog.file = false\\ndefault_user = admin\\ndefault_pass = secret'
        echo 'ulimit -n 65536' >/etc/default/rabbitmq-server
        mkdir -p /etc/systemd/system/rabbitmq-server.service.d
        echo -e '[Service]\\nLimitNOFILE=1000' >/etc/systemd/system/rabbitmq-server.service.d/limits.conf
        systemctl daemon-reload
        systemctl stop rabbitmq-server
        rabbitmq-plugins list -E -m
        rabbitmq-plugins enable --offline rabbitmq_management
        systemctl start rabbitmq-server
        /usr/lib/rabbitmq/bin/rabbitmq-plugins enable rabbitmq_stomp
        rabbitmqctl set_cluster_name cloud
        rabbitmqctl authenticate_user admin secret
        test -d /srv/mq/rabbit@one/journal
    """)
    # `reset` replaces the process.
    host.run("rabbitmqctl stop_app; rabbitmqctl reset; rabbitmqctl start_app; rabbitmqctl set_cluster_name cloud")
    host.run("systemctl restart rabbitmq-server; for port in 15672 61613; do rabbitmq-diagnostics check_port_listener $port; done")
    assert json.loads(host.run("rabbitmqctl cluster_status --formatter json"))["cluster_name"] == "cloud"
    assert re.search(r"open files +1000 ", host.run(f"cat /proc/{main_pid(host, 'rabbitmq-server')}/limits"))


def connect_hosts(hosts):
    """Joins the booted hosts by a bridge in the first one. Returns their addresses."""
    addresses = [f"10.77.0.{number}" for number in range(1, len(hosts) + 1)]
    hosts[0].run("ip link add switch up type bridge; ip address add 10.77.0.1/24 dev switch")
    for number, (host, address) in enumerate(zip(hosts[1:], addresses[1:], strict=True)):
        output("ip", "link", "add", f"port{number}", "netns", str(hosts[0].pid), "type", "veth", "peer", "name", "eth0", "netns", str(host.pid))
        hosts[0].run(f"ip link set port{number} master switch up")
        host.run(f"ip address add {address}/24 dev eth0; ip link set eth0 up")
    return addresses


def start_service(stack, host, printed, name):
    """Starts an oslo.messaging service in the host's network, with the settings that `init` has printed."""
    settings = configparser.ConfigParser(default_section="none")
    settings.read_string(printed[printed.index("[DEFAULT]") : printed.index("# Celery")])
    options = dict(settings["oslo_messaging_rabbit"]) | {"ssl_ca_file": str(host.root / "leveret-init/ca.pem")}
    command = [sys.executable, TESTS / "interop/oslo_peer.py", settings["DEFAULT"]["transport_url"], name, json.dumps(options)]
    process = subprocess.Popen(["nsenter", f"--target={host.pid}", "--net", *command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    stack.callback(process.communicate)
    stack.callback(process.kill)

    def ask(**request):
        print(json.dumps(request), file=process.stdin, flush=True)
        return json.loads(process.stdout.readline())

    return ask


def test_installed_packages_set_up_by_init_serve_oslo_calls_while_each_node_is_killed(package, tmp_path):
    provide(["ip"])
    with ExitStack() as stack:
        hosts = [stack.enter_context(Machine(tmp_path / name, name)) for name in ("one", "two", "three")]
        for host in hosts:
            upload(host, package("deb", "leveret"))
            host.boot().run(INSTALL["deb"])
        first, addresses = hosts[0], connect_hosts(hosts)
        printed = first.run(f"cd /; leveret init {' '.join(addresses)}")
        for host, address in zip(hosts, addresses, strict=True):
            first.run(f"tar -C /leveret-init/hosts/{address} --owner=leveret --group=leveret -cf /packed.tar .")
            shutil.copy(first.root / "packed.tar", host.root / "received.tar")
            host.run("tar -C /etc/leveret -xf /received.tar")
        for host in hosts:
            host.run("systemctl restart --no-block leveret")
        for host in hosts:
            until(lambda host=host: host.run("leveret ctl await_online_nodes 3 >/dev/null 2>&1; echo formed", None) == "formed\n", "the cluster forms")
        checklist = json.loads(first.run("leveret ctl doctor --production --formatter json 2>/dev/null", None))["checklist"]
        assert not {line["name"]: line["fault"] for line in checklist}["supervisor"]

        server, caller = (start_service(stack, first, printed, name) for name in ("server", "caller"))
        answers = {"value": [["server", number] for number in range(100)]}
        assert server(do="start_server") == {"value": None}
        assert caller(do="call", to="server", first=0, count=100) == answers
        for host in hosts:
            killed = main_pid(host, "leveret")
            host.run(f"kill -9 {killed}")
            assert caller(do="call", to="server", first=0, count=100) == answers
            until(lambda host=host, killed=killed: main_pid(host, "leveret") not in (0, killed), "systemd restarts the node")
            host.run("leveret ctl await_startup; leveret ctl await_online_quorum_plus_one")
