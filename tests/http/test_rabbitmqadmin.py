"""rabbitmqadmin, the first generation: RabbitMQ's, and the one that the broker serves, which has to do and print the same."""

import glob
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pika
import pytest
from harness.authority import Authority
from harness.management import q, start
from harness.options import kind
from harness.servers import RABBITMQ_HOME, free_port, have
from harness.switches import missing_tool

PLACES = f"{RABBITMQ_HOME.parent}/lib/rabbitmq_server-*/plugins/rabbitmq_management-*/priv/www/cli/rabbitmqadmin"
SOURCE = Path(__file__).resolve().parents[2] / "broker/operate/management/page/cli/rabbitmqadmin"


class Tool:
    """A rabbitmqadmin with a home of its own, against the API at a port."""

    def __init__(self, text, folder, port):
        self.home = folder
        self.path = folder / "rabbitmqadmin"
        self.path.write_text(text, encoding="utf-8")
        self.path.chmod(0o755)
        self.port = port

    def run(self, *words, port=None, stdin=""):
        """Exit code, standard output, and what is said of a failure."""
        place = ["-P", str(port or self.port)] if port != 0 else []
        done = subprocess.run(
            [sys.executable, self.path, *place, *words],
            input=stdin,
            env={**os.environ, "HOME": str(self.home)},
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        return done.returncode, done.stdout, done.stderr.strip()


@pytest.fixture
def rabbitmq_tool(api, tmp_path):
    found = glob.glob(os.environ.get("RABBITMQADMIN", PLACES))
    if not found:
        missing_tool("RabbitMQ's rabbitmqadmin is not installed; RABBITMQADMIN names one")
    # As it is installed it has a placeholder in it, which RabbitMQ fills when it serves it.
    text = Path(found[0]).read_text(encoding="utf-8").replace("%%VSN%%", "3.10.8")
    folder = tmp_path / "rabbitmq"
    folder.mkdir()
    return Tool(text, folder, api.port)


@pytest.fixture
def leveret_tool(api, pytestconfig, tmp_path):
    folder = tmp_path / "leveret"
    folder.mkdir()
    if kind(pytestconfig) != "leveret":
        return Tool(SOURCE.read_text(encoding="utf-8"), folder, api.port)
    served = type(api)(api.port, None).send("GET", "/cli/rabbitmqadmin")
    assert (served.status, served.headers["content-type"]) == (200, "application/octet-stream")
    return Tool(served.body.decode(), folder, api.port)


@pytest.fixture(params=["leveret_tool", "rabbitmq_tool"])
def tool(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def admin(tool, vhost, name):
    """`admin("list", "queues")`: what it prints, in the test's virtual host; it has to succeed."""

    def run(*words, fails=False):
        code, out, error = tool.run("-V", name, *words)
        assert (code != 0) is fails, (words, code, out, error)
        return out + error

    return run


def listed(admin, *words):
    return json.loads(admin("-f", "raw_json", "list", *words))


def test_objects_are_declared_listed_and_deleted(admin, name):
    assert "queue declared" in admin("declare", "queue", "name=q", "durable=true", 'arguments={"x-max-length":5}')
    assert "exchange declared" in admin("declare", "exchange", "name=x", "type=topic")
    assert "binding declared" in admin("declare", "binding", "source=x", "destination=q", "routing_key=a.#")
    assert "policy declared" in admin("declare", "policy", "name=p", "pattern=^q", 'definition={"max-length":3}')
    assert "component bogus not found" in admin("declare", "parameter", "component=bogus", "name=a", "value={}", fails=True)
    (queue,) = listed(admin, "queues", "name", "durable", "arguments")
    assert queue == {"name": "q", "durable": True, "arguments": {"x-max-length": 5}}
    assert "x" in [exchange["name"] for exchange in listed(admin, "exchanges")]
    assert ("x", "q", "a.#") in [(b["source"], b["destination"], b["routing_key"]) for b in listed(admin, "bindings")]
    assert [p["name"] for p in listed(admin, "policies") if p["vhost"] == name] == ["p"]
    for objects in ("nodes", "users", "vhosts", "permissions", "connections", "channels", "consumers"):
        assert isinstance(listed(admin, objects), list)
    assert "rabbitmq_version" in admin("show", "overview")
    assert "binding deleted" in admin(
        "delete", "binding", "source=x", "destination_type=queue", "destination=q", "properties_key=a.%23"
    )
    assert "policy deleted" in admin("delete", "policy", "name=p")
    assert "exchange deleted" in admin("delete", "exchange", "name=x")
    assert "queue deleted" in admin("delete", "queue", "name=q")
    assert "Not found" in admin("delete", "queue", "name=q", fails=True)


def test_messages_and_users(admin, tool, name, tmp_path):
    admin("declare", "queue", "name=q")
    assert "Message published" in admin("publish", "routing_key=q", "payload=hello")
    assert "NOT routed" in admin("publish", "routing_key=nobody", "payload=hello")
    assert "hello" in admin("get", "queue=q", "ackmode=ack_requeue_true")
    assert "queue purged" in admin("purge", "queue", "name=q")
    assert "No items" in admin("get", "queue=q", "ackmode=ack_requeue_false")
    # What is not said comes from standard input, and goes into a file as it was.
    assert tool.run("-V", name, "publish", "routing_key=q", stdin="two\nlines")[0] == 0
    admin("get", "queue=q", "ackmode=ack_requeue_false", f"payload_file={tmp_path / 'payload'}")
    assert (tmp_path / "payload").read_text() == "two\nlines"
    assert "user declared" in admin("declare", "user", f"name={name}", "password=secret", "tags=management")
    assert "permission declared" in admin(
        "declare", "permission", f"vhost={name}", f"user={name}", "configure=.*", "write=.*", "read=.*"
    )
    assert "user deleted" in admin("delete", "user", f"name={name}")


def test_definitions_are_exported_and_imported(admin, tmp_path):
    admin("declare", "queue", "name=q", "durable=true")
    file = tmp_path / "definitions.json"
    assert "Exported definitions" in admin("export", str(file))
    admin("delete", "queue", "name=q")
    assert "Uploaded definitions" in admin("import", str(file))
    assert [queue["name"] for queue in listed(admin, "queues", "name")] == ["q"]


def test_a_connection_is_closed(admin, managed, name):
    parameters = pika.URLParameters(managed.server.url())
    parameters.client_properties = {"connection_name": name}
    connection = pika.BlockingConnection(parameters)

    def ours(found):
        return [c["name"] for c in found if c.get("user_provided_name") == name]

    (closed,) = ours(managed.api.eventually("/connections", ours))
    assert "connection closed" in admin("close", "connection", f"name={closed}")
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker):
        connection.process_data_events(time_limit=120)


def test_a_configuration_file_names_brokers(tool, vhost, name, tmp_path):
    file = tmp_path / "file.conf"
    place = f"hostname = 127.0.0.1\nport = {tool.port}\n"
    file.write_text(f"[default]\n{place}[one]\n{place}vhost = {name}\nusername = nobody\n[two]\n{place}declare_vhost = {name}\n")

    def run(*words, file=("-c", str(file))):
        return tool.run(*file, *words, port=0)

    assert run("-N", "two", "declare", "queue", "name=q")[0] == 0
    # The command line counts before the file.
    assert run("-N", "one", "-u", "guest", "-f", "bash", "list", "queues")[:2] == (0, "q\n")
    code, _, error = run("-N", "one", "list", "queues")
    assert (code, error) == (1, f"*** Access refused: /api/queues/{q(name)}?columns=name,messages")
    for wrong in (("-N", "three", "list", "queues"), ("-c", "nowhere", "list", "queues")):
        assert run(*wrong)[0] == 1
    # In the home directory nobody has to name it.
    file.rename(tool.home / ".rabbitmqadmin.conf")
    assert run("-V", name, "-f", "bash", "list", "queues", file=())[:2] == (0, "q\n")


def test_over_tls(rabbitmq_tool, leveret_tool, launch, tmp_path):
    if not have("openssl"):
        missing_tool("openssl is not installed")
    authority, port = Authority(tmp_path / "authority", "one"), free_port()
    certificate, key = authority.sign("/CN=elsewhere", "subjectAltName=IP:127.0.0.1")
    files = {"management.ssl.certfile": str(certificate), "management.ssl.keyfile": str(key)}
    managed = start(launch, "tls", **{"management.ssl.port": port, "management.ssl.ip": "127.0.0.1", **files})
    try:
        for tool in (rabbitmq_tool, leveret_tool):

            def run(*words, tool=tool):
                return tool.run("-q", "-s", "-f", "bash", *words, "list", "vhosts", port=port)[:2]

            trusted = ("--ssl-ca-cert-file", str(authority.pem))
            assert run("-H", "127.0.0.1", *trusted) == (0, "/\n")
            assert run("-H", "127.0.0.1") == (1, "")
            # The certificate is for the address.
            assert run("-H", "localhost", *trusted) == (1, "")
            assert run("-H", "localhost", "--ssl-disable-hostname-verification", *trusted) == (0, "/\n")
            assert run("-H", "localhost", "-k") == (0, "/\n")
        # RabbitMQ's needs -s as well.
        assert leveret_tool.run("-U", f"https://127.0.0.1:{port}", "-k", "list", "vhosts", port=1)[0] == 0
    finally:
        managed.server.close()


# VHOST stands for the test's virtual host, which is not the default one.
SAME = r"""
declare queue name=q durable=true 'arguments={"x-max-length":5,"x-overflow":"reject-publish"}'
declare queue name=q durable=false
declare queue name=other auto_delete=true
declare queue name=quorum queue_type=quorum
-q declare queue name=other auto_delete=true
declare queue name=q durable=maybe
declare queue name=q arguments={
declare queue name=q unknown=1
declare queue name=q nothing
declare queue
declare exchange name=x type=headers auto_delete=true
declare exchange name=x type=fanout
declare exchange name=x
declare binding source=x destination=q 'arguments={"a":1}'
declare binding source=x destination=nowhere
declare binding source=amq.topic destination=x destination_type=exchange routing_key=a.#
declare policy name=p pattern=^q 'definition={"max-length":3}' priority=2 apply-to=queues
declare operator_policy name=o pattern=^q 'definition={"expires":3600000}' apply-to=queues
declare vhost_limit vhost=VHOST name=max-queues value=10
declare permission vhost=VHOST user=guest configure=.* write=.* read=.*
declare permission vhost=VHOST user=nobody configure=.* write=.* read=.*
declare user name=nobody tags=
-V /none declare queue name=q
list queues name durable arguments.x-max-length arguments unknown
-f long list queues name durable arguments.x-max-length arguments unknown
-f tsv list queues name durable arguments.x-max-length
-q -f tsv list queues name durable
-f kvp list queues name auto_delete
-f bash list queues
-f pretty_json list queues name arguments
-f raw_json list queues name
-S name -R list queues name
list exchanges
-f tsv list exchanges name auto_delete
-S properties_key list bindings
-S properties_key -d 2 -f long list bindings properties_key arguments.a
list consumers
-q list consumers
-V /none list queues
list permissions
list policies
-f kvp list operator_policies
list vhost_limits
list parameters
list users name tags
list vhosts name
-f long show overview rabbitmq_version cluster_name
-f raw_json show overview rabbitmq_version
publish routing_key=q payload=hello 'properties={"content_type":"text/plain","headers":{"a":1}}'
publish exchange=x routing_key= payload=nobody
publish exchange=nowhere routing_key=q payload=hello
publish routing_key=q payload=aGFsbG8= payload_encoding=base64
-q publish routing_key=q payload=last
get queue=q count=10
get queue=q count=10 encoding=base64
-d 3 -f long get queue=q count=10
-f pretty_json get queue=q ackmode=ack_requeue_false
get queue=q payload_file=/dev/null ackmode=ack_requeue_false
get queue=q payload_file=/dev/null count=2
get queue=nowhere
purge queue name=q
purge queue name=nowhere
get queue=q
-f raw_json get queue=q
delete binding source=amq.topic destination_type=exchange destination=x properties_key=a.#
delete binding source=x destination_type=queue destination=q
delete policy name=p
delete operator_policy name=o
delete operator_policy name=o
delete vhost_limit vhost=VHOST name=max-queues
delete exchange name=x
delete exchange name=amq.topic
delete queue name=q
delete queue name=q
delete queue
delete permission vhost=VHOST user=guest
delete user name=nobody
delete parameter component=shovel name=none
close connection name=none
-u nobody list queues
-p wrong list queues
--unknown list queues
list unknown
unknown
"""


def test_both_tools_do_and_print_the_same(rabbitmq_tool, leveret_tool, api, name):
    def transcript(tool):
        """What comes of each command, in a new virtual host."""
        assert api.put(f"/vhosts/{q(name)}").status == 201
        try:
            for line in SAME.strip("\n").splitlines():
                code, out, error = tool.run("-V", name, *shlex.split(line.replace("VHOST", name)))
                # How a wrong command line is explained is each tool's own.
                yield line, code, out, error if error.startswith("***") else ""
        finally:
            assert api.delete(f"/vhosts/{q(name)}").status == 204

    for theirs, ours in zip(list(transcript(rabbitmq_tool)), list(transcript(leveret_tool)), strict=True):
        assert ours == theirs


def complete(tool, *words):
    """What bash offers for the last of the words."""
    script = f"""
        source <({shlex.quote(str(tool.path))} --bash-completion)
        COMP_WORDS=({shlex.join(("rabbitmqadmin", *words))}) COMP_CWORD={len(words)}
        _rabbitmqadmin
        [[ ${{#COMPREPLY[@]}} = 0 ]] || printf '%s\\n' "${{COMPREPLY[@]}}"
    """
    (tool.home / ".rabbitmqadmin.conf").write_text(f"[default]\nhostname = 127.0.0.1\nport = {tool.port}\n")
    places = {"HOME": str(tool.home), "PATH": f"{tool.home}:{os.environ['PATH']}"}
    done = subprocess.run(
        ["bash", "-c", script], cwd=tool.home, env={**os.environ, **places}, capture_output=True, text=True, timeout=120, check=True
    )
    return done.stdout.splitlines()


def test_bash_completes_commands_and_names(tool, api, vhost, name):
    assert complete(tool, "pu") == ["purge", "publish"] or complete(tool, "pu") == ["publish", "purge"]
    assert complete(tool, "declare", "ex") == ["exchange"]
    assert complete(tool, "list", "perm") == ["permissions"]
    assert complete(tool, "list", "queues", "--ho") == ["--host"]
    assert complete(tool, "-V", name[:-1]) == [name]


def test_completion_runs_nothing_that_a_name_says(leveret_tool, api, vhost):
    assert api.put(f"/queues/{vhost}/{q('x$(touch${IFS}harm)')}").status == 201
    (offered,) = complete(leveret_tool, "queue", "x$")
    assert offered == r"x\$\(touch\$\{IFS\}harm\)"
    assert not (leveret_tool.home / "harm").exists()


@pytest.mark.leveret_only
def test_a_page_explains_the_tool(api):
    anybody = type(api)(api.port, None)
    moved = anybody.send("GET", "/cli")
    assert (moved.status, moved.headers["location"]) == (301, "cli/")
    for path in ("/cli/", "/cli/index.html"):
        page = anybody.send("GET", path)
        assert page.status == 200
        assert b'<a href="rabbitmqadmin" download>' in page.body
