"""oslo.messaging services move from RabbitMQ to three nodes under load, over `leveret migrate --live`."""

import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from harness.bridge import Bridge, until
from harness.management import Api, Managed, Three
from harness.rabbitmq4 import RabbitMQ4, install
from harness.servers import RabbitMQ, free_port
from test_oslo import OPTIONS, Service

pytestmark = [pytest.mark.timeout(900), pytest.mark.leveret_only]


class Load:
    """A client that calls and casts to both servers, sends a fanout and notifies, in numbered rounds. It repeats no call."""

    def __init__(self, service, first):
        self.service = service
        self.sent = range(first, first)
        self.longest_s = 0
        self.stops = threading.Event()
        self.future = ThreadPoolExecutor(1).submit(self.run)

    def run(self):
        while not self.stops.wait(0.05):
            number = self.sent.stop
            for name in ("nova", "neutron"):
                started = time.monotonic()
                assert self.service.ask("call", to=name, first=number, count=1) == [[name, number]]
                self.longest_s = max(self.longest_s, time.monotonic() - started)
                self.service.ask("cast", to=name, first=number, count=1)
            self.service.ask("fanout", first=number, count=1)
            self.service.ask("notify", first=number, count=1)
            self.sent = range(self.sent.start, number + 1)

    def next_rounds(self):
        rounds = range(self.sent.stop + 1, self.sent.stop + 11)
        until(lambda: self.future.result() if self.future.done() else rounds[-1] in self.sent)
        return set(rounds)

    def stop(self):
        self.stops.set()
        self.future.result()
        self.service.close()


def test_stopping_server_drops_requests_without_a_bridge(tmp_path):
    """A stopping server deletes its fanout queue. While it waits for the reply, it acks the requests in its socket, and never handles them.

    That is the cost of a restart on any broker. The migration test turns these acks off, so that it can demand that no call fails.
    """
    with RabbitMQ(tmp_path / "old") as old, closing(Service(old.start(), "nova", OPTIONS["durable-ha"], tmp_path / "nova.log")) as nova:
        for number, stop in enumerate(("stop_server", "stop_server_without_acking")):
            nova.ask("start_server")
            nova.ask("call", to="nova", first=0, count=1)
            nova.ask("pause_server")
            nova.ask("cast", to="nova", first=number, count=1)
            nova.ask(stop)
        nova.ask("start_server")
        until(lambda: 1 in nova.ask("seen", kind="cast"))
        assert nova.ask("seen", kind="cast") == [1]


@pytest.mark.parametrize(("broker", "options"), [(RabbitMQ, "durable-ha"), (RabbitMQ4, "stream-fanout")], ids=["3.10", "4.2"])
def test_services_move_under_load(pytestconfig, tmp_path, broker, options):
    if broker is RabbitMQ4:
        install()
    with ExitStack() as stack:
        api = Api(free_port())
        old = stack.enter_context(broker(tmp_path / "old", settings={"management.tcp.port": api.port, "management.tcp.ip": "127.0.0.1"}))
        old.plugins = ("rabbitmq_management",)
        old.start()
        is_4 = api.eventually("/overview", bool)["rabbitmq_version"].startswith("4.")
        if not is_4:
            assert api.put("/policies/%2F/ha", {"pattern": "", "definition": {"ha-mode": "all"}}).status == 201
        three = stack.enter_context(closing(Three(pytestconfig.getoption("--binary"), tmp_path / "new")))
        if is_4:
            for node in three.nodes:
                node.settings["leveret.compatibility"] = "rabbitmq-4"
        three.start()
        three.whole()
        new = three.nodes[1]
        bridge = stack.enter_context(closing(Bridge(three.binary, Managed(old, api, None), three.managed(0), tmp_path)))
        running, retired = {}, {"nova": [], "neutron": [], "ceilometer": []}
        kinds = {"nova": "cast", "neutron": "cast", "ceilometer": "notification"}

        def service(name, side):
            return stack.enter_context(closing(Service(side, name, OPTIONS[options], tmp_path / f"{name}-{time.monotonic_ns()}.log")))

        def seen(name):
            return retired[name] + running[name].ask("seen", kind=kinds[name])

        def move(name, side):
            role = "listener" if name == "ceilometer" else "server"
            if name in running:
                # See test_stopping_server_drops_requests_without_a_bridge.
                running[name].ask("stop_server_without_acking" if role == "server" else "stop_listener")
                retired[name] = seen(name)
                running[name].close()
            running[name] = service(name, side)
            running[name].ask(f"start_{role}")

        def check(load):
            load.next_rounds()
            rounds = load.next_rounds()
            until(lambda: all(rounds <= set(running[name].ask("seen", kind="fanout")) for name in ("nova", "neutron")))

        for name in kinds:
            move(name, old)
        loads = [Load(service("api1", old), 0)]
        bridge.start()
        assert "leveret.compatibility" not in bridge.log.read_text()
        assert (b"leveret.compatibility = rabbitmq-4" in subprocess.check_output([*bridge.migrate, "--dry-run"])) == is_4
        bridge.expect("Clients on the old broker: 4")
        loads.append(Load(service("api2", new), 1_000_000))
        for step in (
            lambda: None,
            lambda: move("nova", new),
            lambda: (bridge.close(), bridge.start()),
            lambda: move("ceilometer", new),
            lambda: move("nova", old),
            lambda: move("neutron", new),
            three.nodes[0].kill,
            lambda: (three.start(), bridge.stop(), bridge.start("--finish", "--leave-skipped")),
            lambda: move("nova", new),
        ):
            step()
            for load in loads:
                check(load)
        loads[0].stop()
        assert bridge.wait() == 0
        check(loads[1])
        loads[1].stop()
        sent = {*loads[0].sent, *loads[1].sent}
        until(lambda: all(set(seen(name)) == sent for name in kinds))
        for side in (api, three.apis[1]):
            side.eventually("/queues", lambda queues: not any(it["name"].startswith("leveret-migrate.") for it in queues))
        repeated = {name: len(seen(name)) - len(sent) for name in kinds}
        print(f"{2 * len(sent)} calls, the longest {max(it.longest_s for it in loads):.1f} s; {len(sent)} notifications; repeated: {repeated}")
