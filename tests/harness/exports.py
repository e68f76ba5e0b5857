"""Compares two exports of definitions."""

from typing import Any

# The fields that an import must keep, for each section.
FIELDS = {
    "vhosts": "name",
    "users": "name password_hash tags limits",
    "permissions": "vhost user configure write read",
    "topic_permissions": "vhost user exchange write read",
    "parameters": "vhost component name",
    "policies": "vhost name pattern apply-to priority definition",
    "queues": "vhost name durable auto_delete arguments",
    "exchanges": "vhost name type durable arguments",
    "bindings": "vhost source destination routing_key arguments",
}


def assert_imported(original: dict[str, Any], copy: dict[str, Any]) -> None:
    for section, fields in FIELDS.items():
        wanted, found = ([[it.get(field) for field in fields.split()] for it in export.get(section, [])] for export in (original, copy))
        # An import skips the exchanges that belong to the broker, as in RabbitMQ.
        missing = [it for it in wanted if it not in found and "amq.rabbitmq.log" not in it]
        assert not missing, f"{section}: {missing} are not in {found}"
