"""The ports that other hosts reach in a container of the image, for each way to name a plugin."""

import os
import re

import pytest
from pods import USER, pods

MQTT, STOMP, MANAGEMENT, WEB_STOMP, WEB_MQTT, METRICS = PORTS = 1883, 61613, 15672, 15674, 15675, 15692
FILE = "/etc/rabbitmq/enabled_plugins"


@pytest.fixture
def container(pytestconfig, tmp_path):
    with pods(tmp_path, pytestconfig.getoption("--binary"), 1) as (made,):
        made.volumes.append("etc/rabbitmq")
        os.chown(made.root / FILE.lstrip("/"), USER, USER)
        yield made


def published(container):
    container.await_start()
    return {port for port in PORTS if container.is_open(port)}


def printed_login(container):
    (login,) = re.findall(r"Created the user '(\w+)' with the password (\w{32})\n", container.log())
    return login


def status(container, user, password):
    """The status of a login from another host."""
    container.await_start()
    return container.get(MANAGEMENT, "/api/whoami", login=f"{user}:{password}")[0]


def test_without_credentials_a_password_is_made_and_printed_once(container):
    container.start()
    assert status(container, "guest", "guest") == status(container, "admin", "guest") == 401
    user, password = printed_login(container)
    assert container.log().count(password) == 1
    container.connect(user, password).close()
    container.stop()
    container.start()
    assert status(container, user, password) == 200 and "Created the user" not in container.log()


@pytest.mark.parametrize(("variables", "login"), [
    ({"USER": "guest", "PASS": "guest"}, ("guest", "guest")),
    ({"PASS": "secret"}, ("guest", "secret")),
    ({"USER": "app", "PASS": "secret"}, ("app", "secret")),
])
def test_given_credentials_work_from_other_hosts(container, variables, login):
    container.environment |= {f"RABBITMQ_DEFAULT_{name}": value for name, value in variables.items()}
    container.start()
    assert status(container, *login) == 200 and "Created the user" not in container.log()


def test_guest_of_an_older_volume_is_closed_unless_the_variables_name_its_password(container):
    def restart(**variables):
        container.stop()
        container.environment = plain | {f"RABBITMQ_DEFAULT_{name}": value for name, value in variables.items()}
        container.start()
        return status(container, "guest", "guest")

    plain = dict(container.environment)
    container.environment |= {"RABBITMQ_DEFAULT_PASS": "guest"}
    container.start()
    assert status(container, "guest", "guest") == 200
    assert [restart(), restart(USER="app", PASS="secret"), restart(PASS="secret"), restart(USER="guest", PASS="guest")] == [401, 401, 401, 200]


def test_file_opens_its_plugins_and_their_dependencies(container):
    container.write(FILE, "% rabbitmq_prometheus\n[rabbitmq_shovel_management,\n rabbitmq_web_stomp_examples, rabbitmq_mqtt].\n")
    container.write("/etc/rabbitmq/rabbitmq.conf", "mqtt.allow_anonymous = False\nweb_stomp.tcp.port = 15674\n")
    container.start()
    assert published(container) == {MANAGEMENT, STOMP, WEB_STOMP, MQTT}
    assert "Leveret does not have rabbitmq_web_stomp_examples" in container.log()


@pytest.mark.parametrize(
    "variable, value, expected",
    [
        ("RABBITMQ_ENABLED_PLUGINS", "rabbitmq_web_mqtt,rabbitmq_prometheus", {MQTT, WEB_MQTT, METRICS}),
        ("RABBITMQ_ENABLED_PLUGINS", "ALL", set(PORTS)),
        ("RABBITMQ_ENABLED_PLUGINS", "", set()),
        ("RABBITMQ_ENABLED_PLUGINS_FILE", "/etc/other", {STOMP, MANAGEMENT}),
    ],
)
def test_variable_replaces_the_file(container, variable, value, expected):
    container.write("/etc/other", "[rabbitmq_stomp,rabbitmq_management].")
    container.environment[variable] = value
    container.start()
    assert published(container) == expected


def test_commands_before_the_start_change_the_file(container):
    commands = "set --offline rabbitmq_web_mqtt", "enable --offline rabbitmq_tracing rabbitmq_stomp", "disable --offline rabbitmq_mqtt"
    container.start("sh", "-c", " && ".join([*(f"rabbitmq-plugins {it}" for it in commands), "exec rabbitmq-server"]))
    assert published(container) == {MANAGEMENT, STOMP}


def test_commands_on_a_running_node_switch_ports_and_outlast_a_restart(container):
    container.write(FILE, "[rabbitmq_web_stomp].")
    container.start()
    assert published(container) == {STOMP, WEB_STOMP}
    container.run("rabbitmq-plugins enable rabbitmq_management rabbitmq_mqtt && rabbitmq-plugins disable rabbitmq_stomp")
    assert published(container) == {MANAGEMENT, MQTT}
    assert container.get(MANAGEMENT, "/api/whoami", login=":".join(printed_login(container)))[0] == 200
    container.stop()
    container.start()
    assert published(container) == {MANAGEMENT, MQTT}
    container.stop()
    container.write(FILE, "[].")
    container.start()
    assert published(container) == set()
    container.run("rabbitmq-plugins is_enabled rabbitmq_mqtt", 69)


def test_command_says_that_a_read_only_file_misses_its_change(container):
    container.volumes.remove("etc/rabbitmq")
    container.start()
    container.await_start()
    assert "enabled_plugins does not have this change" in container.run("rabbitmq-plugins enable rabbitmq_mqtt").stdout
    assert MQTT in published(container)
    container.stop()
    container.start()
    assert MQTT not in published(container)
    container.run("rabbitmq-diagnostics check_protocol_listener mqtt && rabbitmq-plugins enable rabbitmq_mqtt")
    assert MQTT in published(container)


def test_configured_interfaces_and_leveret_server_stay_on_loopback(container):
    container.write(FILE, "[rabbitmq_management,rabbitmq_web_mqtt].")
    settings = "management.tcp.ip = 127.0.0.1\nweb_mqtt.tcp.ip = 127.0.0.1\nweb_stomp.tcp.port = 15674\n"
    container.write("/etc/rabbitmq/rabbitmq.conf", settings)
    container.start()
    assert published(container) == {MQTT}
    container.stop()
    container.environment["LEVERET_DATA_DIR"] = "/var/lib/rabbitmq/own"
    container.start("leveret", "server", "--set", "leveret.plugins.web_stomp=true")
    container.await_start()
    container.run("rabbitmq-plugins enable rabbitmq_mqtt rabbitmq_management")
    assert published(container) == set()


@pytest.mark.parametrize("setting", ["management.tcp.port = 15672", "leveret.plugins.mqtt = true"])
def test_requested_listener_on_a_taken_default_port_stops_the_start(container, setting):
    container.write("/etc/own.conf", f"listeners.tcp.1 = 1883\nlisteners.tcp.2 = 15672\n{setting}\n")
    failed = container.run("leveret server --config /etc/own.conf --data-dir /var/lib/rabbitmq/own", 1)
    assert "cannot listen on 127.0.0.1:1" in failed.stderr
