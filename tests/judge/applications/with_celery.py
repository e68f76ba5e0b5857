"""A Celery project with several queues, ETAs, retries, chords, events and remote control. Chords need a result store, which is a folder."""

import collections
import threading
import time
from typing import Any

import stage
from celery import Celery, chord
from celery.backends.rpc import RPCBackend

QUEUES = ["mail", "reports", "images"]
(RESULTS := stage.FOLDER / "results").mkdir(exist_ok=True)
app = Celery("with_celery", broker=[stage.url(port) for port in stage.AMQP_PORTS], backend=f"file://{RESULTS}")


def note(kind: str, value: Any, seconds: float = 0, due: float = 0) -> Any:
    time.sleep(seconds)
    stage.record(kind, value if time.time() >= due else "early")
    return value


def flaky(self: Any, kind: str) -> int:
    stage.record(kind, self.request.retries)
    if self.request.retries < 2:
        raise self.retry(countdown=0.2)
    return self.request.retries


def add(numbers: list[int]) -> int:
    return sum(numbers)


def twice(number: int) -> int:
    return 2 * number


note_task: Any = app.task(note, name="note")
flaky_task: Any = app.task(flaky, name="flaky", bind=True)
total: Any = app.task(add, name="total")
app.task(twice, name="double", backend=RPCBackend(app))


def monitor(events: list[dict[str, Any]]) -> None:
    """Collects events as Flower does: it connects again after an error."""
    while True:
        try:
            with app.connection_for_read() as connection:
                connection.ensure_connection()
                app.events.Receiver(connection, handlers={"*": events.append}).capture(wakeup=True)
        except Exception:
            time.sleep(0.2)


def workflows(phase: str, events: list[dict[str, Any]]) -> None:
    events.clear()
    stage.until(lambda: app.control.ping(timeout=2, limit=1), "the worker answers")
    stage.until(lambda: events, "the monitor gets events")
    retried = flaky_task.delay(f"{phase} attempts")
    stage.report(f"{phase}: retries", [retried.get(stage.DEADLINE_S), stage.recorded(f"{phase} attempts")])

    def own_events() -> list[str]:
        return [it["type"] for it in sorted(events, key=lambda it: it["clock"]) if it.get("uuid") == retried.id]

    stage.until(lambda: "task-succeeded" in own_events(), "the last event has arrived")
    stage.report(f"{phase}: events", collections.Counter(own_events()))
    parts = [note_task.s("part", number).set(queue=QUEUES[number % 3]) for number in range(9)]
    stage.report(f"{phase}: chord", chord(parts)(total.s()).get(stage.DEADLINE_S))
    start = time.time()
    for delay in 4, 2, 3:
        note_task.apply_async((f"{phase} eta", delay, 0, start + delay), countdown=start + delay + 0.01 - time.time())
    stage.report(f"{phase}: ETAs", stage.awaited(f"{phase} eta", 3))

    control = {"reply": True, "timeout": stage.DEADLINE_S, "limit": 1}
    revoked = note_task.apply_async((f"{phase} added", "revoked"), queue=phase)
    note_task.apply_async((f"{phase} added", "kept"), queue=phase)
    app.control.revoke(revoked.id, **control)
    stage.report(f"{phase}: add_consumer", [[*reply.values()] for reply in app.control.add_consumer(phase, **control)])
    stage.report(f"{phase}: revoke", stage.awaited(f"{phase} added", 1))
    (queues,) = app.control.inspect(timeout=stage.DEADLINE_S, limit=1).active_queues().values()
    stage.report(f"{phase}: active_queues", sorted(it["name"] for it in queues if it["name"] in (phase, "celery", *QUEUES)))


def main() -> None:
    with app.connection_for_write(stage.url(stage.AMQP_PORTS[-1])) as last:
        for queue in "celery", "before", "after", *QUEUES:
            app.amqp.queues[queue](last.default_channel).declare()
        for queue in QUEUES:
            for number in range(30):
                note_task.apply_async(("busy", [queue, number], 0.03), queue=queue, connection=last)
        stage.until(lambda: all(last.default_channel.queue_declare(it, passive=True).message_count == 30 for it in QUEUES), "the tasks wait")
    events: list[dict[str, Any]] = []
    with stage.worker("celery", "-A", "with_celery", "worker", "-c1", "-E", "-n", "w{}@host", "-Q", ",".join(["celery", *QUEUES])):
        done = stage.awaited("busy", 90)
        stage.report("shares of the first 45 tasks", {queue: sum(it[0] == queue for it in done[:45]) for queue in QUEUES})
        stage.report("order in each queue", {queue: [it[1] for it in done if it[0] == queue] for queue in QUEUES})
        threading.Thread(target=monitor, args=(events,), daemon=True).start()
        workflows("before", events)
        with Celery(broker=app.conf.broker_url, backend="rpc://", set_as_current=False) as caller:
            calls = [caller.send_task("double", [number]) for number in range(5)]
            stage.report("results over AMQP", [it.get(stage.DEADLINE_S) for it in calls])
        stage.await_others()

        # The worker holds tasks with an ETA without acknowledging them.
        for number in range(5):
            note_task.apply_async(("held", number), countdown=20)
        inspect = app.control.inspect(timeout=stage.DEADLINE_S, limit=1)
        stage.until(lambda: len(inspect.scheduled()["w0@host"]) >= 4, "the worker holds the tasks")
        # It raises its prefetch count for each of them, which may or may not reach its consumer.
        time.sleep(2)
        stage.report("tasks that the worker holds", len(inspect.scheduled()["w0@host"]))
        stage.await_death()
        stage.report("held tasks", sorted(stage.awaited("held", 5)))
        workflows("after", events)


if __name__ == "__main__":
    main()
