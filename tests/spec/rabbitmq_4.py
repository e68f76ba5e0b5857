"""Where RabbitMQ 4.2 itself departs from the suite's expectations. docs/reference/compatibility.md lists the main ones."""

import re
from typing import TypeVar

T = TypeVar("T")

# Set by conftest.py. It is false for Leveret, whichever version that reports.
is_running = False
# Also set by conftest.py: the broker is RabbitMQ 4, or Leveret with `leveret.compatibility = rabbitmq-4`.
is_reported = False

# Patterns in RabbitMQ 4's reply texts, with the wording of 3.10.
WORDING = (
    (r"- (configure|write|read) access to", "- access to"),
    (r'by <<"quorum">> queues', "by quorum queues"),
    (r"acknowledgement not supported by stream queue ", "acknowledgement not supported by stream queues queue "),
    (r"is not set for stream (queue .*)", r"is not set for '\1'"),
    (r"(CONNECTION_FORCED - vhost .*) is down", r"\1 is deleted"),
)

# The tests that must fail on RabbitMQ 4, by the start of their names.
FAILING = {
    "test_mirroring_keys_are_taken": "has no mirrored queues",
    "test_cancel_on_ha_failover_of_a_quorum_queue": "ignores x-cancel-on-ha-failover",
    "test_invalid_arguments[arguments3-{unacceptable_type": "ignores x-cancel-on-ha-failover",
    "test_invalid_arguments[arguments4-{unacceptable_type": "ignores x-cancel-on-ha-failover",
    "test_not_an_argument_of_classic_queues[x-queue-leader-locator": "takes the argument, as Leveret does",
    "test_queue_type_is_compared[first0": "stores a type for every queue",
    "test_queue_type_is_compared[first1": "stores a type for every queue",
    "test_repeated_header_keys_are_kept": "drops repeated headers",
    "test_reply_to_a_client_that_is_gone": "does not return a direct reply",
    "test_made_up_address": "closes the connection with 541",
    "test_queue_deleted_before_commit": "closes the connection with 506",
    "test_user_limits": "names the node instead of the user in its text",
}
# The same for every broker that reports version 4.
FAILING_BY_VERSION = {"test_replies_use_no_delivery_tag_up": "numbers direct replies"}

def either(usual: T, of_rabbitmq_4: T) -> T:
    return of_rabbitmq_4 if is_running else usual

def by_version(usual: T, of_version_4: T) -> T:
    """As `either`, where Leveret with the setting does as RabbitMQ 4."""
    return of_version_4 if is_reported else usual

def reworded(text: str) -> str:
    """A reply text in the wording that the tests expect."""
    if is_reported:
        for pattern, replacement in WORDING:
            text = re.sub(pattern, replacement, text)
    return text
