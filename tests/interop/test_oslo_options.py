"""Two oslo.messaging services change their queue options one at a time, as docs/start/openstack-queues.md describes."""

from contextlib import ExitStack, closing

import pytest
from harness.bridge import until
from harness.cluster import Cluster, rows
from test_oslo import OPTIONS, Service, exchange_everything, wait_seen

pytestmark = [pytest.mark.timeout(900), pytest.mark.leveret_only]


def durable_queues(node):
    return {it["name"]: it["durable"] for it in rows(node, "list_queues", "name", "durable")}


@pytest.mark.parametrize(
    "steps", [("default", "durable", "quorum"), ("ha", "transient-quorum", "stream-fanout"), ("stream-fanout", "default")], ids="-then-".join
)
def test_services_change_their_options_one_at_a_time(pytestconfig, tmp_path, steps):
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(Cluster(pytestconfig.getoption("--binary"), tmp_path / "cluster"))).start()
        node, running = cluster.nodes[0], {}
        numbers = iter(range(0, 10_000, 100))

        def restart(name, options):
            if name in running:
                running[name].close()
            own = cluster.nodes[("nova", "neutron").index(name)]
            running[name] = stack.enter_context(closing(Service(own, name, OPTIONS[options], tmp_path / f"{name}-{options}.log")))
            running[name].ask("start_server")
            running[name].ask("start_listener")
            running[name].ask("call", to=name, first=0, count=1)

        def check():
            exchange_everything(running["nova"], running["neutron"], next(numbers))
            exchange_everything(running["neutron"], running["nova"], next(numbers))

        restart("nova", steps[0])
        restart("neutron", steps[0])
        check()
        shared = ("compute", "compute.nova", "compute.neutron", "notes.info")
        assert [durable_queues(node)[name] for name in shared] == [steps[0] == "stream-fanout"] * len(shared)
        for options in steps[1:]:
            for name in ("nova", "neutron"):
                restart(name, options)
                check()
        until(lambda: all(durable_queues(node)[name] for name in shared))
        assert not [log.name for log in tmp_path.glob("*.log") if "PRECONDITION_FAILED" in log.read_text()]


def test_casts_that_wait_for_a_service_outlast_its_change_to_quorum_queues_and_a_crash(node, tmp_path):
    with ExitStack() as stack:

        def start(name, options):
            return stack.enter_context(closing(Service(node, name, OPTIONS[options], tmp_path / f"{name}-{options}.log")))

        with closing(Service(node, "nova", OPTIONS["default"], tmp_path / "old.log")) as old:
            old.ask("start_server")
            old.ask("call", to="nova", first=0, count=1)
        until(lambda: not any(it["consumers"] for it in rows(node, "list_queues", "consumers")))
        sender = start("neutron", "default")
        sender.ask("cast", to="nova", first=0, count=20)
        sender.ask("notify", first=0, count=20)
        start("cinder", "transient-quorum").ask("notify", first=20, count=20)
        new = start("nova", "transient-quorum")
        new.ask("start_server")
        assert wait_seen(new, "cast", range(20)) == list(range(20))
        node.kill()
        node.start()
        new.ask("start_listener")
        assert wait_seen(new, "notification", range(40)) == list(range(40))
