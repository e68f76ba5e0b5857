"""AMQP 1.0: seeded publishes, credit, outcomes and reconnects on one queue and its dead-letter queue."""

from random import Random

import pytest
from harness import amqp10 as a
from harness.amqp10 import described
from proton import symbol

from judge import differences
from judge.amqp10_messages import message, timeless
from judge.amqp10_peer import EXCUSES, Peer
from judge.compare import play

QUEUE, DEAD = "/queues/q", "/queues/dead"
TARGETS = [QUEUE, "/exchanges/amq.direct/k%2F1", "/exchange/amq.direct/k%2F1", "/amq/queue/q", None]


class Scenario:
    def __init__(self, both, seed):
        self.random = random = Random(seed)
        self.publishers, self.consumers = (both.each(lambda side, node=node: Peer(side, node)) for node in (0, 1))
        self.kind = ("quorum", "classic")[seed % 2]
        arguments = {"queue_type": self.kind, "dead_letter_exchange": "", "dead_letter_routing_key": "dead"}
        refuses = self.kind == "classic" or not differences.listed("amqp10.full-quorum-queue")
        arguments |= random.choice([{}, {"max_length": 4}, {"max_length": 4} | ({"overflow": "reject-publish"} if refuses else {})])
        self.excuses = EXCUSES | ({"amqp10.windows": [*EXCUSES["amqp10.windows"], "*/available"]} if len(both.leveret.nodes) > 1 else {})
        arguments |= random.choice([{}, {"delivery_limit": 2} if self.kind == "quorum" else {"max_priority": 5}])
        self.arguments = arguments
        both.note(f"arguments {arguments}")
        dead_kind = random.choice(["classic", "quorum"])
        self.publishers.each(lambda peer: (peer.declare("dead", queue_type=dead_kind), peer.declare("q", **arguments)))
        self.publishers.each(lambda peer: peer.request("POST", "/bindings", {"source": "amq.direct", "destination_queue": "q", "binding_key": "k/1", "arguments": {}}))
        # The messages that the two queues have, whether ready or delivered.
        self.total = self.published = 0

    def same(self, clients, step, action):
        return clients.same(step, lambda peer: timeless(action(peer)), self.excuses)

    def settle_down(self):
        """Waits until all requeues and dead letters have arrived."""
        ready = self.total - len(self.consumers.leveret.unsettled)
        self.same(self.publishers, "count", lambda peer: peer.await_ready(ready, QUEUE, DEAD))

    def publish(self):
        self.published += 1
        target = self.random.choice(TARGETS)
        sent = message(self.random, f"m{self.published}", None if target else QUEUE)
        outcome = self.same(self.publishers, f"publish m{self.published} to {target}", lambda peer: peer.publish_to(target, sent))
        self.total += outcome[0]["state"]["kind"] == "accepted"

    def receive(self):
        credit = self.random.randint(1, 3)
        if 0 not in self.consumers.leveret.links:
            self.same(self.consumers, "attach", lambda peer: peer.attach(0, True, QUEUE))
        self.same(self.consumers, f"drain {credit}", lambda peer: peer.drain(0, credit))

    def outcome(self):
        random = self.random
        annotations = {symbol(random.choice(["x-opt-a", "x-a"])): random.choice([random.randrange(99), "why", True, [1, "a"]])}
        modified = described(a.MODIFIED, [random.random() < 0.5, random.random() < 0.3, random.choice([None, annotations])])
        return random.choice([described(a.ACCEPTED, []), described(a.RELEASED, []), described(a.REJECTED, []), modified, modified])

    def settle(self):
        held = sorted(self.consumers.leveret.unsettled)
        if not held:
            return
        first = self.random.choice(held)
        last, outcome, is_settled = first + self.random.choice([0, 0, 2]), self.outcome(), self.random.random() < 0.8
        last = min(last, held[-1])
        self.same(self.consumers, f"settle {first} to {last}: {outcome}", lambda peer: peer.settle(first, last, outcome, is_settled))
        self.total -= sum(first <= it <= last for it in held) * (outcome.descriptor == a.ACCEPTED)

    def leave(self):
        how = self.random.choice(["detach", "end", "close", "drop"])
        actions = {"detach": lambda peer: peer.detach(0), "end": Peer.end, "close": Peer.close, "drop": lambda peer: peer.reopen("close")}
        if 0 in self.consumers.leveret.links:
            self.same(self.consumers, how, actions[how])

    def take_dead(self):
        count = self.publishers.leveret.await_ready(self.total - len(self.consumers.leveret.unsettled), QUEUE, DEAD)[1]
        if count:
            excuses = {"amqp10.own-annotations": ["*/:x-delivery-count"]}
            self.publishers.same(f"take {count} dead letters", lambda peer: timeless(peer.take(DEAD, count)), excuses)
            self.total -= count


@pytest.mark.seeds(gate=2, long=60)
def test_random_steps_on_one_queue(both, seed):
    scenario = Scenario(both, seed)
    weights = {scenario.publish: 25, scenario.receive: 25, scenario.settle: 35, scenario.leave: 6, scenario.take_dead: 6}
    for _ in range(80):
        play(scenario.random, weights, 1)
        scenario.settle_down()


@pytest.mark.shows("amqp10.full-quorum-queue")
def test_full_quorum_queue(both):
    def first_outcomes(side):
        with Peer(side) as peer:
            queue = peer.declare("q", queue_type="quorum", max_length=1, overflow="reject-publish")
            return [it["state"]["kind"] for it in peer.publish_to(queue, *[a.encode(a.DATA, b"m")] * 2)[:2]]

    both.differs("amqp10.full-quorum-queue", first_outcomes, ["accepted", "accepted"], ["accepted", "rejected"])
