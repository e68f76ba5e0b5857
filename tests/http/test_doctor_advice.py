"""Every rule of `doctor`: a test brings the trouble about, follows the printed advice, and sees the finding end."""

import contextlib
import json
import re
import resource
import socket
import subprocess
import threading
import uuid
from pathlib import Path

import pytest
from harness.certificates import replace
from harness.clock import HostClock
from harness.cluster import Cluster, ctl, name_of, rows, wait_for_voters, wipe
from harness.doctor import connect, cure, find, paste, poll, shell
from harness.federation import federate, until
from harness.logins import code, service_settings, web_service
from harness.management import DEADLINE_S, start
from harness.mqtt_wire import MqttWire
from harness.paths import ROOT
from harness.protocols import start_with_protocols
from harness.servers import free_port, serves
from harness.slow_disk import slow_syncs

pytestmark = pytest.mark.leveret_only

SERIOUS = '"serious"'
QUORUM = {"x-queue-type": "quorum"}


def test_every_rule_has_a_test_and_a_row_in_the_manual():
    variants = "".join(re.findall(r"enum Kind \{([^}]*)", (ROOT / "broker/operate/doctor/src/diagnosis.rs").read_text()))
    kinds = {re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower() for name in re.findall(r"^    (\w+),$", variants, re.MULTILINE)}
    assert set(re.findall(r'\bcure\(\w+, "(\w+)"', Path(__file__).read_text())) == kinds
    assert kinds <= set(re.findall(r"^\| `(\w+)` \|", (ROOT / "docs/reference/findings.md").read_text(), re.MULTILINE))


@pytest.fixture
def make(pytestconfig, tmp_path):
    """Creates a cluster, and does not start it."""
    with contextlib.ExitStack() as stack:

        def make(count=3):
            cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path / "cluster", count, **{"cluster.queue_groups": 1})
            return stack.enter_context(contextlib.closing(cluster))

        yield make


def fill(channel, queue, count=1, **arguments):
    channel.declare(queue, durable=True, arguments=arguments)
    channel.put(queue, *[b"x"] * count)


def is_ready(api):
    return api.user(None).get("/health/checks/ready-to-serve-clients").status == 200


def test_service_that_takes_calls_and_does_not_answer(launch):
    node, api, _ = start(launch)
    with node:
        api.put("/calls/%2F")
        caller, service = connect(node), connect(node)
        service.declare("service")
        service.consume("service", no_ack=True)

        def call():
            caller.put("service", b"", reply_to="caller", correlation_id=uuid.uuid4().hex, expiration="500", type="ping")

        cure(node, "calls_unanswered", "'ping'", meanwhile=call, by_hand=service.wire.sock.close, client=caller)


def test_service_that_answers_with_errors(launch):
    node, api, _ = start(launch)
    with node:
        api.put("/calls/%2F")
        client, states = connect(node), ["SUCCESS", "FAILURE"]
        client.declare("service")
        client.declare("caller")

        def call():
            for _ in range(5):
                task = uuid.uuid4().hex
                client.put("service", b"", reply_to="caller", correlation_id=task)
                client.get("service")
                client.put("caller", json.dumps({"status": states[-1]}).encode(), correlation_id=task)
                client.get("caller")

        cure(node, "calls_failing", "100 % of its recent calls", meanwhile=call, by_hand=states.pop, client=client)


def test_misspelled_arguments(node):
    client = connect(node)
    client.declare("jobs", arguments={"x-mesage-ttl": 1000, "x-owner": "billing"})
    client.exchange("events", arguments={"x-alternate-exchange": "rest"})
    finding = find(node, "unknown_argument", "Did the client mean 'alternate-exchange'?")
    assert "'events'" in finding["evidence"][0] and "x-owner" not in ctl(node, "doctor", code=None)
    cure(node, "unknown_argument", "Did the client mean 'x-message-ttl'?", by_hand=lambda: client.delete("jobs"), client=client)


def test_node_without_file_descriptors(launch):
    node, api, _ = start(launch)
    with node:
        client, leaked = connect(node), []
        resource.prlimit(node.pid(), resource.RLIMIT_NOFILE, (200, 2048))
        until(lambda: leaked.extend(socket.create_connection((node.host, node.port)) for _ in range(20)) or not is_ready(api), "the node is full")

        def leak():
            leaked.append(socket.create_connection((node.host, node.port)))

        cure(node, "node_refuses_clients", "out of file descriptors", meanwhile=leak, client=client)
        assert is_ready(api)


def test_sockets_that_never_log_in_fill_connection_max(launch):
    node, api, _ = start(launch, connection_max=5, handshake_timeout=600_000)
    with node:
        client, leaked = connect(node), []

        def leak():
            leaked.append(socket.create_connection((node.host, node.port)))

        until(lambda: leak() or (len(leaked) > 5 and not is_ready(api)), "the node is full")
        find(node, "node_refuses_clients", "connection_max", leak)
        cure(node, "node_refuses_clients", "'guest' has 1 connection", by_hand=lambda: [it.close() for it in leaked], client=client)


def test_node_at_its_channel_limit(launch):
    node, api, _ = start(launch, channel_max_per_node=2)
    with node:
        client, leaker = connect(node), connect(node)
        assert not is_ready(api)
        cure(node, "node_refuses_clients", "channel_max_per_node", by_hand=leaker.wire.close, client=client)


def test_states_that_an_operator_has_left_behind(node):
    for command in ("drain", "stop_app"):
        ctl(node, command)
        cure(node, "node_drained", SERIOUS)
    client, consumer = connect(node), connect(node)
    ctl(node, "suspend_listeners")
    cure(node, "node_refuses_clients", "suspended", client=client)
    fill(client, "--help it's")
    paste(node, "leveret messages pause -- \"--help it's\"")
    consumer.consume("--help it's")
    cure(node, "queue_paused", SERIOUS, client=client)
    consumer.deliveries(1)


def test_port_that_another_program_holds(launch):
    address = "127.0.0.1", free_port()
    with launch("taken", **{"stomp.listeners.tcp.default": f"127.0.0.1:{address[1]}"}).start() as node:
        ctl(node, "stop_app")
        with socket.create_server(address) as other:
            ctl(node, "start_app")
            cure(node, "node_refuses_clients", "did not open", by_hand=other.close, client=connect(node))
            socket.create_connection(address).close()


def test_limits_of_virtual_hosts_and_users(node):
    client = connect(node)
    ctl(node, "set_vhost_limits", '{"max-connections":1,"max-queues":500}')
    assert code(lambda: connect(node)) == 530
    cure(node, "limit_reached", SERIOUS, client=client)
    assert '"max-queues":500' in ctl(node, "list_vhost_limits")
    for *command, key in (("set_vhost_limits", "max-queues"), ("set_user_limits", "guest", "max-connections"), ("set_user_limits", "guest", "max-channels")):
        ctl(node, *command, json.dumps({key: 0}))
        assert code(lambda: connect(node).declare()) in (406, 530)
        assert key in cure(node, "limit_reached", SERIOUS)["summary"]


def test_refused_logins_and_virtual_hosts(node):
    client, attempt = connect(node), lambda: code(lambda: connect(node, "nova", "secret").wire.close())
    find(node, "clients_refused", "invalid credentials", attempt)
    ctl(node, "add_user", "nova", "secret")

    def permit():
        ctl(node, "set_permissions", "nova", ".*", ".*", ".*")

    cure(node, "clients_refused", "access to vhost", meanwhile=attempt, by_hand=permit, client=client)


def test_refused_requests_become_serious(node):
    client, wanted = connect(node), {"durable": False}
    client.declare("conductor", durable=True)

    def attempt():
        code(lambda: client.wire.channel().declare("conductor", **wanted))

    finding = cure(node, "clients_refused", SERIOUS, meanwhile=attempt, by_hand=lambda: wanted.update(durable=True), client=client)
    assert "inequivalent arg 'durable'" in finding["evidence"][0]


def test_alarms_and_levels_near_them(launch):
    node, api, _ = start(launch)
    with node:
        client = connect(node)
        ctl(node, "set_vm_memory_high_watermark", "0")
        cure(node, "publishers_blocked", "memory", client=client)
        ctl(node, "set_disk_free_limit", "1000000GB")
        cure(node, "publishers_blocked", "disk", client=client)
        ctl(node, "set_disk_free_limit", str(api.get("/nodes").json[0]["disk_free"] * 2 // 3))
        cure(node, "near_limit", "disk", client=client)


def test_unread_queues_lose_nothing_to_the_first_advice(node):
    client = connect(node)
    for queue in ("jobs", "notifications.info", "reply_1"):
        fill(client, queue)
    for finding in poll(node, lambda found: sum("queue" in it for it in found) == 3, None):
        paste(node, finding["command"])
    assert [row["messages"] for row in rows(node, "list_queues", "messages")] == [1, 1, 1]
    consumer = connect(node)
    cure(node, "no_consumer", by_hand=lambda: consumer.consume("jobs"), client=client)
    cure(node, "unread_notifications", last_resort=True, client=client)
    cure(node, "stale_queue", last_resort=True, client=client)


def test_full_queue_and_stuck_dead_letters(node):
    client = connect(node)
    ctl(node, "set_policy", "cap", "^dead$", '{"max-length":2,"overflow":"reject-publish","message-ttl":9000000}')
    keeping = {"x-overflow": "reject-publish", "x-dead-letter-strategy": "at-least-once", "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    fill(client, "source", 2, **QUORUM, **keeping, **{"x-message-ttl": 1})
    cure(node, "dead_letters_stuck", "no route", by_hand=lambda: client.declare("dead", durable=True), client=client)
    client.put("source", b"x")
    find(node, "dead_letters_stuck", "refuses")
    assert not re.search("delete_queue|purge_queue", ctl(node, "doctor", code=None))
    assert '"message-ttl":9000000' in cure(node, "queue_full", client=client)["command"]
    until(lambda: client.declare("dead", passive=True).message_count == 3, "the dead letter arrives")


def parking(client):
    """The arguments that keep a queue's dead letters in the queue `parked`."""
    client.declare("parked", durable=True)
    return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "parked"}


def test_key_that_a_failing_message_blocks(node):
    client = connect(node)
    fill(client, "orders", 2, **QUORUM, **parking(client), **{"x-message-key": "routing-key", "x-key-concurrency": 1, "x-delivery-limit": 1000})

    def fail():
        if message := client.get("orders", no_ack=False):
            client.reject(message.delivery_tag)

    cure(node, "key_blocked", "Key 'orders'", meanwhile=fail, last_resort=True, client=client)


def test_dead_letters_that_are_dropped(node):
    client = connect(node)
    client.declare("source", arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
    client.put("source", b"x")
    cure(node, "dead_letters_dropped", "routing key 'dead'", meanwhile=lambda: client.put("source", b"x"), by_hand=lambda: client.declare("dead"), client=client)


def test_full_key_index(node):
    client = connect(node)
    client.declare("orders", durable=True)
    # The indexes may always take 16 MiB.
    for key in range(70_000):
        client.publish("", "orders", b"x", correlation_id=f"{key:0255}")
    waiting = 70_000
    while waiting:
        waiting -= client.settled()
    ctl(node, "set_vm_memory_high_watermark", "absolute", "30000")
    find(node, "publishers_blocked")
    ctl(node, "set_policy", "keys", "^orders$", '{"message-key":"correlation-id","key-order":"fair"}')
    assert "The index is full" in paste(node, find(node, "key_index_full")["command"])
    cure(node, "key_index_full", by_hand=lambda: ctl(node, "set_vm_memory_high_watermark", "0.6"), client=client)


def test_growth_loops_and_unroutable_publishes(node):
    client = connect(node)
    fill(client, "notifications.info")
    fill(client, "poison", **QUORUM, **parking(client), **{"x-delivery-limit": 100_000})

    def misbehave():
        for _ in range(5):
            client.put("notifications.info", b"x")
            client.put("nowhere", b"x")
            if message := client.get("poison", no_ack=False):
                client.reject(message.delivery_tag)

    assert "last_resort" not in find(node, "queue_growing", "notifications.info", misbehave)
    reader = connect(node)
    cure(node, "queue_growing", meanwhile=misbehave, by_hand=lambda: reader.consume("notifications.info", no_ack=True), client=client)
    cure(node, "redelivery_loop", meanwhile=misbehave, last_resort=True, client=client)
    until(lambda: client.get("parked"), "the failing message is kept")
    cure(node, "unroutable", meanwhile=misbehave, by_hand=lambda: client.declare("nowhere"), client=client)


def test_stuck_consumer_on_a_busy_channel(node):
    client, server = connect(node), connect(node)
    server.qos(1)
    fill(client, "compute.host7", 5)
    for queue in ("compute_fanout_1", "compute.host7"):
        server.declare(queue, durable=True)
        server.consume(queue)
    server.deliveries(1)

    def broadcast():
        client.put("compute_fanout_1", b"x")
        server.ack(server.deliveries(1)[0].delivery_tag)

    assert find(node, "consumer_stuck", SERIOUS, broadcast)["queue"] == "compute.host7"
    cure(node, "consumer_stuck", client=client)
    until(lambda: client.declare("compute.host7", passive=True).message_count == 5, "the message returns")


def test_consumer_that_does_not_read(node):
    client, sleeper = connect(node), connect(node)
    client.declare("jobs")
    sleeper.consume("jobs", no_ack=True)
    client.put("jobs", *[bytes(1 << 20)] * 40)
    cure(node, "queue_stalled", "does not take its deliveries", last_resort=True, client=client)


def test_slow_disk_holds_publishers(launch, tmp_path):
    node = launch("slow")
    delay = slow_syncs([node], tmp_path)
    with node.start():
        client, publisher, repair = connect(node), connect(node), lambda: delay(node, 0)
        fill(client, "jobs")
        delay(node, 300)
        cure(node, "slow_disk", meanwhile=lambda: client.put("jobs", b"x", delivery_mode=2), by_hand=repair, client=client)
        delay(node, 9000)
        publisher.publish("", "jobs", b"x", delivery_mode=2)
        cure(node, "clients_waiting", "sync of the disk", by_hand=repair, client=client)
        delay(node, 4000)
        flood = threading.Thread(target=lambda: [publisher.publish("", "jobs", bytes(1 << 20), delivery_mode=2) for _ in range(80)])
        flood.start()
        cure(node, "publishers_throttled", by_hand=repair, client=client)
        flood.join()


def test_damage(launch):
    with launch("damaged", **{"journal.segment_size_bytes": 1 << 20}).start() as node:
        client = connect(node)
        client.declare("jobs", durable=True)
        for number in range(40):
            client.put("jobs", b"<%06d>" % number * 8000, delivery_mode=2)
        node.restart()

        def damage(number):
            for path in (node.data_dir / "journal").glob("*.journal"):
                if (offset := path.read_bytes().find(b"<%06d>" % number)) >= 0:
                    with path.open("r+b") as file:
                        file.seek(offset)
                        file.write(b"!")
            ctl(node, "scrub", "--full-speed")

        damage(5)
        cure(node, "data_lost", client=connect(node))
        damage(25)
        cure(node, "data_damaged", client=connect(node))


def test_interrupted_restore(node, launch, tmp_path):
    client, file = connect(node), tmp_path / "backup"
    client.declare("jobs", durable=True)
    client.put("jobs", *[bytes(1 << 20)] * 30, delivery_mode=2)
    paste(node, f"leveret backup {file}")
    target = launch("target")
    delay = slow_syncs([target], tmp_path)
    with target.start():
        delay(target, 1500)
        with subprocess.Popen([node.binary, "restore", file, "--data-dir", target.data_dir]) as restore:
            find(target, "restore_unfinished")
            restore.kill()
        delay(target, 0)

        def resume():
            until(lambda: shell(target, f"leveret restore {file}").returncode == 0, "the restore ends")

        cure(target, "restore_unfinished", by_hand=resume)


def test_certificates_and_failed_handshakes(launch, tmp_path):
    certificate, key, port = tmp_path / "node.pem", tmp_path / "node.key", free_port()

    def issue(days=365):
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=localhost"
        subprocess.run([*request.split(), "-days", str(days), "-keyout", key, "-out", certificate], check=True, capture_output=True)

    def renew():
        issue()
        until(lambda: "No certificates" in ctl(node, "check_certificate_expiration", code=None), "the node reloads")

    issue(3)
    with launch("tls", **{"listeners.ssl.default": f"127.0.0.1:{port}", "ssl_options.certfile": certificate, "ssl_options.keyfile": key}).start() as node:
        client, ports = connect(node), [node.port, port]
        cure(node, "certificate", "expires in", by_hand=renew, client=client)
        certificate.write_text("")
        cure(node, "certificate", "must be replaced", by_hand=renew, client=client)
        cure(node, "clients_refused", "TLS handshake", meanwhile=lambda: serves(ports[-1]), by_hand=ports.pop, client=client)


def test_exposed_guest(launch):
    with launch("exposed", loopback_users="none", **{"listeners.tcp.all": f"0.0.0.0:{free_port()}"}).start() as node:
        ctl(node, "add_user", "nova", "secret")
        ctl(node, "set_permissions", "nova", ".*", ".*", ".*")
        cure(node, "guest_exposed", last_resort=True, client=connect(node, "nova", "secret"))


def test_websocket_that_admits_guest_from_any_site(launch):
    with start_with_protocols(launch, {"loopback_users": "none"}).server as node:
        ctl(node, "add_user", "nova", "secret")
        ctl(node, "set_permissions", "nova", ".*", ".*", ".*")
        cure(node, "websocket_open", by_hand=lambda: ctl(node, "delete_user", "guest"), client=connect(node, "nova", "secret"))


def test_failing_authentication_backend(launch):
    replies = [(200, "allow"), (500, "")]
    with web_service(lambda _: replies[-1]) as url, launch("auth", **{"auth_backends.1": "internal", "auth_backends.2": "http"}, **service_settings(url)).start() as node:
        cure(node, "auth_backend_failing", meanwhile=lambda: code(lambda: connect(node, "ann", "secret")), by_hand=replies.pop, client=connect(node))


def test_failed_links(launch):
    node, api, _ = start(launch)
    with node:
        client = connect(node)
        client.exchange("fed", durable=True)
        federate(api, "%2F", node.url("up"))
        cure(node, "federation_link_down", by_hand=lambda: api.put("/vhosts/up"), client=client)
        shovel = {"src-uri": node.url("far"), "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}
        ctl(node, "set_parameter", "shovel", "move", json.dumps(shovel))
        cure(node, "shovel_down", by_hand=lambda: api.put("/vhosts/far"), client=client)


def test_shovel_with_unroutable_messages(node):
    client = connect(node)
    fill(client, "outbox")
    client.declare("orders", durable=True)
    client.bind("orders", "amq.direct", "other")
    shovel = {"src-uri": "amqp://", "src-queue": "outbox", "dest-uri": "amqp://", "dest-exchange": "amq.direct"}
    ctl(node, "set_parameter", "shovel", "move", json.dumps(shovel))
    cure(node, "shovel_blocked", "no binding", by_hand=lambda: client.bind("orders", "amq.direct", "outbox"), client=client)


def test_alarms_name_the_messages_that_no_consumer_takes(launch):
    node, api, _ = start_with_protocols(launch)
    with node:
        client = connect(node)
        MqttWire(node, "away", 1000).subscribe("news").leave()
        assert MqttWire(node, "").publish("news", b"kept") == 0
        client.declare("source", durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "missing"})
        client.put("source", bytes(100_000))
        find(node, "dead_letters_stuck")
        ctl(node, "set_disk_free_limit", "1000000GB")
        cure(node, "publishers_blocked", "Stuck messages hold space", client=client)
        api.put("/vhost-limits/%2F/max-bytes", {"value": 50_000})
        finding = find(node, "limit_reached", "absent MQTT clients")
        for holder, command in ("stuck messages", "messages delete"), ("absent MQTT clients", "ctl purge_queue"):
            line = until(lambda holder=holder: next((line for line in node.log().splitlines() if f"{holder} hold space" in line), None), holder)
            assert f"leveret {command} --vhost='/' " in line
        assert paste(node, finding["last_resort"]["command"]) == "Deleted 1 message.\n"
        poll(node, lambda findings: all(finding["kind"] != "limit_reached" for finding in findings), None)
        client.put("source", b"accepted")


def test_data_of_an_earlier_release(node):
    uri = f"amqps://127.0.0.1:{free_port()}"

    def set_upstream(uri):
        ctl(node, "set_parameter", "federation-upstream", "up", json.dumps({"uri": uri}))

    set_upstream(f"{uri}?verify=verify_none&set_by=upgrade")
    connect(node).exchange("own", durable=True, arguments={"alternate-exchange": "amq.fanout"})
    ctl(node, "set_permissions", "guest", ".*", "^(?!amq.fanout)", ".*")
    node.stop()
    # Without this file the directory counts as that of release 0.1.0.
    (node.data_dir / "checkpoints/group-4294967295.checkpoint").unlink()
    client = connect(node.start())
    cure(node, "access_changes", "user 'guest'", by_hand=lambda: ctl(node, "set_permissions", "guest", ".*", ".*", ".*"), client=client)
    cure(node, "finalize_due", client=client)
    cure(node, "unverified_link", by_hand=lambda: set_upstream(uri), client=client)


def test_dead_letters_that_the_previous_release_drops_are_kept(node):
    arguments = {"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    connect(node).declare("source", durable=True, arguments=arguments)
    node.stop()
    (node.data_dir / "checkpoints/group-4294967295.checkpoint").unlink()
    client = connect(node.start())
    client.put("source", b"kept")
    assert cure(node, "queue_will_keep", by_hand=lambda: ctl(node, "finalize_upgrade"), client=client)["queue"] == "source"
    cure(node, "dead_letters_stuck", "retries 1.", by_hand=lambda: client.declare("dead", durable=True), client=client)
    assert client.bodies("dead") == [b"kept"]


def test_wrong_cookie(make, tmp_path):
    cluster = make().start()
    first, _, odd = cluster.nodes
    odd.stop()
    odd.settings["cluster.cookie_file"] = cookie = tmp_path / "other"
    cookie.write_text("another secret altogether")
    cookie.chmod(0o600)
    odd.start(wait=False)
    assert len({paste(node, find(node, "peer_rejected", "cookie")["command"]).split()[-1] for node in (first, odd)}) == 2
    assert "force_standalone_boot" not in ctl(odd, "doctor", code=69)

    def copy_cookie():
        odd.kill()
        cookie.write_text(cluster.cookie.read_text())
        odd.start()

    cure(first, "peer_rejected", by_hand=copy_cookie)


def test_weak_cookie(launch, tmp_path):
    cookie, second = tmp_path / "cookie", tmp_path / "cookie.second"
    replace(cookie, "secret cookie here")
    with launch("cookie", **{"cluster.cookie_file": cookie, "cluster.listen": f"127.0.0.1:{free_port()}"}).start() as node:
        assert find(node, "weak_cookie", "well known")["severity"] == "serious"
        replace(second, "tulip")
        replace(cookie, "5e0c1b7d29f84a63b0d7e19c4f2a8d56")
        cure(node, "weak_cookie", "fewer than 20", by_hand=second.unlink, client=connect(node))


def test_missing_nodes(make):
    cluster = make().start()
    first, second, third = cluster.nodes
    client = connect(first)
    fill(client, "jobs")
    third.kill()
    cure(first, "node_down", by_hand=third.start, client=client)

    def lose_majority():
        second.kill()
        third.kill()

    lose_majority()
    cure(first, "no_majority", by_hand=cluster.start)
    lose_majority()
    cure(first, "queues_unavailable", by_hand=cluster.start)
    cluster.kill()
    first.start(wait=False)
    cure(first, "not_started", by_hand=cluster.start)


def test_transaction_that_waits_for_a_queue(make):
    cluster = make().start()
    first, _, third = cluster.nodes
    ctl(first, "set_policy", "alone", "^alone$", json.dumps({"ha-mode": "nodes", "ha-params": [name_of(third)]}))
    client = connect(first)
    worker = client.wire.channel()
    worker.call("tx.select")
    for queue in ("alone", "everywhere"):
        client.declare(queue, durable=True)
        worker.publish("", queue, b"x")
    third.kill()
    worker.send("tx.commit")
    cure(first, "transactions_waiting", "'alone'", by_hand=third.start)
    worker.expect("tx.commit-ok")


def test_start_command_is_that_of_the_nodes_supervisor(make):
    cluster = make()
    first, _, third = cluster.start().nodes
    third.kill()
    # The node is the first process of its namespace, as in a container.
    contained = ["unshare", "--user", "--map-root-user", "--pid", "--fork"]
    for prefix, expected in (
        (["sh", "-c", 'SYSTEMD_EXEC_PID=$$ exec "$@"', "sh"], r"systemctl( --user)? start \S+$"),
        (["env", "SYSTEMD_EXEC_PID=1", "INVOCATION_ID=inherited"], "leveret ctl cluster_status "),
        (["env", "KUBERNETES_SERVICE_HOST=127.0.0.1", *contained], "kubectl "),
        (["env", "KUBERNETES_SERVICE_HOST=", "KOLLA_SERVICE_NAME=rabbitmq", *contained], "(docker|podman) start rabbitmq$"),
    ):
        first.kill()
        first.start(prefix)
        assert re.match(expected, find(first, "node_down", name_of(third))["command"])


def test_member_that_has_yet_to_find_its_cluster(make):
    cluster = make()
    first, _, third = cluster.start().nodes
    third.kill()
    # Without its data and with unreachable initial members, it listens and belongs to no cluster.
    wipe(third)
    third.settings |= {f"cluster_formation.classic_config.nodes.{at}": f"node{at}@127.0.0.1:{free_port()}" for at in (1, 2)}
    third.start(wait=False)
    find(first, "node_down", "has lost its data")
    assert "refuses this node" not in first.log()


def test_member_that_returns_with_an_empty_disk(make):
    first, _, third = make().start().nodes
    wait_for_voters(first, 3)
    third.kill()
    wipe(third)
    third.start(wait=False)
    assert f"forget_cluster_node {name_of(third)}" in find(third, "not_started", "on another node")["advice"]
    assert "repair the network" not in ctl(third, "doctor", code=69)
    cure(first, "node_down", "has lost its data", last_resort=True)
    third.wait_serving()


def test_cluster_of_two(make):
    cluster = make(2).start()
    first = cluster.nodes[0]
    cure(first, "two_nodes", by_hand=cluster.add().start)


def test_discards_and_departed_agents_but_no_leftovers_of_a_restart(node):
    client, agent = connect(node), connect(node)
    client.exchange("compute_fanout", "fanout")
    client.exchange("vo-Port-1.1_fanout", "fanout")
    for queue in ("compute.gone.example", "vo-Port-1.1.gone.example", "compute.alive", "orders.failed"):
        client.declare(queue)
    agent.consume("compute.alive")
    for queue in ("reply_1", "vo-Port-1.1_fanout_1"):
        fill(client, queue, **{"x-message-ttl": 0})
    fill(client, "retry", **{"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "compute.alive"})
    agent.ack(agent.deliveries(1)[0].delivery_tag)
    fill(client, "jobs", 3, **{"x-message-ttl": 0})

    def reported(kind):
        findings = json.loads(shell(node, "leveret ctl doctor --window 600 --formatter json").stdout)["findings"]
        return [finding["queue"] for finding in findings if finding["kind"] == kind]

    def publish():
        client.put("jobs", b"x")

    find(node, "agent_departed", "'compute.gone.example', 'vo-Port-1.1.gone.example'")
    assert (reported("agent_departed"), reported("messages_discarded")) == (["compute.gone.example"], ["jobs"])
    cure(node, "agent_departed", "host 'gone.example'", last_resort=True, client=client)
    assert "gone" not in ctl(node, "list_queues")
    cure(node, "messages_discarded", "busiest publisher", meanwhile=publish, by_hand=lambda: agent.consume("jobs", no_ack=True), client=client)


def test_advice_fits_the_cause(node):
    ctl(node, "add_vhost", "shop")
    ctl(node, "set_permissions", "-p", "shop", "guest", ".*", ".*", ".*")
    client, consumer = connect(node, vhost="shop"), connect(node, vhost="shop")
    consumer.qos(1)
    for queue, arguments in (("single", {"x-single-active-consumer": True}), ("rate", {"x-delivery-rate": 1}), ("paused", {})):
        fill(client, queue, **arguments, **{"x-max-length": 1, "x-overflow": "reject-publish"})
        consumer.consume(queue)
        consumer.deliveries(1)
        client.put(queue, bytes(len(queue)))
    paste(node, "leveret messages pause --vhost shop paused")
    for advice in ("Speed up its single active consumer", "Raise its delivery rate", "Resume its deliveries"):
        assert "busiest publisher" in find(node, "queue_full", advice)["evidence"][-1]
    assert "list_queues" in find(node, "unroutable", "declare the queues", lambda: client.put("nowhere", b"x"))["command"]
    ctl(node, "set_disk_free_limit", "1000000GB")
    find(node, "publishers_blocked", "in vhost 'shop', with 7 B")


def test_full_and_slow_member(make, tmp_path):
    cluster = make()
    delay = slow_syncs(cluster.nodes, tmp_path)
    first, _, sick = cluster.start().nodes
    client = connect(first)
    fill(client, "jobs")
    ctl(sick, "set_disk_free_limit", "1000000GB")
    cure(first, "replicas_paused", client=client)
    delay(sick, 500)
    cure(first, "slow_node", "drain", meanwhile=lambda: [client.put("jobs", b"x", delivery_mode=2) for _ in range(5)], client=client)


@pytest.mark.parametrize("leaders", ["running", "restarted"])
def test_lagging_member(make, leaders):
    cluster = make()
    for node in cluster.nodes:
        node.settings |= {"cluster.catch_up_bytes_per_second": 1 << 20, "cluster.log_keep_bytes": 1 << 20, "journal.checkpoint_interval_ms": 500}
    first, second, late = cluster.start().nodes
    client = connect(first)
    fill(client, "jobs")
    late.stop()
    for _ in range(700):
        client.put("jobs", bytes(40_000), delivery_mode=2)
    if leaders == "restarted":
        # The new leaders have never heard from the late node.
        first.kill()
        second.kill()
        second.start(wait=False)
        first.start()
        first.wait_serving(DEADLINE_S)
        client = connect(first)
    late.start(wait=False)
    cure(first, "replica_lagging", client=client)
    late.wait_serving(DEADLINE_S)


def test_wrong_clock(make):
    cluster = make(2)
    first, wrong = cluster.nodes
    clock = HostClock(wrong)
    clock.set(1)
    wrong.start(clock.prefix, wait=False)
    cluster.start()
    assert cure(first, "clock_skew", by_hand=lambda: clock.set(0), client=connect(first))["command"] == "timedatectl set-ntp true"


def test_too_few_replicas(make):
    first, _, third = make().start().nodes
    client = connect(first)
    fill(client, "jobs", **QUORUM, **{"x-quorum-initial-group-size": 3})
    ctl(first, "shrink", name_of(third))
    cure(first, "too_few_replicas", client=client)


def test_replicas_in_one_zone(make):
    cluster = make(4)
    for node, zone in zip(cluster.nodes, "abbc", strict=True):
        node.settings["cluster.zone"] = zone
    first = cluster.start().nodes[0]
    client = connect(first)
    ctl(first, "set_policy", "near", "^jobs$", json.dumps({"ha-mode": "nodes", "ha-params": [name_of(node) for node in cluster.nodes[:3]]}))
    fill(client, "jobs")
    cluster.nodes[2].settings["cluster.zone"] = "c"
    cure(first, "zone_critical", by_hand=cluster.nodes[2].restart, client=client)
