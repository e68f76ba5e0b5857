"""Real applications with their default settings, on three nodes of each broker, through the death of the node that they use."""

import pytest

from judge import application_runs, brokers
from judge.compare import Both
from judge.mqtt_client import Client

pytestmark = pytest.mark.timeout(3000)


def retained_elsewhere(nodes):
    side = brokers.Side("", nodes, "/")
    Client(side).connect("").publish("elsewhere", b"retained", retain=True)
    reader = Client(side, node=1).connect("")
    reader.subscribe([("elsewhere", 1)])
    reader.publish("elsewhere", b"none")
    return reader.receive()["body"]


def run(nodes, folder):
    return {"retained": retained_elsewhere(nodes), **application_runs.run_all(nodes, folder / "applications")}


@pytest.fixture(scope="module")
def on_rabbitmq(binary, tmp_path_factory):
    with application_runs.rabbitmq_cluster(folder := tmp_path_factory.mktemp("rabbitmq")) as nodes:
        return run(nodes, folder)


@pytest.fixture(scope="module", params=["rabbitmq-3", "rabbitmq-4"])
def profile(request):
    return request.param


@pytest.fixture(scope="module")
def outcomes(profile, binary, on_rabbitmq, tmp_path_factory):
    with brokers.leveret(binary, folder := tmp_path_factory.mktemp("leveret"), 3, {"leveret.compatibility": profile}) as nodes:
        return Both(on_rabbitmq, run(nodes, folder))


def of(outcomes, name):
    found = outcomes.each(lambda it: dict(it[name]))
    for outcome in found:
        assert not outcome["failure"], outcome["failure"]
    return found


@pytest.mark.shows("clients.exclusive-queue-of-a-dead-node")
def test_celery(outcomes, profile):
    found = of(outcomes, "celery")
    for outcome in found:
        # Each of three busy queues is owed 15. The first queue may fill the worker's window before the others have consumers.
        assert min(outcome.pop("shares of the first 45 tasks").values()) >= 10
    # The worker's control queue is exclusive. On RabbitMQ the worker exits, and its successor needs another name.
    found.differs("clients.exclusive-queue-of-a-dead-node", lambda it: it.pop("exits of the worker"), rabbitmq=1, leveret=0)
    if profile == "rabbitmq-3":
        # For version 3, Celery uses one prefetch count for the channel, and raises it for each task with an ETA.
        assert list(found.each(lambda it: it.pop("tasks that the worker holds"))) == [4, 5]
    found.agreed()


@pytest.mark.parametrize("name", ["dramatiq", "faststream"])
def test_same_outcomes(outcomes, name):
    of(outcomes, name).agreed()


def test_retry_queues(outcomes):
    # The excused path is the second entry in the `x-death` of a message that was published again.
    of(outcomes, "retry_queues").agreed({"amqp091.published-x-death": ["/*: transit/*/3/1"]})


@pytest.mark.shows("mqtt.retained-for-wildcards", "mqtt.retained-on-other-nodes")
def test_mqtt_hub(outcomes):
    found = of(outcomes, "mqtt_hub")
    found.differs("mqtt.retained-for-wildcards", lambda it: it.pop("discovered before the birth message"), rabbitmq=0, leveret=150)
    found.agreed()
    outcomes.differs("mqtt.retained-on-other-nodes", lambda it: it["retained"], rabbitmq=b"none", leveret=b"retained")
