"""Message keys, rates and backoff are refused until the upgrade to version 7 is finalized."""

from contextlib import closing

import pytest
import stored_message_keys
from harness.cluster import ctl
from harness.keyed import ORDERED, as_arguments
from test_stored_data import unpack  # noqa: F401 (a fixture)
from wire import Refused

pytestmark = pytest.mark.leveret_only


@pytest.mark.parametrize("fixture", ["standalone-stopped", "cluster-stopped"])
def test_message_keys_wait_for_the_finalize(unpack, fixture):  # noqa: F811
    nodes, _ = unpack("v6-0.3.0", fixture, False)
    nodes.start()
    api = nodes.apis[0]
    with closing(nodes.connect(0)) as wire:
        for definition in (ORDERED, {"delivery-rate": 1}, {"delayed-retry-backoff": "exponential"}):
            answer = api.put("/policies/%2F/new", {"pattern": "^new$", "definition": definition})
            assert answer.status == 400 and "finalize_upgrade" in answer.json["reason"], answer
            with pytest.raises(Refused, match="406.*finalize_upgrade"):
                wire.channel().declare("new", durable=True, arguments=as_arguments(definition))
    api.eventually("/cluster-version", lambda versions: versions["finalize_due"])
    ctl(nodes.nodes[0], "finalize_upgrade")
    stored_message_keys.write(nodes, "new")
    stored_message_keys.check(nodes, ["new"])
