"""Two oslo.messaging services change their queue options one at a time, as docs/start/openstack-queues.md describes."""

from contextlib import ExitStack, closing

import pytest
from harness.bridge import until
from harness.cluster import Cluster, ctl, rows
from test_oslo import OPTIONS, Service, exchange_everything

pytestmark = [pytest.mark.timeout(900), pytest.mark.leveret_only]


def durable_queues(node):
    return {it["name"]: it["durable"] for it in rows(node, "list_queues", "name", "durable")}


@pytest.mark.parametrize(
    "steps", [("default", "durable", "quorum"), ("ha", "transient-quorum", "stream-fanout"), ("stream-fanout", "default")], ids="-then-".join
)
def test_services_change_their_options_one_at_a_time(pytestconfig, tmp_path, steps):
    with ExitStack() as stack:
        settings = {"leveret.redeclare_ignores_durability": "true"}
        cluster = stack.enter_context(closing(Cluster(pytestconfig.getoption("--binary"), tmp_path / "cluster", **settings))).start()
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
        was_durable = steps[0] == "stream-fanout"
        for options in steps[1:]:
            for name in ("nova", "neutron"):
                restart(name, options)
                check()
        assert [durable_queues(node)[name] for name in shared] == [was_durable] * len(shared)
        assert not [log.name for log in tmp_path.glob("*.log") if "PRECONDITION_FAILED" in log.read_text()]

        # The running consumers declare a deleted queue again, with their present options.
        for name in shared:
            until(lambda name=name: "Queue was successfully deleted" in ctl(node, "delete_queue", "--if-empty", name, code=None))
            until(lambda name=name: any(it["name"] == name and it["consumers"] for it in rows(node, "list_queues", "name", "consumers")))
        assert [durable_queues(node)[name] for name in shared] == [not was_durable] * len(shared)
        for name in running:
            running[name].ask("call", to=name, first=0, count=1)
        check()
