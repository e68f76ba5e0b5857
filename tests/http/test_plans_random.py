"""Random requests on random virtual hosts: each plan is exactly what the confirmed request then does."""

import random
from collections import Counter

import pytest
from harness.management import q
from harness.plans import confirm, counts, plan_of, said
from harness.switches import seed

pytestmark = pytest.mark.leveret_only

QUEUES = [f"q{number}" for number in range(6)]
EXCHANGES = [f"x{number}" for number in range(3)]
# The effects that make an object exist. `starts` and `grants` may also replace one.
MAKES = {"adds", "starts", "grants", "replaces"}


class Host:
    """A virtual host with users of its own. Requests go through random nodes."""

    def __init__(self, apis, name, chance):
        self.apis, self.name, self.path, self.chance = apis, name, q(name), chance
        self.users = [f"{name}-{letter}" for letter in "ab"]

    @property
    def api(self):
        return self.chance.choice(self.apis)

    def some(self, items):
        return self.chance.sample(items, self.chance.randint(0, len(items)))

    def policy(self):
        pick = self.chance.choice
        definition = pick([{"max-length": pick([0, 2, 5, 50])}, {"max-length-bytes": pick([10, 40])}, {"max-length": 1, "overflow": "reject-publish"}, {"message-ttl": 10**9}])
        return {"pattern": f"^q[{''.join(map(str, self.some(range(6))))}9]$", "priority": pick(range(4)), "definition": definition}

    def definitions(self):
        pick, own = self.chance.choice, {"vhost": self.name}
        # Its source does not exist, so it moves nothing.
        here = f"amqp:///{self.path}"
        shovel = {"src-uri": here, "src-queue": "none", "src-predeclared": True, "dest-uri": here, "dest-exchange": "amq.direct", "reconnect-delay": 600}
        targets = [("queue", name) for name in QUEUES] + [("exchange", name) for name in EXCHANGES]
        users = self.some(self.users)
        return {
            "vhosts": [{"name": self.name}],
            "users": [{"name": user, "password_hash": "", "tags": pick(["", "monitoring"])} for user in users],
            "permissions": [own | {"user": user, "configure": pick(["", ".*"]), "write": "", "read": ""} for user in users],
            "queues": [own | {"name": name, "durable": True} for name in self.some(QUEUES)],
            "exchanges": [own | {"name": name, "type": "direct", "durable": True, "auto_delete": pick([True, False])} for name in self.some(EXCHANGES)],
            "bindings": [own | {"source": pick(EXCHANGES), "destination_type": kind, "destination": name, "routing_key": "k"} for kind, name in self.some(targets)],
            "policies": [own | self.policy() | {"name": name} for name in self.some(["a", "b", "c"])],
            "parameters": [own | {"component": "shovel", "name": name, "value": shovel} for name in self.some(["s"])],
        }

    def objects(self):
        """The value of each object, by its kind and its name in a plan."""
        file = self.api.get("/definitions").json

        def own(section):
            return [item for item in file[section] if item["vhost"] == self.name]

        found = {("virtual host", item["name"]): None for item in file["vhosts"] if item["name"] == self.name}
        found |= {("user", item["name"]): item for item in file["users"] if item["name"] in self.users}
        found |= {("permission", f"{item['user']} in {self.name}"): item for item in own("permissions")}
        found |= {("binding", f"{item['source']} to {item['destination']}"): None for item in own("bindings")}
        for kind, section in ("queue", "queues"), ("exchange", "exchanges"), ("policy", "policies"), ("shovel", "parameters"):
            found |= {(kind, item["name"]): item for item in own(section)}
        return found

    def lengths(self):
        if self.api.get(f"/vhosts/{self.path}").status == 404:
            return {}
        return counts(self.api.eventually(f"/queues/{self.path}", lambda queues: None not in counts(queues).values()))

    def await_lengths(self, expected):
        if expected:
            self.api.eventually(f"/queues/{self.path}", lambda queues: counts(queues) == expected)

    def fill(self, queues):
        """A queue's limit may refuse or drop some of the messages."""
        for queue in queues:
            lines = "".join(f'{{"payload": "{"x" * self.chance.randint(1, 9)}"}}\n' for _ in range(self.chance.randint(1, 8)))
            self.api.post(f"/queues/{self.path}/{queue}/messages/import", {"lines": lines})

    def request(self, objects):
        pick, host = self.chance.choice, self.path
        requests = [[("POST", "/definitions", self.definitions())]] * 3
        if objects and ("virtual host", self.name) in objects:
            names = {kind: [name for own, name in objects if own == kind] for kind in ("queue", "exchange", "policy", "shovel", "user", "binding")}
            bulk = {"queues": [{"vhost": self.name, "name": name} for name in self.some(names["queue"])]}
            ends = [binding.split(" to ") for binding in names["binding"]]
            requests += [
                *[[("PUT", f"/policies/{host}/{pick('abc')}", self.policy())]] * 3,
                [("POST", f"/bulk/queues/{verb}", bulk) for verb in ("purge", "delete")],
                [("DELETE", f"/queues/{host}/{name}", None) for name in names["queue"]],
                [("DELETE", f"/queues/{host}/{name}/contents", None) for name in names["queue"]],
                [("DELETE", f"/exchanges/{host}/{name}", None) for name in names["exchange"]],
                [("DELETE", f"/bindings/{host}/e/{source}/{'q' if name in QUEUES else 'e'}/{name}/k", None) for source, name in ends],
                [("DELETE", f"/policies/{host}/{name}", None) for name in names["policy"]],
                [("DELETE", f"/shovels/vhost/{host}/{name}", None) for name in names["shovel"]] + [("DELETE", f"/users/{q(name)}", None) for name in names["user"]],
                [("DELETE", f"/vhosts/{host}", None)] * (self.chance.random() < 0.3),
            ]
        return pick(pick([choices for choices in requests if choices]))


def compare(host):
    """Plans, confirms and checks one request. Returns what its plan has named."""
    host.fill(host.some(list(host.lengths())))
    objects, lengths = host.objects(), host.lengths()
    request = host.request(objects)
    plan = plan_of(host.api, *request)
    assert (host.objects(), host.lengths()) == (objects, lengths), request
    # A limit that a later policy of the file lifts may act or not, so the plan has only an upper bound.
    if "for a moment" in said(plan):
        return []
    result = confirm(host.api, plan, *request)
    assert result.status == 200, (request, result)

    after = host.objects()
    named = {(effect["kind"], effect["name"]): effect["change"] for effect in plan["effects"] if effect["kind"] != "role" and effect["change"] != "breaks"}
    assert {key for key, change in named.items() if change == "deletes"} == objects.keys() - after.keys(), (request, plan)
    assert {key for key, change in named.items() if change in MAKES} == {key for key, value in after.items() if (key, value) not in objects.items()}, (request, plan)
    lost = Counter({loss["name"]: loss["messages"] for loss in plan["losses"]})
    for drop in plan["drops"]:
        lost[drop["queue"]] += drop["messages"]
    assert result.json["dropped"] == lost.total()
    assert all(lost[name] == length for name, length in lengths.items() if ("queue", name) not in after), (request, plan)
    host.await_lengths({name: lengths.get(name, 0) - lost[name] for kind, name in after if kind == "queue"})
    return [*named.values(), *(["drops"] * len(plan["drops"]))]


def compare_many(apis, name, rounds):
    host = Host(apis, name, random.Random(seed()))
    try:
        seen = Counter(change for _ in range(rounds) for change in compare(host))
    finally:
        for path in f"/vhosts/{host.path}", *(f"/users/{q(user)}" for user in host.users):
            apis[0].delete(path)
    assert seen["deletes"] and seen["adds"] and seen["drops"], seen


def test_each_plan_is_the_outcome_on_one_node(api, name):
    compare_many([api], name, 50)


def test_each_plan_is_the_outcome_in_many_rounds(api, three, name):
    compare_many(three.apis, name, 150)
    compare_many([api], name, 300)
