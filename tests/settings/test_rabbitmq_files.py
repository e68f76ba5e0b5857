"""RabbitMQ's files and variables decide who can log in to the real binary."""

import json
import os
import subprocess
import time
from contextlib import contextmanager

import pika
import pytest
from harness.logins import listens
from harness.management import Api
from harness.options import kind
from harness.servers import free_port, serves
from proton import ProtonException
from proton.utils import BlockingConnection
from wire import DEADLINE_S

pytestmark = pytest.mark.leveret_only

CLERK = {"RABBITMQ_DEFAULT_USER": "clerk", "RABBITMQ_DEFAULT_PASS": "tulip"}
GUEST = "default_user = guest\ndefault_pass = guest\n"
TERMS = '[{rabbit, [{default_user, <<"clerk">>}, {default_pass, <<"tulip">>}]}].\n'
ARGUMENTS = '+S 1:1 -rabbit default_user <<"clerk">> -rabbit default_pass <<"tulip">>'


class Node:
    """A node whose files are all below one directory, and whose listeners are on loopback."""

    def __init__(self, binary, root):
        self.binary, self.root, self.port = binary, root, free_port()
        self.etc, self.log = root / "etc/rabbitmq", root / "console"
        (self.etc / "conf.d").mkdir(parents=True)
        listeners = f"listeners.tcp.1 = 127.0.0.1:{self.port}\nmanagement.tcp = none\nprometheus.tcp = none\n"
        (self.etc / "conf.d/listeners.conf").write_text(listeners)

    @contextmanager
    def process(self, files, variables, command=("rabbitmq-server",)):
        for name, text in files.items():
            (self.etc / name).write_bytes(text.encode())
        environment = {"SYS_PREFIX": str(self.root), "HOME": str(self.root), "RABBITMQ_NODENAME": "a@localhost", **variables}
        with self.log.open("wb") as log:
            process = subprocess.Popen(command, executable=self.binary, cwd=self.root, env=environment, stdout=log, stderr=log)
        try:
            yield process
        finally:
            process.kill()
            process.wait()

    def wait_for(self, condition):
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            assert time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.02)

    def logins(self):
        """The users that can log in, of clerk and guest."""
        self.wait_for(lambda: serves(self.port))
        accepted = []
        for user, password in (("clerk", "tulip"), ("guest", "guest")):
            parameters = pika.ConnectionParameters("127.0.0.1", self.port, credentials=pika.PlainCredentials(user, password))
            try:
                pika.BlockingConnection(parameters).close()
            except pika.exceptions.ProbableAuthenticationError:
                continue
            accepted.append(user)
        return accepted


@pytest.fixture
def node(pytestconfig, tmp_path):
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("the test starts the leveret binary")
    return Node(os.path.abspath(pytestconfig.getoption("--binary")), tmp_path)


@pytest.mark.parametrize(
    ("files", "variables"),
    [
        pytest.param({"rabbitmq.conf": "default_user = $(U)\ndefault_pass = tu$(P)\n"}, {"U": "clerk", "P": "lip"}, id="interpolation"),
        pytest.param({"rabbitmq.conf": GUEST}, CLERK, id="variables"),
        pytest.param({"rabbitmq.config": TERMS}, {}, id="classic"),
        pytest.param({"rabbitmq.conf": GUEST, "advanced.config": TERMS}, {}, id="advanced"),
        pytest.param({"rabbitmq-env.conf": f"SERVER_ADDITIONAL_ERL_ARGS='{ARGUMENTS}'\n"}, {}, id="arguments"),
        pytest.param({"rabbitmq.conf": "\ufeff# users\rdefault_user = clerk\rdefault_pass = tulip\r"}, {}, id="cr"),
    ],
)
def test_configured_user_replaces_guest(node, files, variables):
    with node.process(files, variables):
        assert node.logins() == ["clerk"]


def test_leveret_server_takes_the_default_user_from_variables(node):
    with node.process({"rabbitmq.conf": GUEST}, CLERK, ("leveret", "server", "--config", str(node.etc / "rabbitmq.conf"))):
        assert node.logins() == ["clerk"]


@pytest.mark.parametrize(
    ("file", "text", "name"),
    [
        ("rabbitmq.conf", "default_user = $(UNSET)", "UNSET"),
        ("rabbitmq.conf", "default_pass = $(c2VjcmV0)", "default_pass"),
        ("rabbitmq.conf", "default_pass = encrypted:c2VjcmV0", "default_pass"),
        ("advanced.config", "[{rabbit, [{auth_backends, [rabbit_auth_backend_amqp]}]}].", "auth_backends"),
        ("advanced.config", "[{rabbit, [{prevent_startup_if_node_was_reset, true}]}].", "prevent_startup_if_node_was_reset"),
        ("advanced.config", '[{rabbit, [{log, [{file, [{file, "/dev/null/own.log"}]}]}]}].', "cannot open the log file"),
        ("rabbitmq.conf", "log.queue.file = /dev/null/queues.log", "cannot open the log file"),
        ("rabbitmq.conf", "raft.no_such_key = 2", "unknown key `raft.no_such_key`"),
    ],
)
def test_setting_that_cannot_be_followed_stops_the_start(node, file, text, name):
    with node.process({file: text}, {}) as process:
        node.wait_for(lambda: process.poll() is not None or serves(node.port))
        assert process.poll() == 1
    assert name in node.log.read_text()
    assert "c2VjcmV0" not in node.log.read_text()


def test_advanced_file_sets_origins_addresses_and_the_log(node):
    http, origin = free_port(), "https://ops.example"
    (node.etc / "conf.d/listeners.conf").write_text(f"listeners.tcp.1 = 127.0.0.1:{node.port}\nmanagement.tcp.ip = 127.0.0.1\nprometheus.tcp = none\n")
    terms = f"""[
        {{rabbit, [{{permit_deprecated_features, #{{amqp_address_v1 => false}}}},
                  {{log, [{{file, [{{file, "{node.root}/own.log"}}, {{formatter, {{rabbit_logger_json_fmt, #{{}}}}}}]}}]}}]}},
        {{rabbitmq_management, [{{tcp_config, [{{port, {http}}}]}}, {{cors_allow_origins, ["{origin}"]}}]}}]."""
    with node.process({"rabbitmq.conf": "", "advanced.config": terms}, {}, ("leveret", "server", "--config", str(node.etc / "rabbitmq.conf"))):
        node.wait_for(lambda: serves(node.port))
        api = Api(http)
        api.eventually("/whoami", lambda _: True)
        assert api.get("/whoami", Origin=origin).headers["access-control-allow-origin"] == origin
        connection = BlockingConnection(f"amqp://guest:guest@127.0.0.1:{node.port}", timeout=DEADLINE_S)
        connection.create_sender("/exchanges/amq.topic/news")
        with pytest.raises(ProtonException, match="address"):
            connection.create_sender("/topic/news")
        node.wait_for(lambda: (node.root / "own.log").read_text().startswith("{"))


def test_log_directory_is_created(node):
    files = {"rabbitmq.conf": "log.file = main.log", "advanced.config": '[{rabbit, [{log_root, "absent"}]}].'}
    with node.process(files, {}):
        node.wait_for(lambda: serves(node.port) and (node.root / "absent/main.log").exists())


def test_reload_reads_rabbitmqs_files(node):
    def reload():
        command = ["rabbitmqctl", "--quiet", "--formatter", "json", "reload_config"]
        environment = {"SYS_PREFIX": str(node.root), "HOME": str(node.root), "RABBITMQ_NODENAME": "a@localhost"}
        result = json.loads(subprocess.check_output(command, executable=node.binary, env=environment, timeout=DEADLINE_S))
        return result["applied"], result["need_restart"]

    first, second = free_port(), free_port()
    files = {"rabbitmq.conf": f"web_mqtt.tcp.ip = 127.0.0.1\nweb_mqtt.tcp.port = {first}\n", "enabled_plugins": "[rabbitmq_event_exchange].\n"}
    variables = {"RABBITMQ_ERLANG_COOKIE": "a-cookie-of-this-test", "RABBITMQ_DIST_PORT": str(free_port())}
    with node.process({**files, "conf.d/peers.conf": "distribution.listener.interface = 127.0.0.1\n"}, variables):
        assert node.logins() == ["guest"]
        assert reload() == ([], [])
        (node.etc / "advanced.config").write_text("[{rabbit, [{heartbeat, 7}]}].\n")
        (node.etc / "conf.d/moved.conf").write_text(f"web_mqtt.tcp.port = {second}\n")
        assert reload() == (["heartbeat", "web_mqtt.tcp.port"], [])
        assert listens(second) and not listens(first)
