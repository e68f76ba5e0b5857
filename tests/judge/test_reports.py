"""The HTTP API, Prometheus and the CLI's JSON after each kind of load: fields, types, and the values that the load determines."""

import json
import subprocess
from contextlib import ExitStack, contextmanager

import pytest
from harness.management import q

from judge import loads, reports
from judge.reports import OneSided, compare, ctl_json, determined, settled, shape

AMQP_091 = (loads.backlogs, loads.fetches, loads.sole_consumers, loads.dead_letters, loads.transactions, loads.replies)


def any_of(names):
    return "|".join(names.split())


DELIVERY_COUNTERS = any_of("ack deliver deliver_get deliver_no_ack get get_empty get_no_ack redeliver")
OF_OBJECTS = {
    "http.erlang-fields": OneSided(
        rabbitmq=any_of("""
            garbage_collection reductions cached_segments pending_raft_commands
            internal_owner storage_version open_files publishers segments
        """)
    ),
    "http.more-fields": OneSided(
        leveret=any_of(f"""
            disk_reads disk_writes message_account oldest_message_age_ms paused stored_bytes global_prefetch_count
            leader members online recoverable_slaves slave_nodes synchronised_slave_nodes
            channels/[^/]*/user_provided_name channel_details/user_provided_name
            exclusive_consumer_tag single_active_consumer_tag head_message_timestamp listed.queues/[^/]*/(operator_)?policy
            classic-[^/]*/message(s|_bytes)_dlx classic-dead/message_stats
            (quorum|stream)-[^/]*/message(s|_bytes)_(paged_out|ready_ram|unacknowledged_ram)
            stream-backlog/(consumer_(capacity|utilisation)|message_bytes[a-z_]*|messages_(persistent|ram))
            [^/]*-brief/message_stats/({DELIVERY_COUNTERS}) amq.direct/message_stats/publish_out
        """)
    ),
    "prometheus.erlang-metrics": OneSided(rabbitmq="stream_segments|queue_process_reductions_total"),
    "prometheus.more-metrics": OneSided(
        leveret=any_of("""
            queue_messages_(expired|dropped)_total queue_messages_published_total/[^/\\s]*
            queue_head_message_timestamp(/(quorum|stream)-[^/]*)? queue_messages_[a-z_]*(persistent|bytes)/stream-backlog
        """)
    ),
}
VALUES = {
    "http.quorum-consumers": [
        *(f"*/quorum-{queue}/{field}" for queue in ("backlog", "fetched") for field in ("consumer_[cu]*", "single_active_consumer_tag")),
        "*/quorum-fetched/consumers",
        "/metrics/queue_consumers/quorum-fetched",
        "/metrics/queue_consumer_*/quorum-[bf]*",
    ],
    "http.predeclared-exchanges": [f"/http/exchanges/{name}/user_who_performed_action" for name in ("", "amq.*")],
}


@contextmanager
def loaded(both, seed, kinds):
    with ExitStack() as stack:
        clients = both.each(lambda side: loads.Clients(side, seed, stack))
        for load in kinds:
            both.note(load.__name__)
            clients.each(load)
        yield


def objects(side):
    return {"http": reports.Api(side).read(), "metrics": reports.object_metrics(side)}


def counters_since_now(both):
    """A function that gives the growth of a side's counters."""
    before = {side.name: reports.node_counters(side) for side in both}
    return lambda side: dict(reports.node_counters(side) - before[side.name])


@pytest.mark.shows(*OF_OBJECTS, *VALUES)
@pytest.mark.seeds(gate=1, long=4)
def test_objects_after_amqp091_loads(both, seed):
    with loaded(both, seed, AMQP_091):
        found = settled(both, "read the HTTP API and the metrics", objects, VALUES, OF_OBJECTS)
    assert len(found["http"]["channels"]) == 12 and "queue_messages_ready" in found["metrics"], "the comparison saw the load"


@pytest.mark.shows("prometheus.transactions", "prometheus.dead-letter-strategy")
@pytest.mark.seeds(gate=1, long=4)
def test_node_counters_after_amqp091_loads(both, seed):
    growth, excuses = counters_since_now(both), {"prometheus.transactions": ["/global_messages_received_confirm_total/amqp091"]}
    excuses["prometheus.dead-letter-strategy"] = ["/global_messages_dead_lettered_*/at_*_once rabbit_classic_queue"]
    with loaded(both, seed, AMQP_091):
        found = settled(both, "scrape /metrics", growth, excuses, {})
    assert {"global_messages_dead_lettered_maxlen_total/disabled rabbit_quorum_queue", "message_size_bytes_sum/amqp091"} <= set(found)


@pytest.mark.shows("http.other-protocols")
@pytest.mark.seeds(gate=1, long=2)
def test_objects_and_counters_after_other_protocols(both, seed):
    growth = counters_since_now(both)

    def read(side):
        found, api = objects(side), reports.Api(side)
        queues = {name: it for name, it in found["http"]["queues"].items() if "messages" in it}
        return {
            "queues": {name: {field: it[field] for field in ("messages", "messages_ready", "consumers", "type")} for name, it in queues.items()},
            "stomp": found["http"]["queues"]["classic-stomp"],
            "connections": found["http"]["connections"],
            "channels": sorted(found["http"]["channels"]),
            "sessions": [shape(api.get(f"/connections/{q(name)}/sessions")) for name, client in api.clients.items() if client == "amqp10"],
            "links": [
                {field: link[field] for field in ("link_name", "source_address", "target_address", "queue_name", "delivery_count") if field in link}
                for name, client in api.clients.items()
                if client == "amqp10"
                for session in api.get(f"/connections/{q(name)}/sessions")
                for link in session["incoming_links"] + session["outgoing_links"]
            ],
            "counters": {name: count for name, count in growth(side).items() if "mqtt" in name or "amqp10" in name},
        }

    own = [
        "/channels/*",
        "/connections/amqp10/frame_max",
        "/connections/amqp10/user_[pw]*",
        *(f"/connections/STOMP 1.2/{it}" for it in ("type", "frame_max", "auth_mechanism", "ssl_*", "peer_cert_*", "client_properties/product")),
        *(f"/connections/MQTT 5-0/{it}" for it in ("type", "channels", "auth_mechanism", "client_id")),
        "/counters/message_size_bytes_sum/amqp10",
        "/counters/global_messages_delivered_consume_manual_ack_total/amqp10 *",
    ]
    # A session has the fields of a channel too.
    sessions = {"http.other-protocols": OneSided(leveret="sessions/0/0/(?!.*(link|ing_|handle))[a-z_]*")}
    with loaded(both, seed, [loads.other_protocols]):
        found = settled(both, "read the HTTP API and the metrics", read, {"http.other-protocols": own}, OF_OBJECTS | sessions)
    assert len(found["queues"]) == 3 and len(found["links"]) == 2


OF_NODES = {
    "http.erlang-fields": OneSided(
        rabbitmq=any_of("""
            crypto_lib_version erlang_(full_)?version cowboy_opts contexts/0/protocol internal_purpose ra_open_file_metrics
            gc_[a-z_]* context_switches io_(read|seek|reopen)_[a-z_]* io_(write|sync)_avg_time mnesia_[a-z_]* msg_store_[a-z_]*
            queue_index_[a-z_]* metrics_gc_queue_length require_level experiment_level callbacks
            binary/(connection_(readers|writers|channels)|[qs][a-z]*_queue_[a-z_]*|metadata_store|mgmt_db|msg_index|other|plugins)
        """)
    ),
    "http.more-fields": OneSided(
        leveret=any_of("""
            release_series_support_status contexts/0/(node|ssl_opts) absence entries_behind being_in_minority listeners mapped_files
            publishers_blocked raft_groups replicas_paused safe_to_stop unsafe_because slow_disk slow_link message_account
            message_stats/[a-z_]* object_totals/(channels|consumers)
        """)
    ),
}


def test_fields_of_the_overview_and_the_nodes(both):
    def read(side):
        node = q(side.api.get("/overview").json["node"])
        found = {path: shape(side.api.get(f"/{path}").json) for path in ("overview", "overview?disable_stats=true", "feature-flags")}
        return found | {f"node{query}": shape(side.api.get(f"/nodes/{node}{query}").json) for query in ("?memory=true&binary=true", "?disable_stats=true")}

    excuses = {"http.erlang-fields": ["*/socket_opts"], "http.more-fields": ["*/cluster_links", "*/raft_groups"]}
    with loaded(both, 1, [loads.fetches]):
        settled(both, "read the overview and a node", read, excuses, OF_NODES)


@pytest.mark.shows("prometheus.raft-metrics")
def test_names_and_types_of_the_metrics_of_each_endpoint(both):
    one_sided = {
        "prometheus.erlang-metrics": OneSided(
            rabbitmq=any_of("""
                erlang_(processes|gc)_[a-z_]* erlang_scheduler_context_switches_total [a-z]*_process_reductions_total stream_segments
                io_(read|seek|reopen)_[a-z_]* io_write_time_seconds_total schema_db_[a-z_]* msg_store_[a-z_]* queue_index_[a-z_]*
                memory/memory_(?!binary_heap|classic_queue|message_index|client_connection_other|other_system)[a-z_]*
            """)
        ),
        "prometheus.raft-metrics": OneSided(rabbitmq="raft_[a-z_0-9]*", leveret="raft_[a-z_]*"),
        "prometheus.more-metrics": OneSided(
            leveret=any_of("""
                process_(open|max)_tcp_sockets process_start_time_seconds uptime_seconds federation_links shovel_(static|dynamic)
                queue_messages_(expired|dropped|published)_total aggregated/queue_(messages_persistent_bytes|consumer_capacity)
                channel_prefetch memory_(total|mapped_files)_bytes
            """)
        ),
    }
    with loaded(both, 1, [loads.backlogs]):
        settled(both, "scrape every endpoint", reports.metric_names, {"prometheus.raft-metrics": ["*/raft_*"]}, one_sided)


GRANT = {"configure": "^a", "write": "^b", "read": "^c"}
# A request, and the path whose reply must be equal afterwards. `@` is the virtual host, and the name of the user.
REQUESTS = [
    ("PUT", "/queues/@/passive", {"passive": True}, "/queues/@/passive"),
    ("PUT", "/exchanges/@/passive", {"type": "direct", "passive": True}, "/exchanges/@/passive"),
    ("PUT", "/queues/@/q", {"durable": True, "arguments": {"x-max-length": 5}}, "/queues/@/q?disable_stats=true&columns=name,arguments,state,durable"),
    ("PUT", "/exchanges/@/x", {"type": "headers", "internal": True}, "/exchanges/@/x?disable_stats=true"),
    ("POST", "/bindings/@/e/x/q/q", {"routing_key": "a b/é", "arguments": {"x-match": "any", "n": 1, "l": [1, "x"]}}, "/bindings/@/e/x/q/q"),
    ("POST", "/bindings/@/e/x/e/amq.topic", {"routing_key": ""}, "/exchanges/@/x/bindings/source?sort=destination"),
    ("DELETE", "/exchanges/@/x?if-unused=true", None, "/exchanges/@/x?disable_stats=true"),
    ("POST", "/exchanges/@/amq.default/publish", {"routing_key": "q", "payload": "YWJj", "payload_encoding": "base64", "properties": {}}, None),
    ("DELETE", "/queues/@/q?if-empty=true", None, "/queues/@?page=1&page_size=1&name=%5Eq&use_regex=true&columns=name"),
    ("POST", "/queues/@/q/get", {"count": 1, "ackmode": "ack_requeue_false", "encoding": "auto", "truncate": 2}, None),
    ("PUT", "/vhosts/@", {"description": "d", "tags": "a,b", "default_queue_type": "quorum"}, "/vhosts/@?disable_stats=true"),
    ("PUT", "/users/@", {"password": "p", "tags": "", "permissions": {"@": GRANT}, "limits": {"max-channels": 3}}, "/users/@/permissions"),
    ("GET", "/users/@", None, "/users/@?columns=limits,tags,hashing_algorithm"),
    ("DELETE", "/users/@", None, "/users/@"),
]


def test_request_fields_and_query_parameters(both):
    def send(side, method, path, body, then):
        answer = side.api.send(method, "/api" + path.replace("@", side.vhost), body and json.dumps(body).replace("@", side.vhost))
        after = then and side.api.get(then.replace("@", side.vhost))
        shown = answer.json if method == "POST" and answer.status == 200 else answer.headers.get("location")
        return answer.status, shown, after and (after.status, determined(after.json))

    for request in REQUESTS:
        both.same(str(request), lambda side, request=request: send(side, *request))


@pytest.mark.shows("http.ignored-fields", "http.channels-without-stats")
def test_fields_that_rabbitmq_ignores(both):
    def grant_later(side):
        try:
            for permissions in ({}, {side.vhost: GRANT}):
                assert side.api.put(f"/users/{side.vhost}", {"password": "p", "tags": "", "permissions": permissions}).status < 300
            return len(side.api.get(f"/users/{side.vhost}/permissions").json)
        finally:
            side.api.delete(f"/users/{side.vhost}")

    def declare(side, name, **fields):
        status = side.api.put(f"/queues/{side.vhost}/{name}", {"durable": True, **fields}).status
        return status, side.api.get(f"/queues/{side.vhost}/{name}?disable_stats=true").json.get("type")

    both.differs("http.ignored-fields", grant_later, rabbitmq=0, leveret=1)
    both.differs("http.ignored-fields", lambda side: declare(side, "a", type="quorum"), rabbitmq=(201, "classic"), leveret=(201, "quorum"))
    both.differs("http.ignored-fields", lambda side: declare(side, "b", exclusive=True), rabbitmq=(201, "classic"), leveret=(400, None))
    both.differs("http.channels-without-stats", lambda side: side.api.get("/channels?disable_stats=true").status, rabbitmq=400, leveret=200)


# Each list with its key column and all further columns of RabbitMQ 4.2.
LISTS = {
    "list_queues": """
        name durable auto_delete arguments policy operator_policy effective_policy_definition pid owner_pid exclusive
        exclusive_consumer_pid exclusive_consumer_tag messages_ready messages_unacknowledged messages messages_ready_ram
        messages_unacknowledged_ram messages_ram messages_persistent message_bytes message_bytes_ready message_bytes_unacknowledged
        message_bytes_ram message_bytes_persistent head_message_timestamp disk_reads disk_writes consumers consumer_utilisation
        consumer_capacity memory state type leader members online
    """,
    "list_consumers": "consumer_tag queue_name channel_pid ack_required prefetch_count active activity_status arguments",
    "list_exchanges": "name type durable auto_delete internal arguments policy",
    "list_bindings": "destination_name source_name source_kind destination_kind routing_key arguments",
}
OF_CLIENTS = {
    "list_connections": """
        pid name port host peer_port peer_host ssl ssl_protocol ssl_key_exchange ssl_cipher ssl_hash peer_cert_subject peer_cert_issuer
        peer_cert_validity state channels protocol auth_mechanism user vhost timeout frame_max channel_max client_properties
        recv_oct recv_cnt send_oct send_cnt send_pend connected_at
    """,
    "list_channels": """
        pid connection name number user vhost transactional confirm consumer_count messages_unacknowledged messages_uncommitted
        acks_uncommitted messages_unconfirmed prefetch_count
    """,
}


def quorum_status(side):
    node = side.node()
    if side.name == "leveret":
        return ctl_json(side, "quorum_status", "quorum-backlog", "-p", side.vhost)
    command = [node.server.home / "rabbitmq-queues", "quorum_status", "quorum-backlog", "-p", side.vhost, "--formatter", "json"]
    return json.loads(subprocess.run(command, env=node.server.environment(), capture_output=True, timeout=150, check=True).stdout)


@pytest.mark.shows("cli.json-terms", "cli.all-queue-types", "cli.status-fields")
def test_json_of_the_command_line(both):
    def row(cells):
        tables = {name: sorted(cells[name]) for name in ("arguments", "client_properties") if name in cells}
        pid = {"exclusive_consumer_pid": "<text>"} if cells.get("exclusive_consumer_pid") else {}
        return determined(cells | tables | pid)

    def read(side):
        found = {}
        for verb, columns in LISTS.items():
            rows = ctl_json(side, verb, "-p", side.vhost, *columns.split())
            found[verb] = {f"{it[columns.split()[0]]}{it.get('source_name', '')}": row(it) for it in rows}
        clients = reports.Api(side).clients
        for verb, columns in OF_CLIENTS.items():
            rows = [it for it in ctl_json(side, verb, *columns.split()) if it["vhost"] == side.vhost]
            found[verb] = {clients[it["name"].split(" (")[0]]: row(it) | {"name": ""} for it in rows}
        found["list_vhosts"] = [it for it in ctl_json(side, "list_vhosts", "name", "description", "tags", "default_queue_type", "tracing") if it["name"] == side.vhost]
        return found | {verb: ctl_json(side, verb, "-p", side.vhost) for verb in ("list_policies", "list_operator_policies", "list_permissions")}

    def read_status(side):
        cluster = {name: reports.type_of(it) for name, it in ctl_json(side, "cluster_status").items()}
        return {"status": shape(ctl_json(side, "status")), "cluster_status": cluster, "quorum_status": dict.fromkeys(quorum_status(side)[0])}

    excuses = {
        "cli.json-terms": ["*/host", "*/peer_host", "*/effective_policy_definition"],
        "cli.all-queue-types": ["/list_consumers/stream"],
        # RabbitMQ lists the unacknowledged basic.get under its delivery tag.
        "http.quorum-consumers": ["*/quorum-fetched/consumers", "/list_consumers/[0-9]*"],
    }
    status_fields = OneSided(
        rabbitmq=any_of("""
            memory/(?!binary|queue_procs|msg_index|connection_other|other_system)[a-z_]* total/erlang erlang_version crypto_lib_version
            enabled_plugin_file Last.Applied Last.Written Machine.Version
        """),
        leveret=any_of("anonymous mapped_files inter_node_tls node_name cluster_version finalize_due groups membership minority upgrade_status waiting_groups down_nodes unreachable_nodes Log.Index"),
    )
    with loaded(both, 1, AMQP_091):
        # RabbitMQ's CLI is slow, so the load settles first.
        settled(both, "read the HTTP API and the metrics", objects, VALUES, OF_OBJECTS)
        lists, status = both.each(read), both.each(read_status)
    excuses["cli.all-queue-types"] += [
        f"/list_queues/{name}/{column}"
        for name, cells in lists.rabbitmq["list_queues"].items()
        for column, cell in cells.items()
        if cell == "" and (cells["type"] != "classic" or column == "online")
    ]
    compare(lists, excuses, {})
    compare(status, {}, {"cli.status-fields": status_fields})
