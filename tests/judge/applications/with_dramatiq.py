"""A Dramatiq project with two queues, delays, retries, a pipeline and dead letters."""

from typing import Any

import dramatiq
import pika
import stage
from dramatiq.brokers.rabbitmq import RabbitmqBroker

dramatiq.set_broker(broker := RabbitmqBroker(url=[stage.url(port) for port in stage.AMQP_PORTS]))


def note(kind: str, value: Any) -> Any:
    stage.record(kind, value)
    return value


def fail(kind: str) -> None:
    stage.record(kind, len(stage.recorded(kind)))
    raise ValueError("this task always fails")


def span(number: int) -> None:
    stage.record("begun", number)
    stage.until(stage.is_dead, "the node is dead")
    stage.record("spanning", number)


note_actor = dramatiq.actor(note)
bulk = dramatiq.actor(note, actor_name="bulk", queue_name="bulk")
failing = dramatiq.actor(fail, max_retries=2, min_backoff=100, max_backoff=200)
spanning = dramatiq.actor(span, queue_name="bulk")


def dead_letters() -> list[list[str]]:
    with pika.BlockingConnection(pika.URLParameters(stage.url(stage.AMQP_PORTS[-1]))) as connection:
        channel = connection.channel()
        stage.until(lambda: channel.queue_declare("default.XQ", passive=True).method.message_count, "the task is dead")
        _, properties, _ = channel.basic_get("default.XQ", auto_ack=True)
        return [[death["queue"], death["reason"], str(death["count"])] for death in properties.headers["x-death"]]


def workflows(phase: str) -> None:
    for number in range(40):
        (bulk if number % 2 else note_actor).send(f"{phase} plain", number)
    stage.report(f"{phase}: tasks", sorted(stage.awaited(f"{phase} plain", 40)))
    for delay in 4500, 500, 2500:
        note_actor.send_with_options(args=(f"{phase} delayed", delay), delay=delay)
    stage.report(f"{phase}: delays", stage.awaited(f"{phase} delayed", 3))
    failing.send(f"{phase} attempts")
    stage.report(f"{phase}: dead letter", [dead_letters(), stage.recorded(f"{phase} attempts")])
    dramatiq.pipeline([note_actor.message("first", f"{phase} result"), bulk.message(value="second")]).run()
    stage.report(f"{phase}: pipeline", stage.awaited(f"{phase} result", 1))


def main() -> None:
    last = RabbitmqBroker(url=stage.url(stage.AMQP_PORTS[-1]))
    for queue in "default", "bulk":
        last.declare_queue(queue, ensure=True)
    last.close()
    with stage.worker("dramatiq", "with_dramatiq", "--processes", "1"):
        workflows("before")
        stage.await_others()
        # Eight threads each run a task when the node dies. Other tasks are prefetched, or wait in the queue.
        for number in range(30):
            spanning.send(number)
        stage.awaited("begun", 8)
        with pika.BlockingConnection(pika.URLParameters(stage.url(stage.AMQP_PORTS[-1]))) as connection:
            channel = connection.channel()
            stage.until(lambda: channel.queue_declare("bulk", passive=True).method.message_count == 14, "the worker has 16 tasks")
        stage.await_death()
        stage.until(lambda: len(stage.recorded("spanning")) >= 38, "the interrupted tasks have run again")
        workflows("after")
        done = stage.awaited("spanning", 30)
        stage.report("spanning tasks", {"done": sorted(set(done)), "repeated": [it for it in range(8) if done.count(it) > 1]})


if __name__ == "__main__":
    main()
