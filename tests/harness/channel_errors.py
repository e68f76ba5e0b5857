"""Makes pika report each error of a channel once.

pika queues the error of every channel that the broker closes, and raises it from a later poll of the connection, even if
a call on that channel has raised it already. An old error could then fail a test, or pass for the error that it expects.
After `install`, a channel's calls raise only its own error, and a poll of the connection raises only new errors.
"""

from typing import Any

from pika.adapters.blocking_connection import BlockingChannel, BlockingConnection
from pika.exceptions import ChannelClosedByBroker

poll_of_pika = BlockingConnection.process_data_events
on_closed_of_pika = BlockingChannel._on_channel_closed


def on_closed(channel: Any, *arguments: Any) -> None:
    """Moves the error from pika's queue to one that pika does not raise from."""
    on_closed_of_pika(channel, *arguments)
    queued = channel.connection._server_channel_closures
    vars(channel.connection).setdefault("channel_errors", []).extend(queued)
    queued.clear()


def poll_connection(connection: Any, time_limit: float | None = 0) -> None:
    poll_of_pika(connection, time_limit)
    errors = vars(connection).get("channel_errors", [])
    while errors:
        # An exception has a traceback once it has been raised.
        if (error := errors.pop(0)).__traceback__ is None:
            raise error


def poll_channel(channel: Any, time_limit: float | None) -> None:
    poll_of_pika(channel.connection, time_limit)
    if isinstance(channel._closing_reason, ChannelClosedByBroker):
        raise channel._closing_reason


def install() -> None:
    for owner, name, replacement in (
        (BlockingChannel, "_on_channel_closed", on_closed),
        (BlockingChannel, "_process_data_events", poll_channel),
        (BlockingConnection, "process_data_events", poll_connection),
    ):
        assert hasattr(owner, name), f"pika has no {name} any more"
        setattr(owner, name, replacement)
