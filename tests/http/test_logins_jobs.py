"""The jobs of users from external backends resume after their node has crashed."""

import json

import pytest
from harness.directory import PASSWORD, PATTERN, Directory
from harness.logins import KEY, broker, encoded, service_settings, token, web_service

pytestmark = pytest.mark.leveret_only

BODIES = [str(number).encode() for number in range(300)]


def start_move(api, user, secret):
    """Starts a slow move between two queues of the user. Returns the job's path."""
    lines = "".join(json.dumps({"payload": body.decode(), "properties": {"delivery_mode": 2}}) + "\n" for body in BODIES)
    for queue in (user, f"{user}-done"):
        assert api.put(f"/queues/%2F/{queue}", {"durable": True}).status == 201
    tools = f"/queues/%2F/{user}/messages"
    assert api.post(f"{tools}/import", {"lines": lines}).status == 200
    job = api.user(user, secret).post(f"{tools}/jobs", {"action": "move", "destination": {"queue": f"{user}-done"}, "rate": 2}).json
    path = f"{tools}/jobs/{job['id']}"
    api.eventually(path, lambda job: job["done"] > 0)
    return path


def test_job_whose_user_cannot_be_checked_ends_after_its_open_batch(launch, tmp_path):
    directory = Directory(tmp_path)
    with directory.running(), directory.broker(launch, {**PATTERN, "auth_ldap.queries.tags": "[{management, {constant, true}}]"}) as node:
        path = start_move(node.api, "ann", PASSWORD)
        node.server.kill()
        node.server.start()
        node.api.eventually(path, lambda job: job["state"] == "failed" and "new login" in job["error"])
        channel = node.open("guest", "guest").channel()
        assert [*channel.bodies("ann-done"), *channel.bodies("ann")] == BODIES
        channel.wire.close()


def test_jobs_resume_unless_the_backend_has_revoked_their_permissions(launch, tmp_path):
    revoked = set()

    def answer(request):
        return 200, "deny" if request.parameters["username"] in revoked else "allow management" if request.route == "/user" else "allow"

    key = tmp_path / "k.json"
    key.write_text(json.dumps({"kty": "oct", "k": encoded(KEY)}))
    settings = {"auth_backends.2": "oauth2", "auth_oauth2.resource_server_id": "mq", "auth_oauth2.signing_keys.k": key, "auth_backends.3": "http"}
    secrets = {"tom": token("tag:management", "read:*/*", "write:*/*"), "ann": "ann-secret", "eve": "eve-secret"}
    with web_service(answer) as url, broker(launch, {**settings, **service_settings(url)}) as node:
        api = node.api
        jobs = {user: start_move(api, user, secret) for user, secret in secrets.items()}
        node.server.kill()
        revoked.add("eve")
        node.server.start()
        api.eventually(jobs.pop("eve"), lambda job: job["state"] == "failed")
        channel = node.open("guest", "guest").channel()
        for user, path in jobs.items():
            before = api.get(path).json["done"]
            api.eventually(path, lambda job, before=before: job["done"] > before + 1)
            api.delete(path)
            api.eventually(path, lambda job: job["state"] == "cancelled")
            assert [*channel.bodies(f"{user}-done"), *channel.bodies(user)] == BODIES
        channel.wire.close()
