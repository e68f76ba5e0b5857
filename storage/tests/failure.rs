//! Failed writes and syncs, a full disk, and a panic in the event callback. A failure is permanent,
//! is reported once, and no later record is confirmed.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use leveret_bytes::Location;
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::{Fault, SimDisk};
use leveret_storage::{AppendError, Journal, JournalError, SyncPolicy};

use crate::common::*;

fn poisoned_by(fault: Fault, manual: bool) {
    let sim = SimDisk::new();
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let opened = open_as(&config(Path::new("j")), &disk, Location::ZERO, manual).unwrap();
    let journal = &opened.journal;
    let safe = append(journal, 0, 100, true).unwrap();
    journal.wait_durable(safe.end()).unwrap();
    let durable = journal.durable();
    // Limit the fault to this file, because another thread may be preparing the next segment.
    assert!(sim.fail_next_on(&Path::new("j").join("0000000001.journal"), fault));
    let lost = append(journal, 1, 100, true).unwrap();
    let error = journal.wait_durable(lost.end()).unwrap_err();
    assert!(matches!(&error, AppendError::Poisoned(_)), "{error:?}");
    assert!(error.to_string().contains("0000000001.journal"), "{error}");
    assert_eq!(append(journal, 2, 100, true), Err(error));
    journal.step(true);
    assert_eq!(journal.durable(), durable);
    assert_eq!(
        Kept::from(journal.read(lost.location).unwrap()),
        lost,
        "readable all the same"
    );
    let syncs = journal.stats().syncs;
    journal.close();
    assert_eq!(journal.stats().syncs, syncs, "nothing is tried again");
    let events = opened.events.lock();
    assert_eq!(events.iter().filter(|p| p.failed.is_some()).count(), 1);
    assert!(events.last().unwrap().failed.is_some());
    assert!(events.iter().all(|p| p.durable <= durable));
}

#[test]
fn failed_write_or_sync_poisons_the_journal_permanently() {
    for manual in [true, false] {
        poisoned_by(Fault::Sync, manual);
        poisoned_by(Fault::Write(ErrorKind::Other), manual);
        poisoned_by(Fault::Write(ErrorKind::StorageFull), manual);
    }
}

#[test]
fn recovery_rewrites_records_after_a_failed_sync() {
    // After a failed sync and a process restart, the record is in the page cache but perhaps not on
    // disk. Once recovery has replayed it, it must survive a power cut.
    for seed in 0..50 {
        let disk = SimDisk::new();
        let opened = open_sim(&disk, Location::ZERO).unwrap();
        let kept = append(&opened.journal, 0, 2000, true).unwrap();
        disk.fail(1, Fault::Sync);
        opened.journal.step(false);
        assert_ne!(opened.journal.durable(), kept.end());
        drop(opened);
        let opened = open_sim(&disk, Location::ZERO).unwrap();
        assert_eq!(opened.records.as_slice(), std::slice::from_ref(&kept));
        assert_eq!(opened.journal.durable(), kept.end());
        drop(opened);
        disk.crash(seed);
        assert_eq!(open_sim(&disk, Location::ZERO).unwrap().records, [kept]);
    }
}

#[test]
fn a_full_disk_fails_only_the_append_that_needs_the_space() {
    let sim = SimDisk::new();
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    // The disk has space for exactly two segments.
    sim.set_capacity(u64::from(SEGMENT_BYTES) * 2 + 100);
    for manual in [true, false] {
        let opened = open_as(&config(Path::new("j")), &disk, Location::ZERO, manual).unwrap();
        let journal = &opened.journal;
        let mut number = 0;
        let mut last = Ok(());
        while last.is_ok() {
            assert!(number < 100);
            let before = journal.end();
            let record = append(journal, number, 1000, true).unwrap();
            last = journal.wait_durable(record.end());
            number += 1;
            if last.is_ok() && record.location.segment() == 2 {
                // Appends to the second segment succeed although the third cannot be allocated.
                journal.step(false);
                assert!(journal.space().unwrap().available_bytes < u64::from(SEGMENT_BYTES));
            }
            assert!(last.is_ok() || before.segment() == 2, "{last:?}");
        }
        assert!(matches!(last, Err(AppendError::Poisoned(_))));
        drop(opened);
        // With free space again, recovery finds all durable records.
        sim.set_capacity(u64::from(SEGMENT_BYTES) * 4);
        let opened = open_as(&config(Path::new("j")), &disk, Location::ZERO, manual).unwrap();
        assert!(opened.records.len() as u64 >= number - 1);
        drop(opened);
        for name in disk.list(Path::new("j")).unwrap() {
            disk.remove(&Path::new("j").join(name)).unwrap();
        }
        sim.set_capacity(u64::from(SEGMENT_BYTES) * 2 + 100);
    }
}

#[test]
fn journal_opens_without_space_for_a_full_segment() {
    const SEGMENT_BYTES: u64 = 4 << 20;
    let sim = SimDisk::new();
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let mut config = config(Path::new("j"));
    config.segment_size_bytes = SEGMENT_BYTES as u32;
    sim.set_capacity(2 * SEGMENT_BYTES + (2 << 20));
    let open = || open_as(&config, &disk, Location::ZERO, true).unwrap();
    let opened = open();
    let mut kept = Vec::new();
    let failed = loop {
        let record = append(&opened.journal, kept.len() as u64, 256 << 10, true).unwrap();
        match opened.journal.wait_durable(record.end()) {
            Ok(()) => kept.push(record),
            Err(error) => break error,
        }
    };
    assert!(matches!(failed, AppendError::Poisoned(_)) && kept.len() > 20);
    drop(opened);
    let Opened {
        journal, records, ..
    } = open();
    assert_eq!(records, kept);
    // The file of the removed first segment is reused for the next one.
    append(&journal, 100, 1000, true).unwrap();
    journal.wait_durable(journal.end()).unwrap();
    journal.remove_segment(1).unwrap();
    journal.step(false);
    for number in 101..110 {
        append(&journal, number, 256 << 10, true).unwrap();
        journal.wait_durable(journal.end()).unwrap();
    }
}

const MIB: u64 = 1 << 20;

/// Opens a journal without threads whose segments of 16 MiB are larger than its first one.
fn open_growing(sim: &SimDisk, sync: SyncPolicy) -> Opened {
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let mut config = config(Path::new("j"));
    config.segment_size_bytes = 16 << 20;
    config.sync = sync;
    open_as(&config, &disk, Location::ZERO, true).unwrap()
}

const SYNCED: SyncPolicy = SyncPolicy::Always { interval_ms: 100 };

/// The bytes that the journal occupies after it has done all pending work.
fn settled_bytes(journal: &Journal) -> u64 {
    journal.step(true);
    let space = journal.space().unwrap();
    space.total_bytes - space.available_bytes
}

#[test]
fn new_journal_stays_small_until_its_first_mebibyte_is_used() {
    let sim = SimDisk::new();
    sim.set_capacity(100 * MIB);
    let journal = open_growing(&sim, SYNCED).journal;
    let first = append(&journal, 0, 600 << 10, true).unwrap();
    assert_eq!(settled_bytes(&journal), 8 * MIB);
    drop(journal);

    let opened = open_growing(&sim, SYNCED);
    assert_eq!(opened.records, [first]);
    assert_eq!(settled_bytes(&opened.journal), 8 * MIB);
    append(&opened.journal, 1, 600 << 10, true).unwrap();
    assert_eq!(settled_bytes(&opened.journal), 24 * MIB);
}

#[test]
fn new_pager_allocates_a_full_segment_only_when_it_is_used() {
    let sim = SimDisk::new();
    sim.set_capacity(100 * MIB);
    let pager = open_growing(&sim, SyncPolicy::Never).journal;
    assert_eq!(settled_bytes(&pager), 64 << 10);
    // This record skips the first segment.
    assert!(pager.has_room(100 << 10));
    let record = append(&pager, 0, 100 << 10, false).unwrap();
    assert_eq!(settled_bytes(&pager), 32 * MIB + (64 << 10));
    assert_eq!(pager.read(record.location).unwrap().payload, record.payload);
}

#[test]
fn new_journal_takes_its_reserve_when_space_runs_low() {
    let sim = SimDisk::new();
    sim.set_capacity(100 * MIB);
    let journal = open_growing(&sim, SYNCED).journal;
    assert!(!journal.reserve_if_space_is_low());
    sim.set_capacity(60 * MIB);
    assert!(journal.reserve_if_space_is_low());
    assert_eq!(settled_bytes(&journal), 24 * MIB);
    sim.set_capacity(24 * MIB);
    assert!(journal.has_room(15 * MIB));
}

#[test]
fn new_journal_on_a_nearly_full_disk_begins_with_a_full_segment() {
    let sim = SimDisk::new();
    sim.set_capacity(17 * MIB);
    let journal = open_growing(&sim, SYNCED).journal;
    assert_eq!(settled_bytes(&journal), 16 * MIB);
    assert!(journal.is_starved() && journal.has_room(10 * MIB));
}

#[test]
fn new_journal_on_a_suddenly_full_disk_admits_only_what_fits() {
    let sim = SimDisk::new();
    sim.set_capacity(100 * MIB);
    let journal = open_growing(&sim, SYNCED).journal;
    assert!(journal.has_room(10 * MIB));
    sim.set_capacity(8 * MIB);
    assert!(!journal.has_room(10 * MIB));
    // The writer does not run meanwhile, so no failed allocation has warned of the full disk.
    let mut accepted = 0;
    while journal.has_room(MIB) {
        append(&journal, accepted, MIB as usize, true).unwrap();
        accepted += 1;
        assert!(accepted < 8);
    }
    assert_eq!(accepted, 6);
    journal.wait_durable(journal.end()).unwrap();
    assert!(journal.is_starved() && journal.has_last_room(1000));
}

#[test]
fn last_segment_that_fits_has_room_before_its_first_write_has_ended() {
    let sim = SimDisk::new();
    sim.set_capacity(34 * MIB);
    let journal = open_growing(&sim, SYNCED).journal;
    assert_eq!(settled_bytes(&journal), 32 * MIB);
    // A write that fails stands for one that takes long.
    let second = Path::new("j").join("0000000002.journal");
    assert!(sim.fail_next_on(&second, Fault::Write(ErrorKind::Other)));
    while journal.end().segment() == 1 {
        append(&journal, 0, MIB as usize, false).unwrap();
    }
    journal.step(true);
    assert!(journal.is_starved() && journal.written().segment() == 1);
    assert!(journal.has_room(MIB));
}

#[test]
fn preallocation_does_not_take_the_last_bytes_of_the_disk() {
    let sim = SimDisk::new();
    sim.set_capacity(17 * MIB);
    let journal = open_growing(&sim, SYNCED).journal;
    assert_eq!(settled_bytes(&journal), 16 * MIB);
    // A real file system takes all that it has before an allocation fails, so none may be tried.
    let operations = sim.operations();
    assert_eq!(settled_bytes(&journal), 16 * MIB);
    assert_eq!(sim.operations(), operations);
    sim.set_capacity(32 * MIB + (64 << 10));
    assert_eq!(settled_bytes(&journal), 16 * MIB);
    assert!(journal.is_starved());
    sim.set_capacity(34 * MIB);
    assert_eq!(settled_bytes(&journal), 32 * MIB);
    assert!(!journal.is_starved());
}

#[test]
fn failed_oversize_allocation_leaves_space_for_a_restart() {
    let sim = SimDisk::new();
    let opened = open_sim(&sim, Location::ZERO).unwrap();
    let kept = append(&opened.journal, 0, 1000, true).unwrap();
    opened.journal.wait_durable(kept.end()).unwrap();
    sim.set_capacity(u64::from(SEGMENT_BYTES) * 3);
    append(&opened.journal, 1, SEGMENT_BYTES as usize * 4, true).unwrap();
    let failed = opened.journal.wait_durable(opened.journal.end());
    assert!(matches!(failed, Err(AppendError::Poisoned(_))));
    drop(opened);
    let space = sim.space(Path::new("j")).unwrap();
    assert_eq!(space.available_bytes, u64::from(SEGMENT_BYTES));
    let opened = open_sim(&sim, Location::ZERO).unwrap();
    assert_eq!(opened.records, [kept]);
    append(&opened.journal, 1, 1000, true).unwrap();
    opened.journal.wait_durable(opened.journal.end()).unwrap();
}

#[test]
fn journal_continues_if_space_is_freed_before_the_segment_fills() {
    let sim = SimDisk::new();
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    sim.set_capacity(u64::from(SEGMENT_BYTES) + 100);
    let opened = open_as(&config(Path::new("j")), &disk, Location::ZERO, false).unwrap();
    append(&opened.journal, 0, 1000, true).unwrap();
    opened.journal.wait_durable(opened.journal.end()).unwrap();
    sim.set_capacity(1 << 20);
    for number in 1..200 {
        append(&opened.journal, number, 1000, false).unwrap();
    }
    opened.journal.wait_durable(opened.journal.end()).unwrap();
    assert!(opened.journal.segments().len() > 10);
}

#[test]
fn panic_in_the_event_callback_fails_waiters() {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
    let events = Box::new(|progress: leveret_storage::Progress| {
        assert!(progress.failed.is_some(), "the panic of this test");
    });
    let config = config(Path::new("j"));
    let (journal, _) =
        Journal::open(config, disk, events, Location::ZERO, &mut |_| Ok(())).unwrap();
    let record = append(&journal, 0, 10, true).unwrap();
    assert!(matches!(
        journal.wait_durable(record.end()),
        Err(AppendError::Poisoned(_))
    ));
}

#[test]
fn replay_error_fails_open() {
    let disk = SimDisk::new();
    let opened = open_sim(&disk, Location::ZERO).unwrap();
    let kept: Vec<_> = (0..3)
        .map(|n| append(&opened.journal, n, 10, true).unwrap())
        .collect();
    opened.journal.close();
    drop(opened);
    let disk: Arc<dyn Disk> = Arc::new(disk);
    let mut config = config(Path::new("j"));
    config.sync = SyncPolicy::Always { interval_ms: 1 };
    let error = Journal::open(
        config,
        disk,
        Box::new(|_| ()),
        Location::ZERO,
        &mut |record| {
            if record.header.index == 1 {
                Err("no such group".into())
            } else {
                Ok(())
            }
        },
    );
    match error.err() {
        Some(JournalError::Replay { location, source }) => {
            assert_eq!(location, kept[1].location);
            assert_eq!(source.to_string(), "no such group");
        }
        other => panic!("{other:?}"),
    }
}
