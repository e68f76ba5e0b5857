"""Every route of the HTTP API admits exactly the users that its rule in access_rules.txt names."""

import re
from pathlib import Path

import pytest
from harness.management import Api, start
from harness.page import opened
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only

RULES = Path(__file__).parents[2] / "broker/operate/management/src/routes/access_rules.txt"
TAGS = ["management", "policymaker", "monitoring"]
EVERYTHING = {"configure": ".*", "write": ".*", "read": ".*"}
# The tags that a rule admits to the user's own objects, and to those of another tenant.
ADMITTED = {
    "any": (TAGS, TAGS),
    "own": (TAGS, ["monitoring"]),
    "vhost": (TAGS, []),
    "vhost-visible": (TAGS, ["monitoring"]),
    "policies": (["policymaker"], []),
    "global-parameters": (["policymaker"], ["policymaker"]),
    "monitor": (["monitoring"], ["monitoring"]),
    "monitor-vhost": (["monitoring"], []),
    "admin": ([], []),
}


def routes():
    for line in RULES.read_text().splitlines():
        if words := line.partition("#")[0].split():
            rule, methods, path = words
            yield from ((rule, method, path) for method in methods.split(","))


def filled(path, vhost, user):
    names = {"vhost": vhost, "user": user, "username": user, "queue": f"queue-of-{vhost}"}
    return "/api" + re.sub(r"\{(\w+)\}", lambda found: names.get(found[1], "1"), path)


@pytest.fixture(scope="module")
def tenants(launch):
    """One user for each tag, all in the virtual host `ours`, and the user `stranger` in `theirs`."""
    managed = start(launch, "rules")
    api = managed.api
    for vhost in ("ours", "theirs"):
        api.put(f"/vhosts/{vhost}")
        quorum = {"durable": True, "arguments": {"x-queue-type": "quorum"}}
        assert api.put(f"/queues/{vhost}/queue-of-{vhost}", quorum).status == 201
    for user in (*TAGS, "untagged", "stranger"):
        api.put(f"/users/{user}", {"password": "secret", "tags": user})
        api.put(f"/permissions/{'theirs' if user == 'stranger' else 'ours'}/{user}", EVERYTHING)
    assert api.put("/user-limits/stranger/max-connections", {"value": 5}).status == 204
    yield api
    managed.server.close()


def test_only_public_routes_answer_without_a_tagged_user(tenants):
    for client in (Api(tenants.port, None), tenants.user("untagged")):
        for rule, method, path in routes():
            status = client.send(method, filled(path, "ours", "untagged")).status
            assert (status != 401) == (rule == "public"), (method, path, status)


@pytest.mark.parametrize("tag", TAGS)
def test_each_route_follows_its_rule(tenants, tag):
    client = tenants.user(tag)
    for rule, method, path in routes():
        if rule not in ADMITTED:
            continue
        names_owner = "{user" in path if rule == "own" else "{vhost}" in path
        cases = [("ours", tag, ADMITTED[rule][0])]
        if names_owner:
            cases.append(("theirs", "stranger", [] if (rule, method) == ("own", "DELETE") else ADMITTED[rule][1]))
        for vhost, user, admitted in cases:
            # An admitted change would alter the fixture.
            if tag not in admitted or method == "GET":
                answer = client.send(method, filled(path, vhost, user))
                assert (answer.status != 401) == (tag in admitted), (method, path, vhost, answer.status)
                assert tag == "monitoring" or b"queue-of-theirs" not in answer.body, path
                assert vhost == "theirs" or b"stranger" not in answer.body, path


def test_protected_user_survives_the_api(tenants):
    assert tenants.put("/users/kept", {"password": "secret", "tags": "protected"}).status == 201
    assert tenants.put("/users/kept", {"password": "other", "tags": ""}).status == 400
    assert tenants.delete("/users/kept").status == 400
    assert tenants.post("/users/bulk-delete", {"users": ["kept"]}).status == 204
    for verb, *more in (["set_user_tags"], ["change_password", "other"], ["clear_password"], ["clear_old_password"], ["delete_user"]):
        assert tenants.post("/ctl", {"v": 1, "verb": verb, "args": ["kept", *more]}).status == 400
    assert tenants.get("/users/kept").json["tags"] == ["protected"]


def test_page_logs_out_after_the_session_timeout(chromium, launch):
    managed = start(launch, "session", **{"management.login_session_timeout": 60})
    with managed.server, opened(chromium, managed.api.port) as page:
        page.log_in()
        page.ready("")
        page.tab.evaluate("sessionStorage.setItem('leveret-login-time', Date.now() - 61 * 60_000)")
        expect(page.tab.get_by_text("The session has expired")).to_be_visible()
        assert page.tab.evaluate("sessionStorage.length") == 0
