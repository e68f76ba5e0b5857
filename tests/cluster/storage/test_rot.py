"""A message that rots on the disk of one node: the others have it."""

from harness.cluster import equal_mirrors
from test_large import leader_of
from test_nodes import MIRRORED, PERSISTENT, bodies, connect, until

# A leader has the first ones in memory.
MESSAGES = 1000


def rot(node, body):
    """Changes a byte of a message wherever the node's journal has it; says in which files."""
    files = []
    for path in (node.data_dir / "journal").glob("*.journal"):
        at = path.read_bytes().find(body)
        if at >= 0:
            with open(path, "r+b") as file:
                file.seek(at)
                file.write(bytes([body[0] ^ 1]))
            files.append(path.name)
    return files


def test_a_message_that_rots_on_the_leaders_disk_comes_from_another_node(cluster, name):
    """The leader names the file, fetches a good copy and keeps running."""
    channel = connect(cluster.nodes[0]).channel()
    channel.confirm_delivery()
    channel.queue_declare(name, durable=True, arguments=MIRRORED)
    sent = [f"{number} of {name}".encode() for number in range(MESSAGES)]
    for body in sent:
        channel.basic_publish("", name, body, PERSISTENT, mandatory=True)
    # Whoever leads from now on reads them from its disk.
    cluster.kill()
    cluster.start()
    leader = leader_of(cluster, name)
    files = rot(leader, sent[-1])
    other = next(node for node in cluster.nodes if node is not leader)
    connection = connect(other)
    assert bodies(connection.channel(), name, MESSAGES) == sent
    connection.close()
    until(lambda: "repaired damaged data" in leader.log(), "the repair")
    assert any(file in leader.log() for file in files), files
    assert leader.look() is None
    assert equal_mirrors(cluster.nodes)
