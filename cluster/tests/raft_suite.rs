//! Runs openraft's storage test suite against our log and state machine.

use std::path::Path;
use std::sync::Arc;

use leveret_bytes::{GroupId, MemberId};
use leveret_cluster::raft::log_storage::{LogStorage, RaftLog};
use leveret_cluster::raft::runtime::NodeRuntime;
use leveret_cluster::raft::state_machine::StateMachine;
use leveret_cluster::raft::types::TokioTypes;
use leveret_cluster::{LogStore, is_durable};
use leveret_storage::disk::sim::SimDisk;
use openraft::StorageError;
use openraft::rt::{AsyncRuntime, Watch};
use openraft::testing::log::{StoreBuilder, Suite};

use crate::common::*;

type Log = LogStorage<NodeRuntime>;
type ReplicatedState = StateMachine<NodeRuntime, Remember>;

struct Builder(GroupId);

struct Guard(Arc<LogStore>);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl StoreBuilder<TokioTypes, Log, ReplicatedState, Guard> for Builder {
    async fn build(&self) -> Result<(Guard, Log, ReplicatedState), StorageError<TokioTypes>> {
        let disk = sim(&SimDisk::new());
        let (store, _) = open(&disk, Path::new("n"), false);
        let log = RaftLog::new(
            self.0,
            is_durable(self.0),
            Arc::clone(store.journal()),
            Arc::clone(store.flushes()),
            Default::default(),
        );
        let (term, _) = <NodeRuntime as AsyncRuntime>::Watch::channel(None);
        let (machine, _) = ReplicatedState::new(
            Remember::default(),
            MemberId(0),
            None,
            Default::default(),
            Arc::clone(&store),
            Arc::clone(&log),
            term,
        )
        .await
        .expect("a new machine");
        Ok((Guard(store), Log::new(log), machine))
    }
}

#[test]
fn a_durable_group_passes_the_suite() {
    NodeRuntime::run(Suite::test_all(Builder(GroupId(256)))).expect("the suite");
}

#[test]
fn a_transient_group_passes_the_suite() {
    NodeRuntime::run(Suite::test_all(Builder(GroupId(512)))).expect("the suite");
}
