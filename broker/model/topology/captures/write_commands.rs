//! Prints `commands-0.4.0.txt`. Link it with the crates of release 0.4.0; see README.md.

use leveret_protocol::FieldValue;
use leveret_topology::*;
use serde_json::{Value, from_value, json};

include!("replay.rs");

fn apply(topology: &mut Topology, index: u64, command: &Command) -> Result<Outcome, Refusal> {
    topology.apply(index, command)
}

fn command(variant: &str, fields: Value) -> Command {
    from_value(json!({ variant: fields })).unwrap()
}

fn set(name: &str, value: Value) -> Command {
    command("SetGlobalParameter", json!({"name": name, "value": value}))
}

fn clear(name: &str) -> Command {
    command("ClearGlobalParameter", json!({ "name": name }))
}

/// The commands that nodes write under reserved names.
fn reserved(out: &mut Vec<Command>) {
    let given: Given = from_value(json!({"replicas": "all", "max_priority": 3})).unwrap();
    let mut queue = DeclareQueue::new("/", "new");
    queue.arguments.insert("x-queue-type", "quorum");
    queue.choose_rabbitmq_4(true);
    queue.choose_strict_policies();
    let mut restored = DeclareQueue::new("/", "restored");
    restored.keep_existing = true;
    given.add_to(&mut restored.arguments);
    restored.choose_rabbitmq_4(false);
    let mut placed = DeclareQueue::new("/", "placed");
    placed.durable = true;
    placed.arguments.insert("x-queue-type", "quorum");
    placed.arguments.insert("x-quorum-initial-group-size", 1);
    out.extend([queue, restored, placed].map(Command::DeclareQueue));
    let mut exchange = DeclareExchange::new("/", "later", "x-delayed-message");
    (exchange.auto_delete, exchange.keep_existing) = (true, true);
    exchange.arguments.insert("x-delayed-type", "direct");
    given.add_to(&mut exchange.arguments);
    let mut exchange = exchange.with_delay_group(|| 2).unwrap();
    exchange.outlive_bindings();
    out.push(Command::DeclareExchange(exchange));
    out.extend([true, false].map(|is_paused| Command::set_paused(QueueId(11), is_paused)));
    for kind in "describe vacate mark_absent pin exclude started add remove settle recreate inherit"
        .split(' ')
    {
        let fields = json!({"node": 2, "zone": "z", "vacated": false, "group": 288,
            "revision": 13, "admission": 1, "nodes": [1]});
        out.push(
            from_value::<PlacementChange>(json!({ kind: fields }))
                .unwrap()
                .into(),
        );
    }
    let owner = OwnerId(7);
    let message = json!({"key": "k", "properties": "AAA=", "body": "aGk=", "time_ms": 1});
    let session = json!({"owner": owner, "expiry_s": 9, "is_resumed": false, "queues": [],
        "progress": [], "will": {"exchange": "x", "message": message, "delay_s": 0}});
    for change in [
        json!({"Claim": {"session": session, "is_clean": true}}),
        json!({"ClaimFrom": {"previous": owner, "session": session, "is_clean": false}}),
        json!({"Save": {"progress": [owner, [1]], "retained": [message],
            "limits": {"messages": 9, "bytes": 999}}}),
        json!({"SetQueue": [owner, "restored", "note"]}),
        json!({"Release": {"owner": owner, "drops_will": false}}),
        json!({ "WillPublished": owner }),
        json!("Expire"),
        json!("ExpireRetained"),
    ] {
        let change: SessionChange = from_value(change).unwrap();
        out.push(change.command(&"/".into(), &"client".into(), 5));
    }
    // The release builds these in private functions of other crates.
    let shovel = format!("{SHOVEL_POSITION}{}", json!(["/", "s"]));
    out.extend([
        set(&shovel, json!({"next": 4})),
        clear(&shovel),
        set("internal_default_cluster_name", json!("a@h")),
        set("internal_imported_definitions_hash", json!("hash")),
        set("internal_restore", json!({"is_filled": true})),
        clear("internal_restore"),
        command("NodeJoined", json!({"node": 0})),
    ]);
}

/// Reserved names with malformed values, and at positions where no node puts them.
fn irregular(out: &mut Vec<Command>) {
    let extended = json!({"vacate": {"node": 1, "vacated": false, "unknown": 1}});
    out.push(set("internal_placement", extended));
    out.push(set(r#"internal_shovel [ "/", "s" ]"#, json!(1)));
    for name in [
        "placement",
        "queue_pause",
        "cluster_version",
        "default_cluster_name",
        "shovel x",
    ] {
        out.push(set(&format!("internal_{name}"), json!(70_000)));
    }
    out.push(clear("internal_placement"));
    let session = json!({"vhost": "/", "component": "internal_session", "name": "c", "value": 1});
    out.push(command("SetParameter", session));
    let (yes, text) = (
        || FieldValue::Bool(true),
        |text: &str| FieldValue::from(text),
    );
    for fields in [
        vec![("given", text("{")), ("delay-group", 1.into())],
        vec![("given", yes()), ("delay-group", (-1).into())],
        vec![(
            "given",
            text(r#"{"rabbitmq_4": true, "strict_policies": true}"#),
        )],
        vec![("rabbitmq-4", text("yes")), ("delay-group", text("1"))],
        vec![
            ("strict-policies", false.into()),
            ("rabbitmq-4", text("yes")),
        ],
        vec![("rabbitmq-4", false.into()), ("rabbitmq-4", yes())],
        vec![
            ("rabbitmq-4", yes()),
            ("given", text("{}")),
            ("other", yes()),
        ],
        vec![("delay-outlives", false.into()), ("delay-group", 3.into())],
    ] {
        let types = Arguments::from([
            ("x-queue-type", text("quorum")),
            ("x-delayed-type", text("direct")),
        ]);
        let reserved = fields.into_iter().map(|(name, value)| {
            let name = format!("x-internal-{name}");
            (
                leveret_protocol::ShortStr::truncated(name.as_bytes()),
                value,
            )
        });
        let arguments: Arguments = types.iter().cloned().chain(reserved).collect();
        for keep_existing in [false, true] {
            let fields = json!({"vhost": "/", "name": out.len().to_string(), "auto_delete": true,
                "type": "x-delayed-message", "arguments": arguments, "keep_existing": keep_existing});
            out.extend(
                ["DeclareQueue", "DeclareExchange"].map(|kind| command(kind, fields.clone())),
            );
        }
    }
}

/// Each variant takes its own fields from one object.
fn ordinary(out: &mut Vec<Command>) {
    let fields = json!({"vhost": "n", "name": "n", "user": "n", "type": "topic", "source": "n",
        "destination": Destination::Queue("n".into()), "connection": OwnerId(7), "exchange": "n",
        "limits": {"max-connections": 1}, "configure": "c", "write": "w", "read": "r",
        "pattern": "n", "definition": {"max-length": 1}, "component": "shovel", "value": 1,
        "node": 3, "incarnation": 1, "address": "n@h:1", "disk": 3, "on": true, "group": 9,
        "generation": 1, "members": [1]});
    let variants = "PutUser PutVhost SetVhostLimits SetUserLimits SetPermissions \
        SetTopicPermissions DeclareExchange DeclareQueue Bind SetPolicy SetParameter \
        SetGlobalParameter ClearGlobalParameter ClearParameter DeletePolicy Unbind DeleteQueue \
        DeleteExchange CloseConnection ClearTopicPermissions ClearPermissions DeleteVhost \
        DeleteUser AdmitNode NodeUp NodeJoined SetMaintenance NodeDown KeepNode ForgetNode \
        NodeRemoved FormGroup";
    out.extend(
        variants
            .split(' ')
            .map(|variant| command(variant, fields.clone())),
    );
}

fn main() {
    let mut commands = vec![command("PutVhost", json!({"name": "/"}))];
    reserved(&mut commands);
    irregular(&mut commands);
    ordinary(&mut commands);
    commands.extend([0, 4].map(Command::set_cluster_version));
    commands.push(clear("internal_cluster_version"));
    let mut replicas = replicas();
    for (index, command) in (FIRST_INDEX..).zip(commands) {
        let digests = digests(&mut replicas, |topology| topology.apply(index, &command));
        println!("{digests} {}", String::from_utf8(command.encode()).unwrap());
    }
}
