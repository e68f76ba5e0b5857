"""Federation and shovels on the data of release 0.1.0, before and after the finalize."""

import pytest
from harness.cluster import ctl, name_of
from harness.federation import channel_to, federate, running, set_upstream, take
from harness.management import start
from previous_release import RELEASES
from test_stored_data import unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only

SHOVELS = 20


@pytest.mark.parametrize("fixture", ["standalone-stopped", "cluster-stopped"])
def test_finalize_starts_links_except_those_into_other_virtual_hosts(unpack, fixture):  # noqa: F811
    nodes, _ = unpack("v1", fixture, False)
    nodes.start()
    node, api = nodes.nodes[0], nodes.apis[0]
    for vhost in ("mine", "secret"):
        assert api.put(f"/vhosts/{vhost}").status == 201
    mine, secret = (channel_to(node.url(vhost)) for vhost in ("mine", "secret"))
    mine.exchange_declare("fed", "fanout", durable=True)
    mine.queue_declare("inbox", durable=True)
    mine.queue_bind("inbox", "fed")
    # Release 0.1.0 stores the second upstream for any policymaker of `mine`.
    federate(api, "mine", "amqp://", exchange="amq.fanout")
    set_upstream(api, "mine", "amqp:///secret", "foreign")
    shovel = {"src-uri": "amqp:///mine", "src-queue": "from", "dest-uri": "amqp:///mine", "dest-queue": "to"}
    for n in range(SHOVELS):
        assert api.put(f"/parameters/shovel/mine/s{n}", {"value": shovel}).status == 201

    def shovels_run_on(count):
        api.eventually("/shovels/mine", lambda rows: [row["state"] for row in rows] == ["running"] * SHOVELS and len({row["node"] for row in rows}) == count)

    shovels_run_on(1)
    assert ["finalize_upgrade" in link["error"] for link in api.get("/federation-links/mine/state/down").json] == [True, True]
    assert {queue["name"] for queue in api.get("/queues/mine").json} == {"inbox", "from", "to"}

    api.eventually("/cluster-version", lambda versions: versions["finalize_due"])
    ctl(node, "finalize_upgrade")
    shovels_run_on(len({name_of(each) for each in nodes.nodes}))
    foreign, _ = api.eventually("/federation-links/mine", lambda links: [link["status"] for link in links] == ["error", "running"])
    assert "needs-review" in foreign["error"]
    assert api.get("/queues/secret").json == []

    # Only a user with access to both virtual hosts can remove the mark.
    path = "/parameters/federation-upstream/mine/foreign"
    assert api.get(path).json["value"]["needs-review"] is True
    assert api.put("/users/tenant", {"password": "secret", "tags": "policymaker"}).status == 201
    assert api.put("/permissions/mine/tenant", dict.fromkeys(("configure", "write", "read"), ".*")).status == 201
    assert api.user("tenant").put(path, {"value": {"uri": "amqp:///secret"}}).status == 400
    set_upstream(api, "mine", "amqp:///secret", "foreign")
    running(api, "mine", 2)
    secret.basic_publish("fed", "", b"allowed")
    assert take(mine, "inbox")[2] == b"allowed"


def test_link_polls_an_auto_delete_queue_of_a_broker_that_would_end_it(launch):
    up = launch("up")
    up.binary = str(RELEASES[-1].binary())
    down = start(launch, "down")
    with up.start(), down.server:
        upstream, downstream = channel_to(up.url()), channel_to(down.server.url())
        upstream.queue_declare("fed", auto_delete=True)
        downstream.queue_declare("fed")
        federate(down.api, "%2F", up.url())
        for _ in range(2):
            for number in range(20):
                upstream.basic_publish("", "fed", b"%d" % number, mandatory=True)
            deliveries = downstream.consume("fed", auto_ack=True)
            assert [int(next(deliveries)[2]) for _ in range(20)] == list(range(20))
            downstream.cancel()
            assert upstream.queue_declare("fed", passive=True).method.consumer_count == 0
