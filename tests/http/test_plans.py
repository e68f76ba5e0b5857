"""A plan names what a request destroys, and the confirmed request does no more. `test_plans_random.py` compares the two at random."""

import json
import re
import subprocess

import pytest
from harness.cluster import ctl
from harness.doctor import connect
from harness.management import q
from harness.plans import confirm, counts, effects, plan_of, publish, said

pytestmark = pytest.mark.leveret_only

DEAD = {"x-dead-letter-exchange": "dlx"}


@pytest.fixture(params=["one", "three"])
def broker(request):
    return request.getfixturevalue("managed") if request.param == "one" else request.getfixturevalue("three").managed(1)


@pytest.fixture
def host(broker, name):
    assert broker.api.put(f"/vhosts/{q(name)}").status == 201
    yield q(name)
    broker.api.delete(f"/vhosts/{q(name)}")


def declare(api, vhost, queue, messages=0, **arguments):
    assert api.put(f"/queues/{vhost}/{queue}", {"durable": True, "arguments": arguments}).status == 201
    publish(api, vhost, queue, messages)


def bodies(api, vhost, queue):
    return [message["payload"] for message in api.get(f"/queues/{vhost}/{queue}/peek?count=100").json]


@pytest.mark.parametrize("suffix", ["", "/contents"])
def test_plan_of_an_empty_or_replaced_queue_takes_no_message(broker, host, suffix):
    api, request = broker.api, ("DELETE", f"/queues/{host}/q{suffix}")
    declare(api, host, "q")
    plan = plan_of(api, *request)
    publish(api, host, "q", 5)
    refused = confirm(api, plan, *request)
    assert (refused.status, refused.json["error"]) == (412, "plan_outdated") and "5 messages" in said(refused.json["plan"])

    api.delete(f"/queues/{host}/q")
    declare(api, host, "q", 3)
    assert confirm(api, refused.json["plan"], *request, allow_growth=True).status == 412
    assert len(bodies(api, host, "q")) == 3
    assert confirm(api, plan_of(api, *request), *request).json["dropped"] == 3


def test_busy_queue_loses_only_the_planned_messages_unless_growth_is_allowed(broker, host):
    api, purge, delete = broker.api, ("DELETE", f"/queues/{host}/q/contents"), ("DELETE", f"/queues/{host}/q")
    declare(api, host, "q", 3)
    plan = plan_of(api, *purge)
    publish(api, host, "q", 2, "later")
    result = confirm(api, plan, *purge).json
    assert result["dropped"] == 3 and "left alone" in result["kept"][0] and bodies(api, host, "q") == ["later"] * 2

    plan = plan_of(api, *delete)
    publish(api, host, "q", 1)
    assert confirm(api, plan, *delete).status == 412
    assert confirm(api, plan, *delete, allow_growth=True).json["dropped"] == 3


def test_job_takes_only_the_messages_of_its_plan(broker, host, name):
    api, tools = broker.api, f"/queues/{host}/q/messages"

    def job(**order):
        started = api.post(f"{tools}/jobs", {"action": "move", "destination": {"queue": "to"}, "waiting_only": True, **order})
        return api.eventually(f"{tools}/jobs/{started.json['id']}", lambda it: it["ended_at"]) if started.status == 202 else started.status

    declare(api, host, "q", 3)
    declare(api, host, "to")
    channel = connect(broker.server, vhost=name)
    channel.get("q", no_ack=False)
    found, plan = api.post(f"{tools}/search").json, job(dry_run=True)
    assert plan["matched"] == len(found["messages"]) == 2
    channel.get("q")
    channel.put("q", b"later")
    moved = job(plan=plan["plan"])
    assert (moved["state"], moved["done"]) == ("done", 1) and bodies(api, host, "q") == ["later"]
    channel.wire.close()

    api.delete(f"/queues/{host}/q")
    declare(api, host, "q", 3)
    assert job(plan=plan["plan"]) == job(filter={"ids": ["1"]}, queue_id=found["queue_id"]) == 412


def test_policies_of_an_import_are_planned_together(broker, host):
    api, request = broker.api, ("POST", f"/definitions/{host}")
    big = {"name": "big", "pattern": "^vip", "priority": 5, "definition": {"max-length": 1000}}
    file = {"policies": [big, {"name": "small", "pattern": "^jobs", "definition": {"max-length": 5}}]}
    api.put(f"/policies/{host}/big", big | {"pattern": "jobs"})
    declare(api, host, "jobs", 8)
    plan = plan_of(api, *request, file)
    assert "drops 3 messages" in said(plan) and plan["policies"][0]["totals"]["dropped_messages"] == 3
    publish(api, host, "jobs", 1)
    assert confirm(api, plan, *request, file).status == 412 and len(api.get(f"/policies/{host}").json) == 1
    assert api.post(request[1], file).headers["x-leveret-dropped"] == "4"
    api.eventually(f"/queues/{host}", lambda queues: counts(queues) == {"jobs": 5})


@pytest.mark.parametrize("priority", [0, 5])
def test_import_gives_no_queue_a_limit_that_another_of_its_policies_lifts(api, vhost, priority):
    request = ("POST", f"/definitions/{vhost}")
    small = {"name": "small", "pattern": "", "definition": {"max-length": 1}}
    big = {"name": "big" if priority == 0 else "wide", "pattern": "^jobs", "priority": priority, "definition": {"max-length": 1000}}
    declare(api, vhost, "jobs", 8)
    file = {"policies": [small, big | {"priority": 9, "definition": {"max-length": 2}}, big]}
    assert "drops 0 messages" in said(plan_of(api, *request, file))
    assert api.post(request[1], file).status == 204
    assert api.get(f"/policies/{vhost}/{big['name']}").json["definition"] == big["definition"]
    assert len(bodies(api, vhost, "jobs")) == 8


def test_outdated_plan_of_a_job_exits_as_that_of_ctl(managed, api, vhost, name):
    def delete(*more):
        words = [managed.server.binary, "messages", "delete", "q", "--limit", "5", "--vhost", name, "--data-dir", managed.server.data_dir, *more]
        return subprocess.run(words, capture_output=True, text=True, timeout=60, check=False)

    declare(api, vhost, "q", 1)
    token = json.loads(delete("--dry-run", "--json").stdout)["plan"]
    fewer_matches = re.sub(r"(\.\w+)-1(?=\.)", r"\1-0", token)
    assert delete("--plan", fewer_matches).returncode == 75
    api.delete(f"/queues/{vhost}/q")
    declare(api, vhost, "q", 1)
    assert delete("--plan", token).returncode == 75


def test_plan_of_an_import_fails_as_the_import_would(api, vhost, name):
    queue = {"vhost": name, "name": "first"}
    typo = {"vhost": name, "name": "p", "pattern": "", "definition": {"max-lenght": 1}}
    for file, reason in ({"queues": [queue, {"vhost": "missing", "name": "q"}]}, "missing"), ({"policies": [typo]}, "max-lenght"):
        for refused in api.post("/definitions?dry_run=true", file), confirm(api, {"plan": "p"}, "POST", "/definitions", file):
            assert refused.status == 400 and reason in refused.json["reason"]
    assert api.get(f"/queues/{vhost}").json == []


def test_import_names_logins_and_links_and_keeps_a_shovel_in_its_own_host(api, managed, vhost, name):
    here, copy = f"amqp:///{vhost}", f"{name}-copy"
    declare(api, vhost, "from")
    shovel = {"src-uri": here, "src-queue": "from", "dest-uri": managed.server.url(vhost), "dest-exchange": "amq.direct"}
    file = {
        "users": [{"name": name, "password": "secret", "tags": "administrator"}],
        "permissions": [{"user": name, "vhost": name, "configure": "a", "write": "b", "read": "c"}],
        "parameters": [{"vhost": name, "component": "shovel", "name": "s", "value": shovel}],
    }
    plan = plan_of(api, "POST", "/definitions", file)
    assert effects(plan) == {("adds", "user", name), ("grants", "role", f"administrator to {name}"), ("grants", "permission", f"{name} in {name}"), ("starts", "shovel", "s")}
    assert not re.search("secret|:guest", json.dumps(plan)) and api.get(f"/users/{q(name)}").status == 404

    api.put(f"/parameters/shovel/{vhost}/s", {"value": shovel})
    exported = api.get(f"/definitions/{vhost}").json
    assert api.post(f"/definitions/{vhost}?report=true", exported).json == {"objects": 2, "changed": 0, "warnings": []}
    api.put(f"/vhosts/{q(copy)}")
    unnamed = {key: value for key, value in exported.items() if key != "original_vhost_name"}
    assert "from another virtual host" in said(plan_of(api, "POST", f"/definitions/{q(copy)}", unnamed))
    assert "omits its password" in api.post(f"/definitions/{q(copy)}?report=true", exported).json["warnings"][0]
    assert api.get(f"/parameters/shovel/{q(copy)}/s").json["value"]["src-uri"].replace("%2D", "-").replace("%5F", "_") == f"amqp:///{copy}"
    api.delete(f"/vhosts/{q(copy)}")


def test_expires_names_the_queues_and_bindings_that_go(api, vhost):
    for queue in "abc":
        declare(api, vhost, queue)
    api.post(f"/bindings/{vhost}/e/amq.topic/q/a", {"routing_key": "k"})
    request = "PUT", f"/policies/{vhost}/idle", {"pattern": "^[ab]$", "definition": {"expires": 1}}
    plan = plan_of(api, *request)
    assert effects(plan) == {("adds", "policy", "idle"), ("ends", "queue", "a"), ("ends", "queue", "b"), ("ends", "binding", "amq.topic to a")}
    assert confirm(api, plan, *request).status == 200
    api.eventually(f"/queues/{vhost}", lambda queues: counts(queues) == {"c": 0})


def test_plans_name_dead_letters_that_lose_their_way(api, vhost):
    api.put(f"/exchanges/{vhost}/dlx", {"type": "topic", "durable": True})
    declare(api, vhost, "work", 2, **DEAD)
    api.put(f"/queues/{vhost}/fleeting", {"durable": False, "arguments": DEAD})
    publish(api, vhost, "fleeting", 1)
    declare(api, vhost, "dead")
    api.post(f"/bindings/{vhost}/e/dlx/q/dead", {"routing_key": "#"})
    for path in f"/queues/{vhost}/dead", f"/bindings/{vhost}/e/dlx/q/dead/%2523":
        text = said(plan_of(api, "DELETE", path))
        assert "of work lose their target, and will be stuck" in text and "of fleeting lose their target, and will be dropped" in text and "A publish" not in text
    api.delete(f"/queues/{vhost}/dead")

    for queue, fate in ("work", "stuck in the queue"), ("fleeting", "lost"):
        request = "POST", f"/queues/{vhost}/{queue}/get", {"ackmode": "reject_requeue_false", "count": 1, "encoding": "auto"}
        plan = plan_of(api, *request)
        assert f"leaves 1 message {fate}" in said(plan) and len(confirm(api, plan, *request).json) == 1
    api.eventually(f"/queues/{vhost}/work", lambda queue: queue.get("messages_dlx") == 1)
    api.eventually(f"/queues/{vhost}/fleeting", lambda queue: queue["message_account"]["waiting"] == 0)
    purge = "DELETE", f"/queues/{vhost}/work/contents"
    plan = plan_of(api, *purge)
    publish(api, vhost, "work", 1)
    result = confirm(api, plan, *purge).json
    assert result["dropped"] == 1 and "keeps 1 stuck dead letter" in result["kept"][0]
    api.eventually(f"/queues/{vhost}/work", lambda queue: (queue["messages_ready"], queue.get("messages_dlx")) == (1, 1))


def test_deleting_a_user_names_its_shovel_and_its_queues(api, managed, vhost, name):
    api.put(f"/users/{q(name)}", {"password": "secret", "tags": "policymaker"})
    api.put(f"/permissions/{vhost}/{q(name)}", {"configure": ".*", "write": ".*", "read": ".*"})
    here = f"amqp:///{vhost}"
    api.user(name).put(f"/parameters/shovel/{vhost}/s", {"value": {"src-uri": here, "src-queue": "a", "dest-uri": here, "dest-queue": "b"}})
    channel = connect(managed.server, name, "secret", name)
    channel.declare("own", exclusive=True)
    channel.put("own", b"reply")
    plan = plan_of(api, "DELETE", f"/users/{q(name)}")
    assert {("breaks", "shovel", "s"), ("deletes", "queue", "own")} < effects(plan) and "1 queue with 1 message" in said(plan)
    assert confirm(api, plan, "DELETE", f"/users/{q(name)}").json["dropped"] == 1
    api.eventually(f"/shovels/{vhost}", lambda shovels: [shovel["state"] for shovel in shovels] == ["terminated"])


def test_plan_needs_the_permissions_of_its_request_and_a_guard_is_never_ignored(api, vhost, name):
    declare(api, vhost, "q", 1)
    api.put(f"/users/{q(name)}", {"password": "secret", "tags": "management"})
    bulk = {"queues": [{"vhost": name, "name": "q"}]}
    get = {"ackmode": "ack_requeue_false", "count": 1, "encoding": "auto"}
    requests = [("DELETE", f"/queues/{vhost}/q", None), ("DELETE", f"/queues/{vhost}/q/contents", None), ("POST", f"/queues/{vhost}/q/get", get)]
    requests += [("POST", f"/bulk/queues/{verb}", bulk) for verb in ("purge", "delete")]
    for _ in range(2):
        for method, path, body in requests:
            assert api.user(name).send(method, f"/api/dry-run{path}", body).status == 401, path
            assert confirm(api.user(name), plan_of(api, method, path, body), method, path, body).status == 401, path
        api.put(f"/permissions/{vhost}/{q(name)}", {"configure": "", "write": "", "read": ""})
    api.delete(f"/users/{q(name)}")
    assert confirm(api, {"plan": "nonsense"}, "DELETE", f"/queues/{vhost}/q").status == 400
    assert api.delete(f"/queues/{vhost}/q?dry_run=yes").status == api.put(f"/queues/{vhost}/q/pause?dry_run=true").status == 400
    assert len(bodies(api, vhost, "q")) == 1


def test_commands_show_and_carry_the_same_plan_and_say_what_they_drop(broker, host, name):
    api = broker.api

    def run(*words, **expected):
        return ctl(broker.server, *words, **expected)

    declare(api, host, "q", 6)
    text = run("delete_vhost", name, "--dry-run")
    assert all(sentence["text"] in text for sentence in plan_of(api, "DELETE", f"/vhosts/{host}")["summary"])
    token = re.search(r"--plan (\S+)", text)[1]
    publish(api, host, "q", 1)
    assert "nothing was changed" in run("delete_vhost", name, "--plan", token, code=75)

    assert "Dropped 2 messages." in run("set_policy", "-p", name, "short", "^q$", '{"max-length": 5}')
    api.eventually(f"/queues/{host}", lambda queues: counts(queues) == {"q": 5})
    assert api.put(f"/policies/{host}/short", {"pattern": "^q$", "definition": {"max-length": 4}}).headers["x-leveret-dropped"] == "1"
    api.eventually(f"/queues/{host}", lambda queues: counts(queues) == {"q": 4})
    assert "Dropped 4 messages." in run("purge_queue", "-p", name, "q")
    publish(api, host, "q", 1)
    run("clear_policy", "-p", name, "short")
    assert "Dropped 1 message." in run("delete_vhost", name, "--plan", token)


def test_administrator_sees_running_and_finished_shovels_without_permissions(api, vhost):
    here = f"amqp:///{vhost}"
    declare(api, vhost, "a", 3)
    for shovel, source, ends in ("once", "a", "queue-length"), ("always", "c", "never"):
        value = {"src-uri": here, "src-queue": source, "dest-uri": here, "dest-queue": "b", "src-delete-after": ends}
        assert api.put(f"/parameters/shovel/{vhost}/{shovel}", {"value": value}).status == 201
    api.delete(f"/permissions/{vhost}/guest")
    expected = [("always", "running", 0), ("once", "finished", 3)]
    api.eventually(f"/shovels/{vhost}?finished=true", lambda shovels: [(it["name"], it["state"], it["messages_moved"]) for it in shovels] == expected)
    assert len(api.get(f"/shovels/{vhost}").json) == 1


def test_move_between_groups_on_the_same_nodes_is_no_move(three, name):
    api = three.apis[0]
    declare(api, "%2F", name)
    plan = plan_of(api, "PUT", f"/policies/%2F/{name}", {"pattern": f"^{re.escape(name)}$", "definition": {"ha-mode": "exactly", "ha-params": 2}})
    assert "moves 0" in said(plan) and "two replicas gets three" in said(plan)
    api.delete(f"/queues/%2F/{name}")


def test_plan_names_the_messages_that_dead_letters_displace(managed, name):
    api, host = managed.api, q(name)
    assert api.put(f"/vhosts/{host}").status == 201
    declare(api, host, "dead", 3, **{"x-max-length": 3})
    declare(api, host, "source", 10, **{"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
    plan = plan_of(api, "PUT", f"/policies/{host}/short", {"pattern": "^source$", "definition": {"max-length": 1}})
    assert "the queue dead, whose length limit then removes up to 9 messages" in said(plan)
    api.delete(f"/vhosts/{host}")
