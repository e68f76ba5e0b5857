//! Tests of batch appends, wait levels and inline writes.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_bytes::{GroupId, Location};
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::{Fault, SimDisk};
use leveret_storage::{Journal, NewRecord, RecordKind, SyncPolicy, Wait};
use parking_lot::Mutex;

use crate::common::*;

#[test]
fn an_append_that_waits_for_the_write_is_written_and_not_synced() {
    on_each_disk(|disk, dir| {
        let opened = open_as(&config(dir), disk, Location::ZERO, true).unwrap();
        let journal = &opened.journal;
        let new = |index| NewRecord {
            kind: RecordKind::Entry,
            flags: 0,
            group: GroupId(300),
            index,
            term: 1,
            payload: Bytes::from_static(b"abc"),
        };
        let mut locations = Vec::new();
        let append = |indexes: std::ops::Range<u64>, wait, locations: &mut Vec<Location>| {
            journal.append_all(indexes.map(new), wait, locations)
        };
        append(1..3, Wait::Nobody, &mut locations).unwrap();
        assert!(!journal.step(false), "nobody waits");
        append(3..5, Wait::Written, &mut locations).unwrap();
        assert!(journal.step(false));
        assert_eq!(journal.written(), journal.end());
        assert!(journal.durable() <= locations[0]);
        assert!(
            !journal.step(false),
            "the write is done, nobody waits for more"
        );
        append(5..6, Wait::Durable, &mut locations).unwrap();
        assert!(journal.step(false));
        assert_eq!(journal.durable(), journal.end());
        for (at, location) in locations.iter().enumerate() {
            assert_eq!(journal.read(*location).unwrap().header.index, at as u64 + 1);
        }
        let reserved = NewRecord {
            kind: RecordKind::Seal,
            ..new(6)
        };
        let refused = journal.append_all([new(6), reserved], Wait::Durable, &mut locations);
        assert!(refused.is_err());
        assert_eq!(locations.len(), 6);
    });
}

/// Polls until `holds` returns true. The timeout allows for a slow writer on a busy machine.
fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < Duration::from_secs(60), "{what}");
        thread::yield_now();
    }
}

/// Opens a threaded journal that syncs only on request. Also returns the ids of the threads on
/// which its event callback runs.
fn with_thread(disk: &Arc<dyn Disk>, dir: &Path) -> (Arc<Journal>, Arc<Mutex<Vec<ThreadId>>>) {
    let mut config = config(dir);
    config.sync = SyncPolicy::Always {
        interval_ms: 3_600_000,
    };
    let callback_threads = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&callback_threads);
    let events = Box::new(move |_| sink.lock().push(thread::current().id()));
    let mut replay = |_| Ok(());
    let opened = Journal::open(
        config,
        Arc::clone(disk),
        events,
        Location::ZERO,
        &mut replay,
    );
    (opened.unwrap().0, callback_threads)
}

#[test]
fn small_write_runs_inline_while_the_writer_sleeps() {
    on_each_disk(|disk, dir| {
        let (journal, callback_threads) = with_thread(disk, dir);
        let me = thread::current().id();
        let mut number = 0;
        until("no write in line", || {
            let kept = append(&journal, number, 100, false).unwrap();
            number += 1;
            journal.write_soon();
            until("not written", || journal.written() > kept.location);
            assert_eq!(
                journal.read(kept.location).unwrap().payload,
                payload(kept.index, 100)
            );
            callback_threads.lock().last() == Some(&me)
        });
        let synced = journal.durable();
        assert!(synced < journal.written(), "nobody waits for a sync");
        // Large batches and batches that need a sync are left to the writer thread.
        let mine =
            |callback_threads: &[ThreadId]| callback_threads.iter().filter(|id| **id == me).count();
        let before = mine(&callback_threads.lock());
        append(&journal, number, 20_000, false).unwrap();
        journal.write_soon();
        until("a large one", || journal.written() == journal.end());
        assert_eq!(mine(&callback_threads.lock()), before);
        append(&journal, number + 1, 10, true).unwrap();
        journal.write_soon();
        until("a synced one", || journal.durable() == journal.end());
        assert_eq!(mine(&callback_threads.lock()), before);
    });
}

#[test]
fn inline_and_background_writes_keep_append_order() {
    const THREADS: u64 = 4;
    const EACH: u64 = 400;
    on_each_disk(|disk, dir| {
        let (journal, _) = with_thread(disk, dir);
        thread::scope(|scope| {
            for writer in 0..THREADS {
                let journal = &journal;
                scope.spawn(move || {
                    for at in 0..EACH {
                        let len = (at * 37 % 900) as usize;
                        let number = writer * EACH + at;
                        let kept = append(journal, number, len, at % 7 == 6).unwrap();
                        if at % 7 != 6 {
                            journal.write_soon();
                        }
                        if at % 31 == 0 {
                            until("written", || journal.written() > kept.location);
                        }
                    }
                });
            }
        });
        until("all written", || journal.written() == journal.end());
        drop(journal);
        let opened = open_as(&config(dir), disk, Location::ZERO, true).unwrap();
        let mut next: Vec<u64> = (0..THREADS).map(|writer| writer * EACH).collect();
        for record in &opened.records {
            let writer = (record.index / EACH) as usize;
            assert_eq!(record.index, next[writer]);
            next[writer] += 1;
            let len = (record.index % EACH * 37 % 900) as usize;
            assert_eq!(record.payload, payload(record.index, len));
        }
        let ends: Vec<u64> = (1..=THREADS).map(|writer| writer * EACH).collect();
        assert_eq!(next, ends);
    });
}

#[test]
fn failed_inline_write_poisons_the_journal() {
    let sim = SimDisk::new();
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let (journal, _) = with_thread(&disk, Path::new("j"));
    let file = Path::new("j").join("0000000001.journal");
    // Later writes are usually inline. A failure on the writer thread has the same effect.
    append(&journal, 1, 10, false).unwrap();
    journal.write_soon();
    until("written", || journal.written() == journal.end());
    assert!(sim.fail_next_on(&file, Fault::Write(ErrorKind::Other)));
    let before = journal.written();
    append(&journal, 2, 10, false).unwrap();
    journal.write_soon();
    until("poisoned", || append(&journal, 3, 10, false).is_err());
    assert_eq!(journal.written(), before);
    journal.write_soon();
    assert_eq!(journal.written(), before);
}

#[test]
fn checksums_of_callers_are_valid_across_segments() {
    on_each_disk(|disk, dir| {
        let opened = open_as(&config(dir), disk, Location::ZERO, true).unwrap();
        let journal = &opened.journal;
        journal.checksum_in_callers();
        let mut locations = Vec::new();
        while journal.end().segment() < 4 {
            let body = payload(locations.len() as u64, 2100);
            locations.push(
                journal
                    .append(RecordKind::Entry, 0, GroupId(1), 1, 0, body, true)
                    .unwrap(),
            );
            journal.step(true);
        }
        for (number, location) in (0..).zip(locations) {
            assert_eq!(
                journal.read(location).unwrap().payload,
                payload(number, 2100)
            );
        }
    });
}
