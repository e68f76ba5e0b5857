use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_cluster::bootstrap::{Answer, InitialMembers, Waiting, standalone};
use leveret_cluster::identity::Identity;
use leveret_cluster::name::NodeName;
use leveret_cluster::{METADATA_GROUP, is_durable};
use leveret_config::Config;
use leveret_queue::{EntryBuilder, NewMessage, QueueState, Store};
use leveret_storage::checkpoint;
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::{Fault, SimDisk};
use leveret_storage::index_file::IndexId;
use leveret_topology::{ApplyTo, Command, HOLD_POLICY, SetPolicy};

use super::files;
use super::listed::{Obstacle, obstacle};
use crate::replicas::state_machines::MetadataMachine;
use crate::wiring::cluster_node::ClusterNode;
use crate::{Node, Presence, Submission};

const DEFINITIONS: &str = r#"{"queues": [
    {"name": "durable", "vhost": "/", "durable": true, "auto_delete": false, "arguments": {"x-max-priority": 2}},
    {"name": "transient", "vhost": "/", "durable": false, "auto_delete": false, "arguments": {}}
]}"#;
/// Messages per queue in the crash test.
const MESSAGES: u32 = 12;

/// The message numbers in each queue, sorted.
type Content = BTreeMap<String, Vec<u32>>;

fn config() -> Config {
    let mut config = Config::default();
    config.node.name = Some("one@host".to_owned());
    config.node.data_dir = "data".into();
    config.journal.segment_size_bytes = 16 << 10;
    config.cluster.queue_groups = 1;
    config
}

fn shared(disk: &SimDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

/// A standalone node with `count` messages in each queue. Those with even numbers are persistent.
fn filled(disk: &SimDisk, count: u32, body_bytes: usize) -> Node {
    let (node, _) = crate::startup::start_test_node(config(), shared(disk)).expect("no fault");
    // Page out as early as possible.
    node.bodies().set_budget(0);
    node.definitions()
        .import(DEFINITIONS.as_bytes(), None, None)
        .expect("valid");
    let queues: Vec<_> = node.topology().queues().cloned().collect();
    for (queue, number) in queues.iter().flat_map(|q| (0..count).map(move |n| (q, n))) {
        let mut body = number.to_le_bytes().to_vec();
        body.resize(body_bytes, 0);
        let persistent = number % 2 == 0;
        let message = NewMessage {
            exchange: b"",
            routing_key: b"",
            properties: &[0, 0],
            body: &[&body],
            persistent,
            expiration_ms: None,
            priority: (number % 3) as u8,
            time_ms: node.now_ms(),
        };
        let mut entry = EntryBuilder::default();
        entry.enqueue(&[queue.id], &message, persistent && queue.durable);
        let group = node.queues().group(queue.group).expect("a local group");
        let submitted = group.publish_and_settle(Submission::unawaited(entry), node.now_ms());
        drop(submitted.expect("no fault"));
    }
    let journal = node.store().journal();
    journal.wait_durable(journal.end()).expect("no fault");
    node
}

/// Reads all messages of a queue from the journal.
fn numbers(node: &Node, id: QueueId, state: &QueueState) -> Vec<u32> {
    let (mut numbers, mut bytes) = (Vec::new(), 0);
    for run in state.levels.iter().flat_map(|level| level.iter()) {
        assert!(run.location.is_journaled());
        let (mut read, max) = (Vec::new(), run.count as usize);
        node.bodies()
            .read(id, run.first, run.count, run.location, max, &mut read)
            .expect("readable");
        for stored in read {
            let body = stored.message.content().3;
            numbers.push(u32::from_le_bytes(*body.first_chunk().expect("a number")));
            bytes += body.len() as u64;
        }
    }
    assert_eq!(state.bytes, bytes);
    numbers.sort_unstable();
    numbers
}

/// Starts from the disk as the server does. Returns whether the node is a member, and its content.
fn recover(disk: &SimDisk) -> (bool, Content) {
    files::finish(&config(), &shared(disk)).expect("no fault");
    let identity = Identity::read(disk, Path::new("data/cluster")).expect("intact");
    let is_member = identity.is_some();
    let (node, _, mut recovered) =
        Node::open_on(config(), 1 << 30, shared(disk), is_member).expect("a whole store");
    let mut states = BTreeMap::new();
    if is_member {
        let mut state_of = |group| recovered.take_raft(group).checkpoint.expect("staged").1;
        let mut metadata = MetadataMachine::new(node.metadata());
        leveret_cluster::raft::state_machine::ReplicatedState::restore(
            &mut metadata,
            state_of(METADATA_GROUP),
        )
        .expect("valid");
        let cluster = ClusterNode::for_test(&node, 1);
        for hosted in cluster.raft_groups().base_groups() {
            let group = &hosted.group;
            group.restore(&state_of(group.id())).expect("valid");
            for (id, state) in group.pin_replica().queues() {
                states.insert((group.id(), id), state.clone());
            }
        }
    } else {
        for group in node.queues().groups() {
            let queues = group.lock_machine().snapshot();
            states.extend(queues.into_iter().map(|(id, q)| ((group.id(), id), q)));
        }
    }
    assert_eq!(
        node.base().cluster_version(),
        leveret_cluster::version::NEWEST
    );
    let topology = node.topology();
    assert!(topology.authenticate("guest", b"guest").is_ok());
    let content = topology.queues().map(|queue| {
        assert_eq!(is_durable(queue.group), queue.durable);
        let state = &states[&(queue.group, queue.id)];
        (queue.name.to_string(), numbers(&node, queue.id, state))
    });
    (is_member, content.collect())
}

/// A member has everything. A standalone node has what survives any restart.
fn expected(is_member: bool, count: u32) -> Content {
    let all = || (0..count).collect();
    if is_member {
        [("durable".into(), all()), ("transient".into(), all())].into()
    } else {
        [("durable".into(), (0..count).step_by(2).collect())].into()
    }
}

#[test]
fn crash_at_every_disk_operation_leaves_a_whole_standalone_node_or_a_whole_member() {
    let mut outcomes = [0; 2];
    for cut in 1.. {
        let mut is_complete = true;
        for is_kill in [false, true] {
            let disk = SimDisk::new();
            let node = filled(&disk, MESSAGES, 600);
            disk.fail(cut, Fault::PowerCut);
            let is_committed = node.formation().convert_on(&disk).is_ok();
            drop(node);
            let _ = files::finish(&config(), &shared(&disk));
            is_complete &= !disk.power_is_cut();
            if is_kill {
                // The next start acts on what is not durable, and then loses power itself.
                disk.kill();
                disk.fail(1 + cut % 24, Fault::PowerCut);
                let _ = files::finish(&config(), &shared(&disk));
            }
            disk.crash(cut);
            let (is_member, content) = recover(&disk);
            assert!(is_member || !is_committed, "cut {cut}");
            assert_eq!(content, expected(is_member, MESSAGES), "cut {cut}");
            outcomes[usize::from(is_member)] += 1;
        }
        if is_complete {
            break;
        }
    }
    assert!(outcomes.iter().all(|count| *count > 20), "{outcomes:?}");
}

#[test]
fn paged_messages_are_copied_and_journaled_ones_are_not() {
    const COUNT: u32 = 1200;
    let disk = SimDisk::new();
    let node = filled(&disk, COUNT, 1000);
    assert!(node.store().pager().stats().append_bytes > 0);
    let before = node.store().journal().stats().append_bytes;
    node.formation().convert_on(&disk).expect("no fault");
    let written = node.store().journal().stats().append_bytes - before;
    // Three quarters of the 2,400 messages are not journaled.
    assert!((1_800_000..2_100_000).contains(&written), "{written}");
    drop(node);
    assert_eq!(recover(&disk), (true, expected(true, COUNT)));
}

#[test]
fn shared_transient_message_is_copied_once() {
    const COUNT: u32 = 300;
    let disk = SimDisk::new();
    let node = filled(&disk, 0, 0);
    let transient = node.topology().queue("/", "transient").cloned();
    let transient = transient.expect("declared");
    let names = (0..).map(|number| format!("q{number}"));
    let mut names =
        names.filter(|name| node.queues().choose_group("/", name, false, false) == transient.group);
    let name = names.next().expect("a name");
    let definitions = DEFINITIONS.replace(r#""transient""#, &format!("{name:?}"));
    node.definitions()
        .import(definitions.as_bytes(), None, None)
        .expect("valid");
    let other = node.topology().queue("/", &name).expect("declared").id;
    for number in 0..COUNT {
        let message = NewMessage {
            exchange: b"",
            routing_key: b"",
            properties: &[0, 0],
            body: &[&number.to_le_bytes(), &[0; 996]],
            persistent: false,
            expiration_ms: None,
            priority: 0,
            time_ms: node.now_ms(),
        };
        let mut entry = EntryBuilder::default();
        entry.enqueue(&[transient.id, other], &message, false);
        let group = node.queues().group(transient.group).expect("a local group");
        let submitted = group.publish_and_settle(Submission::unawaited(entry), node.now_ms());
        drop(submitted.expect("no fault"));
    }
    let pager = node.store().pager();
    pager.wait_durable(pager.end()).expect("no fault");
    let before = node.store().journal().stats().append_bytes;
    node.formation().convert_on(&disk).expect("no fault");
    let written = node.store().journal().stats().append_bytes - before;
    assert!((300_000..350_000).contains(&written), "{written}");
    drop(node);
    let content = recover(&disk).1;
    assert_eq!(content[&name], Vec::from_iter(0..COUNT));
    assert_eq!(content[&name], content["transient"]);
}

#[test]
fn full_disk_refuses_the_conversion_and_keeps_the_node_serving() {
    let disk = SimDisk::new();
    let node = filled(&disk, MESSAGES, 4000);
    let space = disk.space(Path::new("data")).expect("no fault");
    disk.set_capacity(space.total_bytes - space.available_bytes + (512 << 10));
    let joiner = NodeName::parse("two@host").expect("a name");
    let refusal = node.formation().accept(&joiner).expect_err("no space");
    assert!(refusal.to_string().contains("free disk space"), "{refusal}");
    assert!(!node.stop().is_converting());
    assert!(node.formation().convert_on(&disk).is_err());
    drop(node);
    assert_eq!(recover(&disk), (false, expected(false, MESSAGES)));
}

#[test]
fn unfinished_restore_or_pending_restart_refuses_the_conversion() {
    let node = filled(&SimDisk::new(), 1, 4);
    let joiner = NodeName::parse("two@host").expect("a name");
    let hold = SetPolicy {
        vhost: "/".into(),
        name: HOLD_POLICY.into(),
        operator: true,
        pattern: ".*".to_owned(),
        definition: [("max-length".to_owned(), 9.into())].into_iter().collect(),
        priority: 0,
        apply_to: ApplyTo::Queues,
        is_explicit: false,
        kept_for: Vec::new(),
    };
    node.metadata()
        .submit_local(&Command::SetPolicy(hold))
        .expect("valid");
    let refusal = node.formation().accept(&joiner).expect_err("held");
    assert!(
        refusal.to_string().contains("restore is unfinished"),
        "{refusal}"
    );
    node.stop().request_restart(Presence::Here);
    let refusal = node.formation().accept(&joiner).expect_err("restarting");
    assert!(refusal.to_string().contains("is restarting"), "{refusal}");
    assert!(!node.stop().is_converting());
}

#[test]
fn index_files_survive_a_restart_and_move_to_the_replicated_group() {
    const COUNT: u32 = 34_000;
    let disk = SimDisk::new();
    let node = filled(&disk, 0, 4);
    let queue = node.topology().queues().find(|q| q.durable).cloned();
    let queue = queue.expect("declared");
    for first in (0..COUNT).step_by(10) {
        let mut entry = EntryBuilder::default();
        for number in first..first + 10 {
            let message = NewMessage {
                exchange: b"",
                routing_key: b"",
                properties: &[0, 0],
                body: &[&number.to_le_bytes()],
                persistent: true,
                expiration_ms: None,
                // Alternating priorities make a run of each message.
                priority: (number % 2) as u8,
                time_ms: 1,
            };
            entry.enqueue(&[queue.id], &message, true);
        }
        let group = node.queues().group(queue.group).expect("a local group");
        drop(
            group
                .publish_and_settle(Submission::unawaited(entry), 1)
                .expect("no fault"),
        );
    }
    let index_groups = || {
        let names = checkpoint::list(&disk, Path::new("data/checkpoints")).expect("no fault");
        let ids = names.iter().filter_map(|name| IndexId::parse(name));
        ids.map(|id| id.group).collect::<Vec<_>>()
    };
    let round = node.storage().checkpoint().expect("no fault");
    assert!(round.checkpoint_bytes < 4000, "{round:?}");
    assert_eq!(index_groups(), [queue.group]);
    drop(node);
    let (node, report) =
        crate::startup::start_test_node(config(), shared(&disk)).expect("no fault");
    assert_eq!(report.messages, u64::from(COUNT));
    node.formation().convert_on(&disk).expect("no fault");
    drop(node);
    let (is_member, content) = recover(&disk);
    assert!(is_member && content["durable"].iter().copied().eq(0..COUNT));
    assert_eq!(index_groups(), [leveret_cluster::MIRRORED_DURABLE]);
}

#[test]
fn oversized_message_is_found_in_memory_and_on_disk() {
    let disk = SimDisk::new();
    let found = |node: &Node, limit| {
        node.queues().groups().iter().any(|group| {
            let machine = group.lock_machine();
            let found = machine.find_body_over(limit, &**node.bodies(), &|_| true);
            found.expect("readable").is_some()
        })
    };
    let node = filled(&disk, MESSAGES, 4000);
    assert!(found(&node, 3999) && !found(&node, 4000));
    drop(node);
    let (node, _) = crate::startup::start_test_node(config(), shared(&disk)).expect("no fault");
    assert!(found(&node, 3999) && !found(&node, 4000));
}

#[test]
fn any_definition_beyond_the_defaults_counts_as_data() {
    for definitions in [
        DEFINITIONS,
        r#"{"users": [{"name": "guest", "password": "other", "tags": "administrator"}]}"#,
        r#"{"global_parameters": [{"name": "region", "value": "north"}]}"#,
        r#"{"exchanges": [{"name": "x", "vhost": "/", "type": "topic", "durable": true}]}"#,
    ] {
        let started = crate::startup::start_test_node(config(), shared(&SimDisk::new()));
        let (node, _) = started.expect("no fault");
        assert!(node.definitions().has_only_default_content());
        node.definitions()
            .import(definitions.as_bytes(), None, None)
            .expect("valid");
        assert!(
            !node.definitions().has_only_default_content(),
            "{definitions}"
        );
    }
}

#[test]
fn listed_node_converts_only_when_all_others_are_empty() {
    let [a, b, c] = ["a@h", "b@h", "c@h"].map(|name| NodeName::parse(name).expect("a name"));
    let names = InitialMembers::new([a, b.clone(), c.clone()]);
    let candidate = |list| {
        let disk_id = 1;
        Some(Answer::Candidate { disk_id, list })
    };
    let judge = |answer| {
        let answers = [(b.clone(), candidate(names.hash())), (c.clone(), answer)];
        obstacle(&names, &answers.into())
    };
    let member = Answer::Member {
        cluster: [1; 16],
        members: Vec::new(),
    };
    assert_eq!(judge(candidate(names.hash())), None);
    for answer in [Some(member), candidate(standalone::WITH_DATA)] {
        assert_eq!(judge(answer), Some(Obstacle::OtherData(vec![c.clone()])));
    }
    let waits = |why| Some(Obstacle::Waiting(why));
    assert_eq!(judge(None), waits(Waiting::Unreachable(vec![c.clone()])));
    let standalone = candidate(standalone::nobody());
    assert_eq!(
        judge(standalone),
        waits(Waiting::OtherList(vec![c.clone()]))
    );
}

/// The conversion closes the journal while the node still answers requests.
#[test]
fn command_after_the_close_of_the_journal_changes_nothing() {
    let node = filled(&SimDisk::new(), 0, 4);
    node.store().journal().close();
    let definitions = br#"{"vhosts": [{"name": "late"}]}"#;
    for _ in 0..2 {
        assert!(node.definitions().import(definitions, None, None).is_err());
        assert!(node.topology().vhost("late").is_none());
    }
}
