"""Workers with Debian's Java client, Bunny and php-amqp finish every job through a pause and a kill of their node, without a restart."""

import os
import signal
import subprocess
from contextlib import ExitStack

import pytest
from harness import programs
from harness.federation import until
from harness.servers import have
from harness.switches import missing_tool

from judge import brokers
from judge.amqp091 import Client
from judge.application_runs import PROGRAMS

pytestmark = pytest.mark.timeout(900)

JOBS = 100


@pytest.fixture(scope="module")
def commands():
    if os.geteuid() or not have("apt-get"):
        missing_tool("the client libraries are installed with apt-get, as root")
    wanted = {"ruby-bunny": "/usr/share/doc/ruby-bunny", "librabbitmq-client-java": "/usr/share/java/amqp-client.jar", "default-jdk-headless": "/usr/bin/javac"}
    if missing := [package for package, path in wanted.items() if not os.path.exists(path)]:
        programs.apt("install", "-y", *missing)
    root = programs.UNPACKED
    if not any(root.glob("usr/lib/php/*/amqp.so")):
        # PHP's packages have a system timer, so they are only unpacked.
        programs.unpack("php-cli")
        programs.unpack("php-amqp")
    php = next(root.glob("usr/bin/php[0-9]*")).name
    programs.wrap(php)
    return {
        "java": ["java", "-XX:TieredStopAtLevel=1", "-cp", "/usr/share/java/amqp-client.jar:/usr/share/java/slf4j-api.jar", PROGRAMS / "Relay.java"],
        "bunny": ["ruby", PROGRAMS / "relay.rb"],
        "php": [programs.WRAPPERS / php, "-n", "-d", f"extension={next(root.glob('usr/lib/php/*/amqp.so'))}", PROGRAMS / "relay.php"],
    }


@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_workers_finish_every_job(binary, commands, tmp_path, fault):
    with brokers.leveret(binary, tmp_path, 3, brokers.LEVERET_43_SETTINGS) as nodes, ExitStack() as stack:
        client, first = Client(brokers.Side("leveret", nodes, "/"), 2), nodes[0].server
        done, workers = {name: set() for name in commands}, []

        def consumers():
            return [client.declare(f"{name}.jobs", passive=True)["consumer_count"] for name in commands]

        def publish(numbers):
            for number in numbers:
                for name in commands:
                    assert client.publish("", f"{name}.jobs", b"%d" % number, delivery_mode=2)["name"] == "basic.ack"

        def all_are_done():
            for name, numbers in done.items():
                numbers.update(int(result["body"]) for result in client.drain(f"{name}.done")[:-1])
            return all(numbers == set(range(JOBS)) for numbers in done.values())

        for name, command in commands.items():
            for queue in "jobs", "done":
                client.declare(f"{name}.{queue}", {"x-queue-type": "quorum"})
            workers.append(stack.enter_context(subprocess.Popen([*command, *(str(node.amqp_port) for node in nodes)])))
            stack.callback(workers[-1].kill)
        until(lambda: consumers() == [1, 1, 1], "the workers consume")
        publish(range(JOBS // 2))
        if fault == "pause":
            first.signal(signal.SIGSTOP)
            try:
                until(lambda: 0 in consumers(), "the other nodes have given up the paused one")
            finally:
                first.signal(signal.SIGCONT)
        else:
            first.kill()
        publish(range(JOBS // 2, JOBS))
        until(all_are_done, "every job is done")
        until(lambda: consumers() == [1, 1, 1], "each worker has one consumer")
        assert [worker.poll() for worker in workers] == [None] * 3
