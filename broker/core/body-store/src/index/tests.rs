use std::path::Path;

use leveret_bytes::Location;
use leveret_bytes::QueueId;
use leveret_cluster::LogStoreConfig;
use leveret_queue::RunSet;
use leveret_queue::checkpoint::{decode_with, encode, encode_with};
use leveret_storage::checkpoint::CheckpointError;
use leveret_storage::disk::sim::{Fault, SimDisk};
use leveret_storage::{Record, ReplayError};

use super::*;

const GROUP: GroupId = GroupId(1);
const DIR: &str = "data/checkpoints";
/// The number of messages whose index is just large enough for a file.
const FILE_MESSAGES: u64 = 7000;

type Queues = Vec<(QueueId, QueueState)>;

struct Ignored;

impl leveret_cluster::Replica for Ignored {
    fn restore(&mut self, _: GroupId, _: &[u8]) -> Result<(), ReplayError> {
        Ok(())
    }

    fn replay(&mut self, _: GroupId, _: Record) -> Result<(), ReplayError> {
        Ok(())
    }
}

/// A group on a simulated disk.
struct Group {
    disk: SimDisk,
    store: Arc<LogStore>,
    index: IndexStore,
}

impl Group {
    fn new() -> Group {
        let config = LogStoreConfig {
            dir: "data".into(),
            segment_size_bytes: 16 << 10,
            sync_interval_ms: 1,
        };
        let mode = leveret_cluster::Mode {
            clustered: false,
            manual: true,
        };
        let (disk, failed) = (SimDisk::new(), Box::new(|_: &_| ()));
        let opened = LogStore::open_as(&config, mode, Arc::new(disk.clone()), &mut Ignored, failed);
        let (store, index) = (Arc::new(opened.expect("new").0), IndexStore::default());
        index.attach(&store);
        Group { disk, store, index }
    }

    /// Writes a checkpoint and returns the size of its state.
    fn checkpoint(&self, queues: &Queues) -> Result<usize, CheckpointError> {
        let states = queues.iter().map(|(_, state)| state);
        let state = (self.index).encode(GROUP, states, |locate| encode_with(queues, locate));
        let covers = Location::ZERO;
        self.store.write_checkpoint(GROUP, covers, 1, &state)?;
        self.index.written(GROUP, &state);
        Ok(state.len())
    }

    fn stored(&self) -> Result<Queues, LoadError> {
        let dir = Path::new(DIR);
        let found = checkpoint::read(&self.disk, dir, "group-1")?.expect("a checkpoint");
        decode(&self.disk, dir, GROUP, |load| {
            decode_with(&found.data, load)
        })
    }

    fn files(&self) -> Vec<IndexId> {
        let names = checkpoint::list(&self.disk, Path::new(DIR)).expect("no fault");
        names.iter().filter_map(|n| IndexId::parse(n)).collect()
    }

    fn content(&self, id: IndexId) -> Vec<u8> {
        self.disk.content(&id.path(Path::new(DIR))).expect("listed")
    }
}

fn empty() -> Queues {
    let mut state = QueueState::fresh();
    state.levels.push(RunSet::default());
    vec![(QueueId(7), state)]
}

/// Adds messages whose locations are so scattered that each takes about 10 bytes of index.
fn publish(queues: &mut Queues, count: u64) {
    let state = &mut queues[0].1;
    for seq in state.next_seq..state.next_seq + count {
        state.levels[0].insert(seq, Location(((seq % 2) << 62) | (seq << 17)));
    }
    state.next_seq += count;
}

/// A copy with the same runs in blocks of its own, in memory.
fn unshared(queues: &Queues) -> Queues {
    let bytes = encode(queues);
    decode_with(&bytes, &mut |_| None).expect("valid")
}

fn paged_share(queues: &Queues) -> (usize, usize) {
    let blocks = || queues[0].1.levels[0].blocks();
    (
        blocks().filter(|b| b.file().is_some()).count(),
        blocks().count(),
    )
}

#[test]
fn checkpoints_write_only_what_changed_and_page_the_index_out() {
    let (group, mut queues) = (Group::new(), empty());
    publish(&mut queues, 3 * FILE_MESSAGES);
    assert!(group.checkpoint(&queues).expect("no fault") < 300);
    assert_eq!(paged_share(&queues), (41, 41));
    let files = group.files();
    assert_eq!(files.len(), 1);
    assert!(group.checkpoint(&unshared(&queues)).expect("no fault") < 300);
    assert_eq!(group.files(), files, "equal blocks are not written again");
    publish(&mut queues, 100);
    queues[0].1.levels[0].remove(1, 10);
    assert!(group.checkpoint(&queues).expect("no fault") < 8000);
    assert_eq!(group.files(), files);
    let restored = group.stored().expect("valid");
    assert_eq!(restored, queues);
    assert_eq!(paged_share(&restored).0, 40);
}

#[test]
fn files_are_merged_as_the_index_grows_and_removed_as_it_drains() {
    let (group, mut queues) = (Group::new(), empty());
    for _ in 0..9 {
        publish(&mut queues, FILE_MESSAGES);
        group.checkpoint(&queues).expect("no fault");
        assert!((1..=3).contains(&group.files().len()));
    }
    while !queues[0].1.levels[0].is_empty() {
        let level = &mut queues[0].1.levels[0];
        level.remove(level.first_seq().expect("not empty"), 10_000);
        let live = level.len() as usize * 11;
        group.checkpoint(&queues).expect("no fault");
        let stored: usize = group.files().iter().map(|f| group.content(*f).len()).sum();
        assert!(stored <= 2 * live * 9 / 8, "{stored} bytes for {live}");
    }
    assert_eq!(group.stored().expect("valid"), queues);
}

#[test]
fn fault_at_any_operation_leaves_the_old_or_the_new_checkpoint() {
    let mut old = empty();
    publish(&mut old, FILE_MESSAGES);
    let mut new = old.clone();
    publish(&mut new, FILE_MESSAGES);
    let full = Fault::Write(std::io::ErrorKind::StorageFull);
    for fault in [Fault::PowerCut, full, Fault::Sync] {
        let faults = (1..).take_while(|at| {
            let (group, written) = (Group::new(), unshared(&new));
            group.checkpoint(&unshared(&old)).expect("no fault");
            let before = group.disk.operations();
            group.disk.fail(*at, fault);
            let is_done = group.checkpoint(&written).is_ok();
            let is_hit = match fault {
                Fault::PowerCut => group.disk.power_is_cut(),
                // Each of the two files has one write and one sync.
                _ => *at <= 2 && group.disk.operations() > before,
            };
            group.disk.crash(*at);
            let stored = group.stored().expect("a whole checkpoint");
            assert!(
                stored == new || (!is_done && stored == old),
                "{fault:?} {at}"
            );
            is_hit
        });
        let least = if fault == Fault::PowerCut { 8 } else { 2 };
        assert!(faults.count() >= least, "{fault:?}");
    }
}

#[test]
fn damaged_or_missing_file_is_replaced_by_the_next_checkpoint() {
    let (group, mut queues) = (Group::new(), empty());
    publish(&mut queues, FILE_MESSAGES);
    let (expected, dir) = (unshared(&queues), Path::new(DIR));
    group.checkpoint(&queues).expect("no fault");
    for found_by in ["a read", "a scrub", "the listing"] {
        let id = group.files()[0];
        assert!(group.disk.flip_bit(&id.path(dir), 8 * 30_000));
        match found_by {
            "a read" => assert_eq!(queues, expected),
            "a scrub" => group.index.rewrite(&id.name()),
            _ => {
                checkpoint::remove(&group.disk, dir, &id.name()).expect("no fault");
                let error = group.stored().expect_err("a file is missing").to_string();
                assert!(error.contains(&id.name()), "{error}");
            }
        }
        group.checkpoint(&queues).expect("no fault");
        let files = group.files();
        assert!(files.len() == 1 && files[0] != id, "{found_by}");
        assert!(checkpoint::read(&group.disk, dir, &files[0].name()).is_ok());
        assert_eq!(group.stored().expect("valid"), expected);
    }
    let found = checkpoint::read(&group.disk, dir, "group-1").expect("whole");
    let state = found.expect("written").data;
    assert!(
        verify(&group.disk, dir, GROUP, |load| decode_with(&state, load)
            .map(drop))
        .is_ok()
    );
}
