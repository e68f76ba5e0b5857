"""Links with a bare amqps URI through a rolling upgrade from release 0.2.0."""

from contextlib import closing

import pytest
from harness.authority import Authority
from harness.certificates import greeter
from harness.cluster import ctl
from harness.federation import until
from previous_release import RELEASES
from stored_data import BOOT_ID, Nodes

pytestmark = pytest.mark.leveret_only


def test_old_link_keeps_running_and_a_new_one_verifies_on_every_release(pytestconfig, tmp_path):
    identity = Authority(tmp_path / "authority", "unknown").server()
    nodes = Nodes(str(RELEASES[1].binary()), tmp_path / "nodes", 3, BOOT_ID)
    with closing(nodes), greeter(identity) as (old, old_calls), greeter(identity) as (new, new_calls):
        nodes.start()

        def set_shovel(api, name, uri):
            value = {"src-uri": uri, "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b", "reconnect-delay": 1}
            assert api.put(f"/parameters/shovel/%2F/{name}", {"value": value}).status == 201

        def check(node, api):
            assert api.post("/definitions", definitions).status in (200, 201, 204)
            seen = len(old_calls), len(new_calls)
            until(lambda: any(old_calls[seen[0] + 1 :]) and new_calls[seen[1] :], "both shovels connect")
            assert not any(new_calls)
            assert ctl(node, "doctor", code=None).count("does not verify") == 1

        set_shovel(nodes.apis[0], "old", old)
        definitions = nodes.apis[0].get("/definitions").json
        for number, (node, api) in enumerate(zip(nodes.nodes, nodes.apis, strict=True)):
            node.stop()
            node.binary = pytestconfig.getoption("--binary")
            node.start()
            set_shovel(api, f"new{number}", new)
            check(node, api)
        api.eventually("/cluster-version", lambda versions: versions["finalize_due"])
        ctl(node, "finalize_upgrade")
        nodes.nodes[0].kill()
        check(node, api)
