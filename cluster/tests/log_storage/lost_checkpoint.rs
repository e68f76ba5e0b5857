//! Opens a store in which an idle group has lost its checkpoint.

use leveret_bytes::DataFeature;
use leveret_cluster::raft::types::Term;
use leveret_storage::checkpoint;

use super::*;

const IDLE: GroupId = GroupId(256);

/// Runs `act` on a new log, and returns whether the next start finds damage.
fn is_damaged_after(act: impl AsyncFnOnce(&LogStore, &mut Storage)) -> bool {
    let disk = SimDisk::new();
    let (store, _) = open(&sim(&disk), Path::new("n"), true);
    store
        .raise_data_version(DataFeature::LogContinuity.since())
        .unwrap();
    let mut log = storage(&store, IDLE, RecoveredGroup::default());
    log.log().claim(MemberId(1)).unwrap();
    drive(&store, &disk, act(&store, &mut log)).unwrap();
    store.journal().wait_durable(store.journal().end()).unwrap();
    drop((log, store));
    let error = try_open(&sim(&disk), Path::new("n"), true).err();
    assert!(error.iter().all(leveret_cluster::repair::is_damage));
    error.is_some()
}

/// Makes replay start at the journal's end, with the idle group applied up to `index`.
fn checkpoint_all(store: &LogStore, index: u64) {
    let end = store.journal().end();
    store.journal().wait_durable(end).unwrap();
    let applied = Some(log_id(Term(1), index));
    let head = Head {
        applied,
        purged: applied,
        ..Head::default()
    };
    for group in GROUPS {
        let written = store.write_raft_checkpoint(group, end, applied, &head.encode(b""));
        written.unwrap();
    }
    store.finish_round().unwrap();
}

fn lose_checkpoint(store: &LogStore) {
    let (disk, dir) = store.checkpoint_dir();
    checkpoint::remove(disk, dir, &format!("group-{IDLE}")).unwrap();
}

#[test]
fn vote_without_the_start_of_its_log_is_damage() {
    assert!(is_damaged_after(async |store, log| {
        checkpoint_all(store, 6);
        log.save_vote(&Vote::new(Term(2), MemberId(1)))
            .await
            .unwrap();
        lose_checkpoint(store);
    }));
}

#[test]
fn purge_needs_a_checkpoint_that_covers_it() {
    for (index, is_lost, expected) in [(6, false, false), (6, true, true), (5, false, true)] {
        let is_damaged = is_damaged_after(async |store, log| {
            checkpoint_all(store, index);
            log.purge(log_id(Term(1), 6)).await.unwrap();
            if is_lost {
                lose_checkpoint(store);
            }
        });
        assert_eq!(is_damaged, expected, "{index} {is_lost}");
    }
}

#[test]
fn crash_before_the_first_checkpoint_is_no_damage() {
    assert!(!is_damaged_after(async |_, _| {}));
}

#[test]
fn crash_after_dropping_a_log_is_no_damage() {
    assert!(!is_damaged_after(async |store, log| {
        checkpoint_all(store, 6);
        log.log().drop_log().unwrap();
    }));
}
