"""A policy for each queue, as NServiceBus sets them. The topology's own tests count the matches."""

import pytest

pytestmark = pytest.mark.leveret_only


def test_each_of_many_policies_applies_to_its_queue(api, vhost):
    forms = ["^app{}\\.in$", "app{}.in", "^app{}\\..*"]
    policies = [{"name": f"p{n}", "pattern": forms[n % 3].format(n), "definition": {"max-length": n}} for n in range(1200)]
    assert api.post(f"/definitions/{vhost}", {"queues": [{"name": f"app{n}.in"} for n in (7, 1100, 1101)]}).status == 204
    assert api.post(f"/definitions/{vhost}", {"policies": policies, "queues": [{"name": f"app{n}.in"} for n in (1102, 1103)]}).status == 204
    assert api.put(f"/policies/{vhost}/rest", {"pattern": "(?i)\\.IN$", "priority": -1, "definition": {"max-length": 1}}).status == 201
    assert api.delete(f"/policies/{vhost}/p1102").status == 204
    assert [queue["policy"] for queue in api.get(f"/queues/{vhost}").json] == ["p1100", "p1101", "rest", "p1103", "p7"]
