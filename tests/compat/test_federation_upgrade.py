"""Federation links to an upstream broker of release 0.6.0."""

import pytest
from harness.federation import channel_to, federate
from harness.management import start
from previous_release import BY_NAME

# The test may have to build the release.
pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(3600)]


def test_link_polls_an_auto_delete_queue_of_a_broker_that_would_end_it(launch):
    up = launch("up")
    up.binary = str(BY_NAME["0.6.0"].binary())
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
