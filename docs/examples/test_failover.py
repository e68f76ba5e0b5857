"""Kills each node of a cluster in turn. Needs Leveret's wheel, and `pip install pytest kombu`."""

from kombu import Connection, Queue

JOBS = Queue("jobs", durable=True)


def test_confirmed_messages_survive_the_loss_of_each_node(leveret_cluster):
    with Connection(leveret_cluster.urls, transport_options={"confirm_publish": True}) as connection:
        producer = connection.Producer()

        def publish(body):
            producer.publish(body, routing_key="jobs", declare=[JOBS], retry=True, retry_policy={"interval_step": 0.1})

        publish("first")
        for node in leveret_cluster.nodes:
            node.kill()
            publish(f"without {node.name}")
            node.restart()

    with Connection(leveret_cluster.urls) as connection:
        jobs = JOBS(connection.default_channel)
        received = {message.payload for message in iter(lambda: jobs.get(no_ack=True), None)}
    assert received == {"first", *(f"without {node.name}" for node in leveret_cluster.nodes)}
