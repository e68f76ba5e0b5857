"""Damage on a standalone node, as an operator sees it: scrub, health checks, doctor, metrics, backup and `leveret check`.

Every kind of damage is tested on the simulated disk, in broker/tests/power_cut/damage.rs.
"""

import json
import os
import subprocess

import pika
import pytest
from harness.cluster import ctl
from harness.management import DEADLINE_S, start
from harness.servers import StartFailed

pytestmark = pytest.mark.leveret_only

SETTINGS = {"journal.checkpoint_interval_ms": 86_400_000, "journal.segment_size_bytes": 1024 * 1024}
COUNT = 60
HEALTH = "/health/checks/damage"


def body(number):
    return b"<%06d>" % number * 8000


def fill(node, arguments=None, delivery_mode=2, priorities=1):
    """Publishes messages 1 to COUNT, each in a record of its own. They fill four segments."""
    with node.connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("q", durable=True, arguments=arguments)
        for number in range(1, COUNT + 1):
            channel.basic_publish("", "q", body(number), pika.BasicProperties(delivery_mode=delivery_mode, priority=number % priorities))


def consume(node, queue="q", arguments=None, count=None):
    """The numbers of `count` messages, or of all up to the last one. Each body must be intact."""
    numbers = []
    with node.connect() as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=COUNT)
        for method, _, got in channel.consume(queue, arguments=arguments, inactivity_timeout=DEADLINE_S):
            assert method, f"the queue stalled after {numbers}"
            numbers.append(int(got[1:7]))
            assert got == body(numbers[-1])
            if len(numbers) == count if count else numbers[-1] == COUNT:
                break
    return numbers


def find(node, number, folder="journal"):
    for path in sorted((node.server.data_dir / folder).glob("*.journal")):
        if (offset := path.read_bytes().find(body(number))) >= 0:
            return path, offset
    raise LookupError(number)


def flip(node, number, folder="journal"):
    path, offset = find(node, number, folder)
    with open(path, "r+b") as file:
        file.seek(offset + 100)
        file.write(b"!")


def leveret(node, *words, code):
    done = subprocess.run([node.server.binary, *map(str, words)], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == code, done
    return done.stdout + done.stderr


def restart(node):
    node.server.restart()
    node.api.eventually("/whoami", lambda _: True)


def all_but(*lost):
    return [number for number in range(1, COUNT + 1) if number not in lost]


def test_loss_fails_the_health_checks_until_it_is_acknowledged(launch):
    node = start(launch, **SETTINGS)
    fill(node)
    restart(node)
    assert "found no damage" in ctl(node.server, "scrub")
    assert node.api.get(HEALTH).status == 200
    flip(node, 30)
    assert "set aside: 1" in ctl(node.server, "scrub", "--full-speed")
    metrics = node.metrics.send("GET", "/metrics").body.decode()
    for name in ("found_total", "set_aside_messages_total", "unacknowledged_losses"):
        assert f"\nleveret_damage_{name} 1\n" in metrics
    assert '\nleveret_messages_left_total{reason="damaged"} 1\n' in metrics
    assert "set aside damaged messages" in node.server.log()
    restart(node)
    assert "queue 'q' in vhost '/' lost 1 message, number 30:" in ctl(node.server, "check_damage", code=69)
    health = node.api.get(HEALTH)
    assert (health.status, health.json["nodes"][0]["lost_messages"]) == (503, 1)
    findings = json.loads(ctl(node.server, "doctor", "--formatter", "json", code=69).splitlines()[0])["findings"]
    assert findings[0]["kind"] == "data_lost" and "number 30" in findings[0]["evidence"][0]
    assert body(30)[200:] in next((node.server.data_dir / "damage").glob("*.damaged")).read_bytes()
    assert consume(node) == all_but(30)
    assert "number 30" in ctl(node.server, "acknowledge_damage")
    ctl(node.server, "check_damage")
    assert node.api.get(HEALTH).status == 200


def test_truncated_and_removed_segments_do_not_stop_a_running_node(launch):
    node = start(launch, **SETTINGS)
    fill(node)
    restart(node)
    # The queue has read its first messages, as a mapping would have them.
    with node.connect() as connection:
        channel = connection.channel()
        assert [channel.basic_get("q")[2] for _ in range(3)] == [body(1), body(2), body(3)]
    os.truncate(find(node, 1)[0], 8192)
    find(node, 40)[0].unlink()
    numbers = consume(node)
    assert numbers[:3] == [1, 2, 3] and 20 in numbers and 40 not in numbers
    assert node.api.get(HEALTH).json["nodes"][0]["lost_messages"] == COUNT - len(numbers)


def test_periodic_scrub_finds_damage_that_nobody_reads(launch):
    node = start(launch, **SETTINGS, **{"journal.scrub_interval_ms": 100})
    fill(node)
    restart(node)
    flip(node, 45)
    node.api.eventually("/doctor", lambda found: any(finding["kind"] == "data_lost" for finding in found["findings"]))
    assert consume(node) == all_but(45)


def test_backup_starts_again_when_it_meets_damage(launch, tmp_path):
    node = start(launch, **SETTINGS)
    fill(node)
    restart(node)
    flip(node, 20)
    flip(node, 40)
    said = leveret(node, "backup", "--data-dir", node.server.data_dir, tmp_path / "backup", code=0)
    assert "found damaged data" in said and f"Backed up {COUNT - 2} messages" in said


def test_scrub_rewrites_damaged_checkpoints(launch):
    node = start(launch, **SETTINGS)
    fill(node)
    restart(node)
    paths = list((node.server.data_dir / "checkpoints").glob("*.checkpoint"))
    for path in paths:
        path.write_bytes(b"damaged")
    assert ctl(node.server, "scrub").count(".checkpoint") == len(paths)
    node.api.eventually("/whoami", lambda _: all(path.read_bytes() != b"damaged" for path in paths))
    node.server.kill()
    node.server.start()
    assert consume(node) == all_but()


def test_check_says_what_a_repair_gives_up_and_repairs_only_when_told(launch):
    node = start(launch, **SETTINGS)
    folder = node.server.data_dir
    fill(node)
    assert "in use by a running node" in leveret(node, "check", "--repair", "--yes", folder, code=69)
    node.server.kill()
    assert "No damage" in leveret(node, "check", folder, code=0)
    flip(node, 30)
    for flags in ([], ["--repair"]):
        said = leveret(node, "check", *flags, folder, code=65)
        assert "queue 'q' in vhost '/' may have lost messages, numbers 30:" in said and "Nothing was changed" in said
    with pytest.raises(StartFailed) as refused:
        node.server.start()
    assert "`leveret check DIR`" in refused.value.log
    assert "Repaired" in leveret(node, "check", "--repair", "--yes", folder, code=0)
    node.server.start()
    assert consume(node) == all_but(30)
    assert "numbers 30:" in ctl(node.server, "check_damage", code=69)
    assert "is not a data directory" in leveret(node, "check", folder / "journal", code=69)


def repair_first_message(node):
    node.server.kill()
    flip(node, 1)
    assert "Repaired" in leveret(node, "check", "--repair", "--yes", node.server.data_dir, code=0)
    node.server.start()


def test_messages_expire_after_a_repair_gives_up_the_first_one_with_their_ttl(launch):
    node = start(launch, **SETTINGS)
    arguments = {"x-message-ttl": 1000, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    with node.connect() as connection:
        connection.channel().queue_declare("dead", durable=True)
    fill(node, arguments)
    repair_first_message(node)
    assert set(consume(node, "dead")) >= set(all_but(1))


@pytest.mark.parametrize("policy", [{"message-ttl": 3_600_000}, {"max-length": 1000}], ids=["raised", "removed"])
def test_repair_does_not_bring_back_a_shorter_ttl(launch, policy):
    node = start(launch, **SETTINGS)
    ctl(node.server, "set_policy", "p", "^q$", json.dumps({"message-ttl": 1}))
    with node.connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("q", durable=True)
        channel.basic_publish("", "q", b"expires", pika.BasicProperties(delivery_mode=2))
    ctl(node.server, "set_policy", "p", "^q$", json.dumps(policy))
    fill(node)
    repair_first_message(node)
    assert consume(node) == all_but(1)


def test_queue_continues_when_a_repair_overwrites_a_message_of_its_checkpoint(launch):
    node = start(launch, **SETTINGS)
    folder = node.server.data_dir
    with node.connect() as connection:
        connection.channel().queue_declare("q", durable=True)
    restart(node)
    metadata = folder / "checkpoints/group-0.checkpoint"
    earlier = metadata.read_bytes()
    fill(node)
    node.server.stop()
    # As after a kill within a round of checkpoints, replay starts before the queue's checkpoint.
    metadata.write_bytes(earlier)
    flip(node, 30)
    assert "Repaired" in leveret(node, "check", "--repair", "--yes", folder, code=0)
    node.server.start()
    assert consume(node) == all_but(30)


def assert_lost(node, *numbers):
    said = ctl(node.server, "check_damage", code=69)
    assert all(f"queue 'q' in vhost '/' lost 1 message, number {number}:" in said for number in numbers), said
    assert node.api.get(HEALTH).json["nodes"][0]["lost_messages"] == len(numbers)


def test_stream_skips_a_damaged_message_for_every_consumer(launch):
    node = start(launch, **SETTINGS)
    fill(node, {"x-queue-type": "stream"})
    restart(node)
    flip(node, 30)
    for _ in range(2):
        assert consume(node, arguments={"x-stream-offset": "first"}) == all_but(30)
        assert consume(node, arguments={"x-stream-offset": 29}) == list(range(31, COUNT + 1))
        assert_lost(node, 30)
        restart(node)


def test_priority_queue_loses_only_the_damaged_message_of_each_level(launch):
    node = start(launch, **SETTINGS)
    fill(node, {"x-max-priority": 2}, priorities=3)
    restart(node)
    lost = (10, 29, 45)
    for number in lost:
        flip(node, number)
    assert consume(node) == sorted(all_but(*lost), key=lambda number: -(number % 3))
    assert_lost(node, *lost)


DEAD_LETTERS = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}


def declare_target(node):
    with node.connect() as connection:
        connection.channel().queue_declare("dead", durable=True)


def test_damaged_message_does_not_hold_up_the_dead_letters_behind_it(launch):
    node = start(launch, **SETTINGS)
    fill(node, DEAD_LETTERS)
    declare_target(node)
    restart(node)
    flip(node, 30)
    ctl(node.server, "set_policy", "short", "^q$", '{"max-length": 0}')
    assert consume(node, "dead") == all_but(30)
    assert_lost(node, 30)


def test_dead_letter_that_is_damaged_while_it_waits_for_its_target_is_set_aside(launch):
    node = start(launch, **SETTINGS)
    at_least_once = {"x-queue-type": "quorum", "x-overflow": "reject-publish", "x-dead-letter-strategy": "at-least-once"}
    fill(node, {**DEAD_LETTERS, **at_least_once})
    with node.connect() as connection:
        channel = connection.channel()
        tags = [channel.basic_get("q")[0].delivery_tag for _ in range(COUNT)]
        channel.basic_nack(tags[-1], multiple=True, requeue=False)
    flip(node, 30)
    declare_target(node)
    assert sorted(consume(node, "dead", count=COUNT - 1)) == all_but(30)
    assert_lost(node, 30)


def test_damaged_message_in_the_pager_is_set_aside(launch):
    node = start(launch, **SETTINGS, **{"leveret.memory_budget": 1})
    fill(node, delivery_mode=1)

    def is_paged(_):
        return any(body(30) in path.read_bytes() for path in node.server.data_dir.glob("paging/*.journal"))

    node.api.eventually("/whoami", is_paged)
    flip(node, 30, "paging")
    assert consume(node) == all_but(30)
    assert_lost(node, 30)
