use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use leveret_bytes::NodeId;
use leveret_cluster::raft::types::LastingTerm;
use leveret_cluster::version::{NEWEST, V1};
use leveret_queue::SessionId;
use leveret_replication::proposals::Carrier;
use leveret_replication::session::Leader;
use leveret_storage::disk::sim::{Fault, SimDisk};
use leveret_topology::Outcome;
use parking_lot::Mutex;
use serde_json::json;

use super::*;
use crate::Node;

const DATA_DIR: &str = "data";
const SEGMENT_BYTES: u64 = 16 << 10;
const TLS_URI: &str = "amqps://far";

fn start(disk: &SimDisk) -> Result<Node, StartError> {
    let mut config = Config::default();
    config.node.data_dir = DATA_DIR.into();
    config.journal.segment_size_bytes = SEGMENT_BYTES;
    let started = crate::startup::start_test_node(config, Arc::new(disk.clone()));
    started.map(|(node, _)| node)
}

/// A standalone node's data at `version`, with an upstream that needs a review.
fn old_disk(version: Version) -> SimDisk {
    let disk = SimDisk::new();
    let node = start(&disk).expect("no fault");
    let set = Command::SetParameter(SetParameter {
        vhost: "/".into(),
        component: UPSTREAM.into(),
        name: "up".into(),
        value: json!({"uri": ["amqp:///other", TLS_URI]}),
    });
    node.metadata().submit_local(&set).expect("no fault");
    node.storage().checkpoint_and_close_store();
    drop(node);
    let data_dir = Path::new(DATA_DIR);
    let version_file = "checkpoints/group-4294967295.checkpoint";
    disk.remove(&data_dir.join(version_file)).expect("a file");
    version::write(&disk, data_dir, version).expect("no fault");
    disk.copy()
}

fn upstream(node: &Node) -> Value {
    let mut links = link_tls::links(&node.topology());
    links.pop().expect("an upstream").value
}

#[test]
fn only_a_foreign_virtual_host_without_a_login_needs_a_review() {
    let needs_review = |uri: Value| enters_other_vhost(&uri, "own");
    assert!(needs_review(json!("amqp:///other")));
    assert!(needs_review(json!(["amqp://host", "AMQPS:///%2F"])));
    for uri in [
        "amqp://",
        "amqp:///own",
        "amqp://u:p@/other",
        "amqp://host/other",
    ] {
        assert!(!needs_review(json!(uri)), "{uri}");
    }
}

#[test]
fn link_gets_only_the_marks_that_its_version_lacks() {
    for (version, needs_review) in [(4, true), (5, false), (9, false)] {
        let value = upstream(&start(&old_disk(version)).expect("no fault"));
        assert_eq!(value.get(NEEDS_REVIEW).is_some(), needs_review, "{version}");
        assert_eq!(value["uri"][1], TLS_URI, "{version}");
    }
}

#[test]
fn migration_leaves_the_finalize_to_the_operator() {
    let disk = old_disk(V1);
    let node = start(&disk).expect("no fault");
    assert_eq!(node.base().cluster_version(), OLDEST_SERVED);
    assert!(node.upgrade().version_report().finalize_due);
    assert_eq!(node.upgrade().finalize_upgrade().unwrap(), NEWEST);
    drop(node);
    let node = start(&disk).expect("no fault");
    assert_eq!(node.base().cluster_version(), NEWEST);
}

#[test]
fn crash_at_every_disk_operation_loses_no_mark() {
    let old = old_disk(V1);
    let marked = json!({"uri": ["amqp:///other", TLS_URI], "needs-review": true});
    // How many crashes have left the old version, and how many the new one.
    let mut outcomes = [0; 2];
    for cut in 1.. {
        let mut is_complete = true;
        for is_kill in [false, true] {
            let disk = old.copy();
            disk.fail(cut, Fault::PowerCut);
            drop(start(&disk));
            is_complete &= !disk.power_is_cut();
            if is_kill {
                // The next start acts on what is not durable, and then loses power itself.
                disk.kill();
                disk.fail(1 + cut % 24, Fault::PowerCut);
                drop(start(&disk));
            }
            disk.crash(cut);
            let found = version::read(&disk, Path::new(DATA_DIR)).expect("intact");
            outcomes[usize::from(found == OLDEST_SERVED)] += 1;
            let node = start(&disk).expect("a whole store");
            assert_eq!(node.store().data_version(), OLDEST_SERVED, "cut {cut}");
            assert_eq!(upstream(&node), marked, "cut {cut}");
        }
        if is_complete {
            break;
        }
    }
    assert!(outcomes.iter().all(|count| *count > 0), "{outcomes:?}");
}

#[test]
fn full_disk_is_refused_before_any_change() {
    let disk = old_disk(V1);
    let files = || {
        let paths = disk.paths().into_iter();
        Vec::from_iter(paths.map(|path| (disk.content(&path), path)))
    };
    let before = files();
    disk.set_capacity(SEGMENT_BYTES);
    let refused = start(&disk).map(drop).unwrap_err();
    assert!(
        matches!(refused, StartError::NoSpaceToMigrate { version: V1, .. }),
        "{refused}"
    );
    assert!(files() == before);
    disk.set_capacity(1 << 30);
    let node = start(&disk).expect("enough space");
    assert_eq!(node.store().data_version(), OLDEST_SERVED);
}

/// Records the leaders that are sent an upstream.
#[derive(Default)]
struct Receivers(Mutex<Vec<u64>>);

impl Carrier for Receivers {
    fn carry(&self, to: Leader, payload: Bytes) {
        if String::from_utf8_lossy(&payload).contains(UPSTREAM) {
            self.0.lock().push(to.node.0);
        }
    }
}

#[tokio::test]
async fn mark_is_not_resent_to_a_new_leader() {
    let session = SessionId {
        node: NodeId(1),
        boot: 1,
    };
    let receivers = Arc::new(Receivers::default());
    let proposals = Proposals::new(session, receivers.clone());
    let leader = |node, term| Some(Leader { node, term, era: 1 });
    let link = SetParameter {
        vhost: "/".into(),
        component: UPSTREAM.into(),
        name: "up".into(),
        value: json!({"uri": TLS_URI}),
    };
    proposals.set_leader(leader(NodeId(2), LastingTerm(1)));
    let mut marking = std::pin::pin!(commit_mark(&proposals, Command::SetParameter(link)));
    assert!(marking.as_mut().now_or_never().is_none());
    proposals.set_leader(leader(NodeId(3), LastingTerm(2)));
    assert_eq!(*receivers.0.lock(), [2]);
    proposals.applied(1, session, 1, Ok(Outcome::default()));
    assert!(!marking.await.expect("the outcome of a no-op"));
}
