"""SIGTERM ends a node with exit code 0 and without a panic, whatever its interfaces have in flight."""

import signal
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
from harness import amqp10, federation
from harness.cluster import Cluster, ctl, name_of
from harness.logins import listens, service_settings, web_service
from harness.management import Api
from harness.mqtt_wire import MqttWire
from harness.protocols import enable
from harness.servers import free_port
from harness.stomp_wire import StompWire
from harness.stream_brokers import stream_client
from test_nodes import PERSISTENT, until
from test_power import opened

MESSAGE = {"routing_key": "jobs", "properties": {}, "payload": "job", "payload_encoding": "string"}
PUBLISH = "/exchanges/%2F/amq.default/publish"
DEADLINE_S = 60


@pytest.fixture
def started(pytestconfig, tmp_path, launch):
    """Starts one node or three. Returns them, and the API of the first, which serves all protocols."""
    with ExitStack() as stack:

        def start(count, settings):
            if count == 1:
                nodes = [launch("stopping", **settings)]
            else:
                nodes = Cluster(pytestconfig.getoption("--binary"), tmp_path, count, **{"cluster.queue_groups": 1}, **settings).nodes
            enable(nodes[0])
            nodes[0].settings["management.tcp.port"] = port = free_port()
            for node in nodes:
                stack.enter_context(node).start(wait=False)
            for node in nodes:
                node.wait_serving()
            Api(port).eventually("/whoami", bool)
            return nodes, Api(port)

        yield start


def check_clean_stop_and_start(node):
    assert node.stop() == 0, node.log()
    assert "panic" not in node.log() and " ERROR " not in node.log(), node.log()
    node.start()
    until(lambda: "store is open" in node.log(), "the node logs its start")
    assert "clean=true" in node.log(), node.log()


def repeat(stack, work):
    """Calls `work` in a thread until it fails, and returns once it has succeeded."""
    has_succeeded, is_over = threading.Event(), threading.Event()

    def run():
        # Each client has its own exceptions for a broker that stops.
        with suppress(Exception):
            while not is_over.is_set():
                work()
                has_succeeded.set()

    threading.Thread(target=run, daemon=True).start()
    stack.callback(is_over.set)
    assert has_succeeded.wait(DEADLINE_S)


def command(stack, node, *words):
    """Starts a command of the binary, and does not read its output."""
    line = [node.binary, words[0], "--data-dir", node.data_dir, *words[1:]]
    process = stack.enter_context(subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL))
    stack.callback(process.kill)
    return process


@pytest.mark.parametrize("count", [1, 3])
def test_stop_with_work_in_flight_on_every_interface(started, count):
    login_is_pending, is_over = threading.Event(), threading.Event()

    def never_answer(_):
        login_is_pending.set()
        is_over.wait(DEADLINE_S)

    with web_service(never_answer) as url, ExitStack() as stack:
        stack.callback(is_over.set)
        backends = {"auth_backends.1": "internal", "auth_backends.2": "http", **service_settings(url)}
        nodes, api = started(count, {**backends, "leveret.shutdown_timeout": 0, "auth_http.request_timeout": 60_000})
        node = nodes[0]
        _, channel = opened(node)
        for queue in ("jobs", "shovelled", "backlog", "moved"):
            channel.queue_declare(queue, durable=True)
        for _ in range(40):
            channel.basic_publish("", "backlog", bytes(100_000), PERSISTENT)
        assert command(stack, node, "backup", "-").stdout.read(1)
        job = api.post("/queues/%2F/backlog/messages/jobs", {"action": "move", "destination": {"queue": "moved"}, "rate": 1})
        assert job.status < 300, job
        shovel = {"src-uri": "amqp://", "src-queue": "jobs", "dest-uri": node.url(), "dest-queue": "shovelled"}
        assert api.put("/parameters/shovel/%2F/mover", {"value": shovel}).status == 201
        api.put("/exchanges/%2F/fed", {"type": "fanout"})
        api.post("/bindings/%2F/e/fed/q/jobs", {})
        federation.federate(api, "%2F", node.url(), exchange="amq.topic")
        federation.running(api, "%2F")
        assert api.put("/traces/%2F/all", {"format": "json", "pattern": "#"}).status == 201
        command(stack, node, "ctl", "trace", "--queue", "jobs")

        mqtt, stomp = MqttWire(node, "sensor").subscribe("#"), StompWire(node.ports["stomp"]).connect()
        web_stomp, stream = StompWire(node.ports["web_stomp"], web=True).connect(), stream_client(node)
        stream.create("events")
        stream.declare_publisher("events")
        stream.subscribe("events")
        writer = stream_client(node)
        writer.declare_publisher("events")
        publisher, amqp = MqttWire(node, "publisher"), amqp10.Raw(node)
        amqp.send(amqp10.attach(0, "/queues/shovelled", True))
        channel.basic_consume("shovelled", lambda *_: None)
        repeat(stack, lambda: channel.basic_publish("", "jobs", b"job", PERSISTENT))
        repeat(stack, lambda: publisher.publish("readings", b"21"))
        repeat(stack, lambda: stomp.call("SEND", b"job", destination="/amq/queue/jobs"))
        repeat(stack, lambda: web_stomp.call("SEND", b"job", destination="/amq/queue/jobs"))
        repeat(stack, lambda: writer.publish(b"event"))
        repeat(stack, lambda: api.post(PUBLISH, MESSAGE))
        repeat(stack, lambda: api.post("/queues/%2F/shovelled/get", {"count": 5, "ackmode": "ack_requeue_true", "encoding": "auto"}))
        repeat(stack, lambda: api.get("/nodes"))
        repeat(stack, lambda: ctl(node, "list_queues"))
        mqtt.receive(ack=False)

        pool = stack.enter_context(ThreadPoolExecutor())
        pool.submit(api.user("stranger").get, "/whoami")
        pool.submit(MqttWire, node, "stranger", login=("other", "secret"))
        assert login_is_pending.wait(DEADLINE_S)
        stack.enter_context(socket.create_connection((node.host, api.port))).sendall(b"GET /api/nodes HTTP/1.1\r\n")
        check_clean_stop_and_start(node)


def test_stop_answers_the_http_request_in_flight_and_ends_the_traces(started):
    (node,), api = started(1, {"leveret.shutdown_timeout": DEADLINE_S * 1000})
    assert api.put("/traces/%2F/all", {"format": "json", "pattern": "#"}).status == 201
    with socket.create_connection((node.host, api.port), DEADLINE_S) as client, ThreadPoolExecutor() as pool:
        head = "PUT /api/queues/%2F/late HTTP/1.1\r\nhost: localhost\r\nauthorization: Basic Z3Vlc3Q6Z3Vlc3Q=\r\n"
        client.sendall(f"{head}content-length: 17\r\nexpect: 100-continue\r\n\r\n".encode())
        assert client.recv(1000).startswith(b"HTTP/1.1 100")
        stopped = pool.submit(check_clean_stop_and_start, node)
        until(lambda: not listens(api.port), "the stop closes the listener")
        client.sendall(b'{"durable": true}')
        assert client.recv(1000).startswith(b"HTTP/1.1 201")
        stopped.result()
    assert not api.eventually("/vhosts/%2F", bool)["tracing"]
    assert api.get("/queues/%2F/late").status == 200


def test_stop_while_commands_wait_for_paused_peers(started):
    (node, *peers), api = started(3, {"cluster.silence_ms": 5000, "leveret.shutdown_timeout": 0})
    api.put("/queues/%2F/jobs", {"durable": True})
    for peer in peers:
        peer.signal(signal.SIGSTOP)
    with ExitStack() as stack:
        stack.enter_context(ThreadPoolExecutor()).submit(api.post, PUBLISH, MESSAGE)
        commands = [("shrink", name_of(peers[0])), ("rebalance", "all"), ("add_vhost", "late"), ("drain",)]
        for words in commands:
            command(stack, node, "ctl", *words)
        until(lambda: all(f'verb="{verb}"' in node.log() for verb, *_ in commands), "the commands have begun", describe=node.log)
        assert node.stop() == 0, node.log()
    assert "panic" not in node.log(), node.log()
