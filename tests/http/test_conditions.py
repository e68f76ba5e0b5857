"""Conditional requests of the HTTP API, and the dry run and the report of an import."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from harness.management import q

pytestmark = pytest.mark.leveret_only

ABSENT = {"If-None-Match": "*"}


def objects(vhost, user):
    """The path that changes each object, the one that reads it, and two values."""
    policy = {"pattern": "^none$", "apply-to": "queues"}
    policies = [policy | {"definition": {"max-length": length}} for length in (1, 2)]
    grants = [{"configure": "", "exchange": "amq.topic", "write": "", "read": read} for read in "ab"]
    for path, values in {
        f"/vhosts/{vhost}": [{"description": text} for text in "ab"],
        f"/users/{user}": [{"password": "secret", "tags": tag} for tag in "ab"],
        f"/permissions/{vhost}/{user}": grants,
        f"/topic-permissions/{vhost}/{user}": grants,
        f"/policies/{vhost}/p": policies,
        f"/operator-policies/{vhost}/p": policies,
        f"/parameters/federation-upstream/{vhost}/u": [{"value": {"uri": "amqp://", "max-hops": hops}} for hops in (1, 2)],
        f"/global-parameters/{user}": [{"value": value} for value in (1, 2)],
    }.items():
        yield path, path, values
    yield f"/vhost-limits/{vhost}/max-queues", f"/vhost-limits/{vhost}", [{"value": value} for value in (8, 9)]
    yield f"/user-limits/{user}/max-channels", f"/user-limits/{user}", [{"value": value} for value in (8, 9)]


def test_a_change_with_an_unmet_condition_changes_nothing(api, name):
    made = list(objects(q(name), q(name)))
    for path, read, (first, second) in made:
        assert api.put(path, first, **ABSENT).status in (201, 204), path
        tag = api.get(read).headers["etag"]
        assert api.put(path, second, **ABSENT).refusal == (412, "precondition_failed", "the object exists already")
        assert api.get(read).headers["etag"] == tag
        assert api.put(path, second, **{"If-Match": f"W/{tag}"}).status == 204
        assert api.put(path, first, **{"If-Match": tag}).refusal[2] == "the object was changed meanwhile"
        assert api.delete(path, **{"If-Match": tag}).status == 412
        assert api.put(path, first).status == 204
    for path, read, (first, _) in reversed(made):
        tag = api.get(read).headers["etag"]
        assert api.delete(path, **{"If-Match": tag}).status == 204
        assert api.put(path, first, **{"If-Match": tag}).refusal[2] == "the object was deleted meanwhile"


def test_declares_take_a_condition_and_unsupported_conditions_are_refused(api, vhost):
    for kind in ("queues", "exchanges"):
        path = f"/{kind}/{vhost}/one"
        assert [api.put(path, {"durable": True}, **ABSENT).status for _ in range(2)] == [201, 412]
        assert api.delete(path, **{"If-Match": '"1"'}).status == 400
    for headers in ({"If-Match": "1"}, {"If-None-Match": '"1"'}, {"If-Match": '"1"', **ABSENT}):
        assert api.put(f"/vhosts/{vhost}", **headers).status == 400


def winners(apis, path, bodies, headers):
    with ThreadPoolExecutor(len(bodies)) as pool:
        statuses = list(pool.map(lambda at: apis[at % len(apis)].put(path, bodies[at], **headers).status, range(len(bodies))))
    assert set(statuses) <= {201, 204, 412}
    return [body for body, status in zip(bodies, statuses, strict=True) if status != 412]


def race(apis, name):
    for number in range(10):
        path = f"/global-parameters/{q(name)}-{number}"
        (winner,) = winners(apis, path, [{"value": at} for at in range(6)], ABSENT)
        stored = apis[0].get(path)
        assert stored.json["value"] == winner["value"]
        (winner,) = winners(apis, path, [{"value": at} for at in range(6, 12)], {"If-Match": stored.headers["etag"]})
        assert apis[0].get(path).json["value"] == winner["value"]
        assert apis[0].delete(path).status == 204


def test_one_of_concurrent_conditional_changes_wins(api, name):
    race([api], name)


def test_one_of_concurrent_conditional_changes_wins_in_a_cluster(three, name):
    race(three.apis, name)


def test_dry_run_of_an_import_changes_nothing_and_the_report_counts(api, vhost):
    policy = {"name": "p", "pattern": "^none$", "definition": {"max-length": 1}}
    assert api.put(f"/policies/{vhost}/p", policy).status == 201
    assert api.put(f"/exchanges/{vhost}/x", {"type": "topic", "durable": True}).status == 201
    file = {"policies": [policy | {"priority": 1}], "exchanges": [{"name": "x", "type": "fanout"}], "queues": [{"name": "new"}]}
    plan = api.post(f"/definitions/{vhost}?dry_run=true", file).json
    assert plan["totals"] == {"objects": 3, "added": 1, "replaced": 1, "unchecked_policies": 0, "warnings": 1}
    assert api.post(f"/definitions/{vhost}?dry_run=yes", file).status == 400
    assert api.get(f"/queues/{vhost}").json == []
    assert api.post(f"/definitions/{vhost}?report=true", file).json == {"objects": 3, "changed": 2, "warnings": plan["warnings"]}
    assert api.post(f"/definitions/{vhost}", file).status == 204
