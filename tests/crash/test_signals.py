"""SIGTERM stops a node cleanly from the moment at which it opens a client port."""

import pytest

pytestmark = pytest.mark.leveret_only


def test_sigterm_during_the_start_of_the_listeners_is_a_clean_shutdown(launch):
    server = launch("signals")
    for _ in range(10):
        server.start(wait=False)
        # The rest of the start takes milliseconds, so this loop does not sleep.
        while "listening for AMQP" not in server.log():
            assert server.look() is None, server.log()
        server.ask("told to stop")
        server.process.terminate()
        assert server.wait() == 0, server.log()
