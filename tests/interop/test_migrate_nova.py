"""Nova moves from RabbitMQ to three nodes by the steps of docs/start/openstack-migration.md, and boots an instance after each."""

from contextlib import ExitStack, closing

import nova_cloud
import pytest
from harness import rabbitmq4
from harness.bridge import Bridge, until
from harness.cluster import rows
from harness.management import Api, Managed, Three
from harness.servers import free_port
from nova_cloud import SERVICES, Cloud

pytestmark = [pytest.mark.timeout(3000), pytest.mark.leveret_only]

QUORUM = {"rabbit_quorum_queue": True, "rabbit_transient_quorum_queue": True}
KOLLA = {**QUORUM, "use_queue_manager": True, "rabbit_stream_fanout": True, "rabbit_qos_prefetch_count": 1}


def transport_url(*servers):
    return "rabbit://" + ",".join(f"guest:guest@127.0.0.1:{server.port}" for server in servers) + "/"


def process_ids(api):
    """The processes of oslo.messaging's connections, whose names are PROGRAM:PID:UUID."""
    clients = (it.get("client_properties", {}) for it in api.get("/connections").json)
    return {int(it["connection_name"].split(":")[1]) for it in clients if it.get("product") == "py-amqp"}


@pytest.mark.parametrize("options", [{}, KOLLA], ids=["default", "kolla"])
def test_nova_moves_without_a_failed_boot(pytestconfig, tmp_path, options):
    rabbitmq4.install()
    nova_cloud.install()
    with ExitStack() as stack:
        api = Api(free_port())
        old = stack.enter_context(rabbitmq4.RabbitMQ4(tmp_path / "old", settings={"management.tcp.port": api.port, "management.tcp.ip": "127.0.0.1"}))
        old.plugins = ("rabbitmq_management",)
        old.start()
        cloud = stack.enter_context(closing(Cloud(tmp_path / "cloud", transport_url(old), options)))
        cloud.deploy()
        cloud.boot()

        three = stack.enter_context(closing(Three(pytestconfig.getoption("--binary"), tmp_path / "new")))
        for node in three.nodes:
            node.settings["leveret.compatibility"] = "rabbitmq-4"
        three.start()
        bridge = stack.enter_context(closing(Bridge(three.binary, Managed(old, api, None), three.managed(0), tmp_path)))
        bridge.start()

        # The configuration file is not enough: the API still reaches the cell through RabbitMQ.
        url = transport_url(*three.nodes)
        for section in ("DEFAULT", "oslo_messaging_notifications"):
            cloud.settings[section]["transport_url"] = url
        cloud.restart("api")
        cloud.boot()
        until(lambda: cloud.processes["api"].pid in process_ids(api))

        cloud.manage("cell_v2", "update_cell", "--cell_uuid", cloud.cell, "--transport-url", url, "--database_connection", cloud.database("cell1"))
        for name in SERVICES:
            cloud.restart(name)
            cloud.boot()
        bridge.expect("Clients on the old broker: 0")
        bridge.stop()
        bridge.start("--finish", "--leave-skipped", awaited="")
        assert bridge.wait() == 0
        old.close()
        cloud.boot()

        # Nobody has consumed the notifications, so those from RabbitMQ have arrived as a backlog.
        request = {"count": 1000, "ackmode": "ack_requeue_true", "encoding": "auto"}
        notifications = three.apis[0].post("/queues/%2F/notifications.info/get", request).json
        assert sum("compute.instance.create.start" in it["payload"] for it in notifications) == 7

        if not options:
            cloud.settings["oslo_messaging_rabbit"] |= QUORUM
            for name in SERVICES:
                cloud.restart(name)
                cloud.boot()
            until(lambda: {"name": "conductor", "durable": True} in rows(three.nodes[0], "list_queues", "name", "durable"))
        three.nodes[0].kill()
        cloud.boot()
        assert not [name for name in SERVICES if "PRECONDITION_FAILED" in cloud.log(name)]
