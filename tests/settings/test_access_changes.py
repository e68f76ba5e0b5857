"""`check-upgrade` and `doctor` name the users whose access an upgrade changes."""

import subprocess

import pytest
from harness import management
from harness.cluster import ctl

pytestmark = pytest.mark.leveret_only
EXPECTED = {"pattern", "events", "forwarder"}


def test_affected_users_are_named_beside_an_old_release(launch):
    node, api, _ = management.start(launch, "changes", **{"leveret.event_exchange": "true"})
    with node:
        for user, read in ("pattern", r"^\w+$"), ("events", ".*"), ("forwarder", "^q$"), ("ordinary", "^q$"):
            api.put(f"/users/{user}", {"password": "secret", "tags": ""})
            api.put(f"/permissions/%2F/{user}", {"configure": "", "write": ".*", "read": read})
        api.put("/topic-permissions/%2F/forwarder", {"exchange": "amq.topic", "write": "^a", "read": ".*"})
        api.post("/bindings/%2F/e/amq.fanout/e/amq.topic", {"routing_key": ""})

        def named():
            command = [node.binary, "check-upgrade", "--data-dir", node.data_dir, "--set", "leveret.event_exchange=true"]
            checked = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stdout
            return {name for name in {*EXPECTED, "ordinary", "guest"} if f"user '{name}'" in checked}

        assert named() == set()
        # Without this file the directory counts as that of release 0.1.0.
        (node.data_dir / "checkpoints/group-4294967295.checkpoint").unlink()
        assert named() == EXPECTED


def test_routes_beyond_the_permissions_are_named_until_the_finalize(launch):
    node, api, _ = management.start(launch, "routes")
    with node:
        api.put("/users/ann", {"password": "secret", "tags": "management"})
        api.put("/permissions/%2F/ann", dict.fromkeys(("configure", "write", "read"), ".*"))
        api.user("ann").put("/exchanges/%2F/own", {"type": "direct", "durable": True, "arguments": {"alternate-exchange": "amq.fanout"}})
        api.user("ann").post("/bindings/%2F/e/amq.direct/e/own", {"routing_key": ""})
        ctl(node, "set_permissions", "ann", "^own$", "^own$", "^own$")
        node.stop()
        (node.data_dir / "checkpoints/group-4294967295.checkpoint").unlink()
        node.start()

        def named():
            command = [node.binary, "check-upgrade", "--data-dir", node.data_dir]
            checked = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stdout
            routes = "route from exchange 'own' to exchange 'amq.fanout'", "binding from exchange 'amq.direct' to exchange 'own'"
            return [route in report for report in (ctl(node, "doctor", "--formatter", "json", code=None), checked) for route in routes]

        assert named() == [True] * 4
        ctl(node, "finalize_upgrade")
        assert named() == [False] * 4
