"""The second generation of rabbitmqadmin, a program that takes a reply only if each field is there and of its type.

It takes minutes to build, so the replies are held against what it wants (rabbitmq_http_client 0.92), and the program itself runs where it is
installed: `cargo install rabbitmqadmin --locked`, and RABBITMQADMIN_V2 names it or `rabbitmqadmin` in the path is it.
"""

import os
import re
import shutil
import subprocess
from typing import NamedTuple

import pytest
from harness.management import q
from harness.switches import missing_tool


class Optional(NamedTuple):
    """A field that may be missing, or null."""

    of: object


class Default(NamedTuple):
    """A field that may be missing, but is not null if it is there."""

    of: object


def problems(value, wanted, where=""):
    """Where a value is not as wanted: a type, a list of one kind of thing, or an object with these fields (and any others)."""
    if isinstance(wanted, (Optional, Default)):
        return [] if value is None and isinstance(wanted, Optional) else problems(value, wanted.of, where)
    if isinstance(wanted, list):
        if not isinstance(value, list):
            return [f"{where}: no list: {value!r}"]
        return [found for at, item in enumerate(value) for found in problems(item, wanted[0], f"{where}[{at}]")]
    if isinstance(wanted, dict):
        if not isinstance(value, dict):
            return [f"{where}: no object: {value!r}"]
        found = []
        for name, kind in wanted.items():
            if name in value:
                found += problems(value[name], kind, f"{where}.{name}")
            elif not isinstance(kind, (Optional, Default)):
                found.append(f"{where}.{name} is missing")
        return found
    is_one = isinstance(value, wanted) and (wanted is bool or not isinstance(value, bool)) or (wanted is float and type(value) is int)
    return [] if is_one and not (wanted is int and value < 0) else [f"{where}: no {wanted.__name__}: {value!r}"]


NUMBER, TEXT, FLAG = Default(int), Default(str), Default(bool)
RATE = {"rate": Default(float)}
NODE = {
    "name": str, "being_drained": bool, "uptime": NUMBER, "run_queue": NUMBER, "processors": NUMBER, "os_pid": TEXT, "fd_total": NUMBER,
    "proc_total": NUMBER, "mem_limit": NUMBER, "mem_alarm": FLAG, "disk_free_limit": NUMBER, "disk_free_alarm": FLAG, "rates_mode": TEXT,
    "enabled_plugins": Default([str]), "applications": Default([{"name": str, "description": str, "version": str}]),
    "rabbitmq_version": Optional(str),
}  # fmt: skip
MEMORY = """connection_readers connection_writers connection_channels connection_other queue_procs quorum_queue_procs stream_queue_procs
stream_queue_replica_reader_procs stream_queue_coordinator_procs plugins metadata_store other_proc metrics mgmt_db mnesia quorum_ets
metadata_store_ets other_ets binary msg_index code atom other_system allocated_unused reserved_unallocated""".split()
QUEUE = {
    "name": str, "vhost": str, "type": str, "durable": bool, "auto_delete": bool, "exclusive": bool, "arguments": dict, "node": TEXT,
    "state": TEXT, "leader": Optional(str), "members": Optional([str]), "online": Optional([str]), "memory": NUMBER, "consumers": NUMBER,
    "consumer_utilisation": Default(float), "exclusive_consumer_tag": Optional(str), "policy": Optional(str),
    "operator_policy": Optional(str), "effective_policy_definition": Optional(dict), "message_bytes": NUMBER,
    "message_bytes_persistent": NUMBER, "message_bytes_ram": NUMBER, "message_bytes_ready": NUMBER, "message_bytes_unacknowledged": NUMBER,
    "messages": NUMBER, "messages_persistent": NUMBER, "messages_ram": NUMBER, "messages_unacknowledged": NUMBER,
    "garbage_collection": Optional({name: int for name in ("fullsweep_after", "max_heap_size", "min_bin_vheap_size", "min_heap_size", "minor_gcs")}),
}  # fmt: skip
CHANNEL = {"number": int, "name": str, "connection_name": str, "node": str, "peer_host": str, "peer_port": int, "user": str}
CONNECTION = {
    "name": str, "node": str, "state": Optional(str), "protocol": str, "user": str, "connected_at": int, "host": Optional(str),
    "port": Optional(int), "peer_host": Optional(str), "peer_port": Optional(int), "channel_max": Optional(int), "channels": NUMBER,
    "client_properties": {"connection_name": TEXT, "platform": TEXT, "product": TEXT, "version": TEXT, "capabilities": Optional(dict)},
}  # fmt: skip
EXCHANGE = {"name": str, "vhost": str, "type": str, "durable": bool, "auto_delete": bool, "arguments": dict}
BINDING = {
    "vhost": str, "source": str, "destination": str, "destination_type": str, "routing_key": str, "arguments": dict,
    "properties_key": Optional(str),
}  # fmt: skip
POLICY = {"name": str, "vhost": str, "pattern": str, "apply-to": str, "priority": int, "definition": Optional(dict)}
VHOST = {
    "name": str, "tags": Optional([str]), "description": Optional(str), "default_queue_type": Optional(str),
    "protected_from_deletion": Optional(bool), "metadata": Optional({"tags": Optional([str]), "description": Optional(str)}),
}  # fmt: skip
USER = {"name": str, "tags": [str], "password_hash": Optional(str)}
PERMISSION = {"user": str, "vhost": str, "configure": str, "read": str, "write": str}
PARAMETER = {"name": str, "vhost": str, "component": str, "value": dict}
OVERVIEW = {
    **{name: TEXT for name in ("cluster_name", "node", "erlang_full_version", "erlang_version", "rabbitmq_version", "product_name", "product_version")},
    "cluster_tags": Optional(dict), "node_tags": Optional(dict), "statistics_db_event_queue": NUMBER,
    "churn_rates": Default({name: NUMBER for name in ("connection_created", "connection_closed", "queue_declared", "queue_created",
                                                      "queue_deleted", "channel_created", "channel_closed")}),
    "queue_totals": Default({"messages": NUMBER, "messages_ready": NUMBER, "messages_unacknowledged": NUMBER, "messages_details": Default(RATE)}),
    "object_totals": Default({name: NUMBER for name in ("connections", "channels", "queues", "exchanges", "consumers")}),
    "message_stats": Default({f"{name}_details": Optional(RATE) for name in ("deliver_get", "publish", "deliver_no_ack", "redeliver", "confirm",
                                                                            "ack", "drop_unroutable", "return_unroutable")}),
    "listeners": Default([{"node": str, "protocol": str, "port": int, "ip_address": str}]),
}  # fmt: skip
# What is asked, and what has to come; {} is the test's virtual host, {node} the node.
REPLIES = [
    ("/overview", OVERVIEW),
    ("/nodes", [NODE]),
    ("/nodes/{node}", NODE),
    ("/nodes/{node}/memory", {"memory": {**{name: int for name in MEMORY}, "strategy": str, "total": {"rss": int, "allocated": int, "erlang": int}}}),
    ("/auth/attempts/{node}", [{"protocol": str, "auth_attempts": int, "auth_attempts_failed": int, "auth_attempts_succeeded": int}]),
    ("/vhosts", [VHOST]),
    ("/users", [USER]),
    ("/permissions", [PERMISSION]),
    ("/connections", [CONNECTION]),
    ("/connections/username/guest", [{"name": str, "node": str, "user": str, "vhost": str}]),
    ("/channels", [{"number": int, "name": str, "connection_details": {"name": str, "peer_host": str, "peer_port": int}, "vhost": str,
                    "state": str, "consumer_count": int, "confirm": bool, "prefetch_count": int, "messages_unacknowledged": int,
                    "messages_unconfirmed": int}]),
    ("/consumers", [{"consumer_tag": str, "active": bool, "ack_required": bool, "prefetch_count": int, "exclusive": bool, "arguments": dict,
                     "consumer_timeout": int, "queue": {"name": str, "vhost": str}, "channel_details": CHANNEL}]),
    ("/queues", [QUEUE]),
    ("/queues/detailed", [QUEUE]),
    ("/queues/{}", [QUEUE]),
    ("/queues/{}/q", QUEUE),
    ("/queues/{}?page=1&page_size=10", {**{name: int for name in ("filtered_count", "item_count", "page", "page_count", "page_size", "total_count")},
                                        "items": [QUEUE]}),
    ("/exchanges/{}", [EXCHANGE]),
    ("/bindings/{}", [BINDING]),
    ("/policies", [POLICY]),
    ("/policies/{}", [POLICY]),
    ("/operator-policies/{}", [POLICY]),
    ("/parameters", [PARAMETER]),
    ("/parameters/shovel/{}", [PARAMETER]),
    ("/global-parameters", [{"name": str, "value": object}]),
    ("/shovels/{}", [{"node": str, "name": str, "vhost": Optional(str), "type": str, "state": str}]),
    ("/vhost-limits", [{"vhost": str, "value": dict}]),
    ("/user-limits", [{"user": str, "value": dict}]),
    ("/feature-flags", [{name: str for name in ("name", "state", "desc", "doc_url", "stability", "provided_by")}]),
    ("/deprecated-features", [{name: str for name in ("name", "desc", "deprecation_phase", "doc_url", "provided_by")}]),
    ("/deprecated-features/used", [dict]),
    ("/definitions", {"rabbitmq_version": Optional(str), "users": [USER], "vhosts": [VHOST], "permissions": [PERMISSION],
                      "parameters": [PARAMETER], "policies": [POLICY], "queues": [dict], "exchanges": [dict], "bindings": [dict]}),
    ("/definitions/{}", {name: [dict] for name in ("parameters", "policies", "queues", "exchanges", "bindings")}),
]  # fmt: skip


@pytest.fixture
def filled(managed, api, vhost, name):
    """A virtual host with something of each kind, made by the bodies that the program sends; a consumer is on `q`."""
    queue = {"name": "q", "durable": True, "auto_delete": False, "exclusive": False, "arguments": {"x-queue-type": "classic"}}
    policy = {"vhost": name, "name": "p", "pattern": "^q", "apply-to": "queues", "priority": 1, "definition": {"max-length": 5}}
    shovel = {"src-protocol": "amqp091", "dest-protocol": "amqp091", "src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://",
              "ack-mode": "on-confirm", "dest-queue": "to", "reconnect-delay": 5}  # fmt: skip
    made = [
        api.put(f"/queues/{vhost}/q", queue),
        api.put(f"/exchanges/{vhost}/x", {"type": "topic", "durable": True, "auto_delete": False, "arguments": {}}),
        api.post(f"/bindings/{vhost}/e/x/q/q", {"routing_key": "a.#"}),
        api.put(f"/policies/{vhost}/p", policy),
        api.put(f"/operator-policies/{vhost}/p", policy),
        api.put(f"/users/{q(name)}", {"name": name, "password_hash": "", "tags": "management"}),
        api.put(f"/permissions/{vhost}/guest", {"user": "guest", "vhost": name, "configure": ".*", "read": ".*", "write": ".*"}),
        api.put(f"/parameters/shovel/{vhost}/s", {"name": "s", "vhost": name, "component": "shovel", "value": shovel}),
        api.put(f"/global-parameters/{q(name)}", {"name": name, "value": {"a": 1}}),
        api.put(f"/vhost-limits/{vhost}/max-queues", {"value": 100}),
        api.put(f"/user-limits/{q(name)}/max-connections", {"value": 100}),
    ]
    assert all(answer.status in (201, 204) for answer in made), [answer.body for answer in made]
    with managed.connect() as connection:
        channel = connection.channel()
        queue = channel.queue_declare("", exclusive=True).method.queue
        channel.basic_consume(queue, lambda *_: None)
        api.eventually("/consumers", lambda found: queue in [consumer["queue"]["name"] for consumer in found])
        api.eventually(f"/shovels/{vhost}", len)
        yield vhost
    api.delete(f"/users/{q(name)}")
    api.delete(f"/global-parameters/{q(name)}")


@pytest.mark.leveret_only
@pytest.mark.parametrize(("path", "wanted"), REPLIES, ids=[path for path, _ in REPLIES])
def test_replies_have_what_the_program_takes(api, filled, path, wanted):
    node = q(api.get("/overview").json["node"])
    answer = api.get(path.replace("{}", filled).replace("{node}", node))
    assert answer.status == 200
    assert answer.json or "deprecated" in path
    assert problems(answer.json, wanted) == []


# Every command that is about what there is here, in an order in which each has to succeed; {v} is the test's virtual host, {n} the node, {f} a file, {h} a
# password's hash.
COMMANDS = """
show overview
show churn
show endpoint
show memory_breakdown_in_bytes --node {n}
show memory_breakdown_in_percent --node {n}
declare exchange --name x --type topic --durable true --auto-delete false
declare queue --name q --type classic --durable true --auto-delete false
declare queue --name quorum --type quorum
declare queue --name limited --type classic --arguments {{"x-max-length":5}}
declare binding --source x --destination-type queue --destination q --routing-key a.#
declare binding --source amq.direct --destination-type exchange --destination x --routing-key b
declare user --name {v} --password secret --tags management
declare permissions --username {v} --configure .* --read .* --write .*
declare policy --name p --pattern ^q --apply-to queues --priority 1 --definition {{"max-length":50}}
declare operator_policy --name p --pattern ^q --apply-to queues --priority 1 --definition {{"max-length":100}}
declare vhost_limit --name max-queues --value 100
declare user_limit --username {v} --name max-connections --value 100
declare parameter --component shovel --name by-hand --value {{"src-uri":"amqp://","src-queue":"a","dest-uri":"amqp://","dest-queue":"b"}}
shovels declare_amqp091 --name s --source-uri amqp:// --source-queue from --destination-uri amqp:// --destination-queue to
shovels list_all
shovels list
publish message --routing-key q --payload hello --properties {{"message_id":"1"}}
get messages --queue q --ack-mode ack_requeue_true
get messages --queue q
purge queue --name q
list nodes
list vhosts
list vhost_limits
list connections
list channels
list queues
list exchanges
list bindings
list consumers
list parameters --component shovel
list policies
list operator_policies
list users
list permissions
list user_connections --username guest
list user_limits
list feature_flags
list deprecated_features
list deprecated_features_in_use
queues show --name q
queues list --columns name,queue_type
exchanges list
bindings list
policies list
policies list_in --apply-to queues
policies list_matching_object --name q --type queues
policies update_definition --name p --definition-key max-length --new-value 60
policies patch --name p --definition {{"max-length":70}}
nodes list
nodes memory_breakdown_in_bytes --node {n}
plugins list_all
plugins list_on_node --node {n}
auth_attempts stats --node {n}
parameters list_all
global_parameters set --name {v} --value {{"a":1}}
global_parameters list
global_parameters clear --name {v}
passwords salt_and_hash secret
feature_flags list
feature_flags enable --name stream_queue
feature_flags enable_all
deprecated_features list
health_check local_alarms
health_check cluster_wide_alarms
health_check node_is_quorum_critical
health_check port_listener --port {p}
health_check protocol_listener --protocol amqp
rebalance queues
definitions export --file {f}
definitions export_from_vhost --file {f}.vhost
definitions import --file {f}
definitions import_into_vhost --file {f}.vhost
export definitions --file {f}
import definitions --file {f}
vhosts list
federation list_all_links
connections close --name nobody --idempotently
channels list
connections list --page 1 --page-size 10
connections list_of_user --username guest
connections close_of_user --username nobody --idempotently
close user_connections --username nobody --idempotently
deprecated_features list_used
bindings declare --source amq.fanout --destination-type queue --destination q --routing-key c
bindings delete --source amq.fanout --destination-type queue --destination q --routing-key c
exchanges declare --name y --type fanout
exchanges bind --source y --destination-type exchange --destination x --routing-key d
exchanges unbind --source y --destination-type exchange --destination x --routing-key d
exchanges delete --name y
declare stream --name s1 --expiration 1D --max-length-bytes 1000000
streams declare --name s2 --expiration 1D
streams list
streams show --name s1
streams delete --name s2
delete stream --name s1
queues declare --name other --type quorum
queues purge --name other
queues rebalance
queues delete --name other
policies declare --name p2 --pattern ^x --apply-to exchanges --definition {{"alternate-exchange":"amq.fanout"}}
policies declare_override --name p --override-name p3 --definition {{"max-length":80}}
policies declare_blanket --name p4 --apply-to queues --definition {{"max-length":90}}
policies list_conflicting
policies list_conflicting_in
policies update_definitions_of_all_in --definition-key max-length --new-value 61
policies update_definitions_of_all --definition-key max-length --new-value 62
policies declare --name p5 --pattern ^z --apply-to queues --definition {{"max-length":1,"expires":1000,"message-ttl":5,"max-priority":3}}
policies delete_definition_keys --name p5 --definition-keys expires
policies delete_definition_keys_from_all_in --definition-keys message-ttl
policies delete_definition_keys_from_all --definition-keys max-priority
policies delete --name p2
policies delete --name p3
policies delete --name p4
policies delete --name p5
operator_policies declare --name o --pattern ^o --apply-to queues --definition {{"max-length":100,"expires":1000,"message-ttl":5}}
operator_policies list
operator_policies list_in --apply-to queues
operator_policies list_matching_object --name o --type queues
operator_policies patch --name o --definition {{"max-length":70}}
operator_policies update_definition --name o --definition-key max-length --new-value 60
operator_policies update_definitions_of_all_in --definition-key max-length --new-value 61
operator_policies delete_definition_keys --name o --definition-keys expires
operator_policies delete_definition_keys_from_all_in --definition-keys message-ttl
operator_policies delete --name o
parameters set --component shovel --name by-hand --value {{"src-uri":"amqp://","src-queue":"a","dest-uri":"amqp://","dest-queue":"c"}}
parameters list --component shovel
parameters list_in --component shovel
parameters clear --component shovel --name by-hand
declare parameter --component shovel --name by-hand --value {{"src-uri":"amqp://","src-queue":"a","dest-uri":"amqp://","dest-queue":"b"}}
shovels disable_tls_peer_verification_for_all_source_uris
shovels disable_tls_peer_verification_for_all_destination_uris
permissions declare --username {v} --configure .* --read .* --write .*
permissions list
users connections --username guest
users limits --username {v}
users permissions
users declare --name {v}-2 --password-hash {h} --tags monitoring
users list
permissions declare --username {v}-2 --configure .* --read .* --write .*
permissions delete --username {v}-2
user_limits declare --username {v}-2 --name max-channels --value 10
user_limits list --username {v}-2
user_limits delete --username {v}-2 --name max-channels
users delete --name {v}-2
declare vhost --name {v}-2 --default-queue-type quorum --description two
vhosts enable_deletion_protection --name {v}-2
vhosts disable_deletion_protection --name {v}-2
delete vhost --name {v}-2
vhosts declare --name {v}-3
vhosts delete --name {v}-3
vhosts declare --name {v}-4
vhosts delete_multiple --name-pattern ^{v}-4 --approve
vhost_limits declare --name max-connections --value 100
vhost_limits list
vhost_limits delete --name max-connections
definitions export --stdout
definitions export_from_vhost --stdout
export definitions --stdout
shell completions --shell bash
delete binding --source x --destination-type queue --destination q --routing-key a.#
delete shovel --name s
delete parameter --component shovel --name by-hand
delete policy --name p
delete operator_policy --name p
delete vhost_limit --name max-queues
delete user_limit --username {v} --name max-connections
delete permissions --username {v}
delete user --name {v}
delete exchange --name x
delete queue --name q
queues delete_multiple --name-pattern ^q --approve
"""


HASH = "HEj+ZL/zMqkWvVaTzAMlPgjrKpGJ8Cuf0nGtGj2aKwOg1aF0"


@pytest.fixture
def program(api, name, vhost, tmp_path):
    """`program("list", "queues")`: its end; in the test's virtual host."""
    found = os.environ.get("RABBITMQADMIN_V2") or shutil.which("rabbitmqadmin")
    if not found or not re.match(r"rabbitmqadmin 2\.", subprocess.run([found, "--version"], capture_output=True, text=True, check=False).stdout):
        missing_tool("the second rabbitmqadmin is not installed")

    def run(*words):
        login = ["--host", "127.0.0.1", "--port", str(api.port), "--username", "guest", "--password", "guest", "--vhost", name]
        environment = {**os.environ, "HOME": str(tmp_path)}
        return subprocess.run([found, *login, *words], capture_output=True, text=True, timeout=120, check=False, env=environment)

    return run


@pytest.mark.leveret_only
def test_the_program_does_what_people_call_it_for(managed, api, program, connection, name, tmp_path):
    channel = connection.channel()
    channel.basic_consume(channel.queue_declare("", exclusive=True).method.queue, lambda *_: None)
    values = {"v": name, "n": api.get("/overview").json["node"], "f": str(tmp_path / "definitions"), "p": managed.server.port, "h": HASH}
    failed = []
    for line in COMMANDS.strip().splitlines():
        words = line.format(**values).split()
        for style in ([], ["--non-interactive"], ["--table-style", "markdown"])[: 3 if "list" in words else 1]:
            done = program(*style, *words)
            if done.returncode != 0:
                failed.append((" ".join(style + words), done.returncode, (done.stdout + done.stderr)[-1000:]))
    assert not failed, "\n".join(map(str, failed))


@pytest.mark.leveret_only
def test_the_program_closes_connections(managed, api, program):
    connection = managed.connect()
    (mine,) = api.eventually("/connections", lambda found: len(found) == 1)
    assert program("close", "connection", "--name", mine["name"]).returncode == 0
    api.eventually("/connections", lambda found: not found)
    with pytest.raises(Exception):
        connection.process_data_events(time_limit=10)
        connection.channel()
