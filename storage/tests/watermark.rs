//! The watermark file tells damage in the last synced records from a torn write.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::Location;
use leveret_storage::Journal;
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::{Fault, SimDisk};
use leveret_storage::offline::{Covered, read_watermark, survey};

use crate::common::{Kept, UUID, append, append_unit, config, open_as, open_sim, segment_file};

fn dir() -> &'static Path {
    Path::new("j")
}

fn open(disk: &SimDisk) -> Arc<Journal> {
    let journal = open_sim(disk, Location::ZERO).unwrap().journal;
    journal.keep_watermark().unwrap();
    journal
}

/// A disk whose process was killed right after it synced `count` records, and the last of them.
/// The fifth record is the first of segment 2.
fn killed_after(count: u64) -> (SimDisk, Kept) {
    let disk = SimDisk::new();
    let journal = open(&disk);
    let mut last = None;
    for number in 0..count {
        last = append(&journal, number, 2900, true).ok();
        journal.step(false);
    }
    drop(journal);
    disk.kill();
    (disk, last.unwrap())
}

fn flip_payload(disk: &SimDisk, record: &Kept) {
    let path = segment_file(dir(), record.location.segment());
    assert!(disk.flip_bit(&path, (record.location.offset() as usize + 100) * 8));
}

#[test]
fn damage_in_the_last_synced_record_is_refused_until_it_is_patched() {
    for count in [1, 4, 5, 6] {
        for damage in ["header", "payload", "zeros", "files"] {
            let (disk, last) = killed_after(count);
            let (id, at) = (last.location.segment(), last.location.offset() as usize);
            let path = segment_file(dir(), id);
            let mut bytes = disk.content(&path).unwrap();
            match damage {
                "header" => bytes[at + 9] ^= 1,
                "payload" => bytes[at + 100] ^= 1,
                _ => bytes[at..].fill(0),
            }
            disk.set_content(&path, &bytes);
            if damage == "files" && id > 1 {
                disk.remove(&path).unwrap();
                let _ = disk.remove(&segment_file(dir(), id + 1));
            }
            assert!(open_sim(&disk, Location::ZERO).is_err(), "{count} {damage}");
            let found = survey(&disk, dir(), Covered::default()).unwrap();
            assert_eq!(found.damage.len(), 1, "{count} {damage}");
            found.patch().unwrap();
            assert_eq!(open(&disk).end(), last.end());
        }
    }
}

#[test]
fn refused_damage_is_still_refused_after_a_power_cut() {
    for seed in 0..20 {
        let (disk, last) = killed_after(2);
        flip_payload(&disk, &last);
        assert!(open_sim(&disk, Location::ZERO).is_err());
        disk.crash(seed);
        assert!(open_sim(&disk, Location::ZERO).is_err(), "{seed}");
    }
}

#[test]
fn one_intact_copy_is_enough_and_a_lost_file_is_replaced() {
    let path = dir().join("watermark");
    for byte in (0..12).chain(512..524) {
        let (disk, last) = killed_after(2);
        assert!(disk.flip_bit(&path, byte * 8));
        assert_eq!(read_watermark(&disk, dir(), &UUID), Some(last.end()));
    }
    for content in [&[][..], &[0; 1024], &[0xff; 1024], &[1; 5000]] {
        let (disk, last) = killed_after(2);
        disk.set_content(&path, content);
        assert_eq!(read_watermark(&disk, dir(), &UUID), None);
        drop(open(&disk));
        assert_eq!(read_watermark(&disk, dir(), &UUID), Some(last.end()));
    }
}

/// The units cross segments, so a sync can fall within one.
#[test]
fn no_kill_or_power_cut_looks_like_damage() {
    for operation in 1.. {
        for seed in 0..6 {
            let disk = SimDisk::new();
            let journal = open(&disk);
            disk.fail(operation, Fault::PowerCut);
            let mut ends = Vec::new();
            for number in 0..8 {
                let unit = append_unit(&journal, number * 3, &[1500, 2500, 700], true);
                ends.extend(unit.map(|unit| unit[2].end()));
                if number % 2 == 1 {
                    journal.step(false);
                }
            }
            if !disk.power_is_cut() {
                return;
            }
            let acknowledged = ends.into_iter().rfind(|end| *end <= journal.durable());
            drop(journal);
            if seed == 0 {
                disk.kill();
                assert!(read_watermark(&disk, dir(), &UUID) >= acknowledged);
            } else {
                disk.crash(operation * 6 + seed);
            }
            assert!(read_watermark(&disk, dir(), &UUID).is_some());
            let found = survey(&disk, dir(), Covered::default()).unwrap();
            assert!(found.damage.is_empty(), "{operation} {seed}");
            for _ in 0..2 {
                assert!(Some(open(&disk).end()) >= acknowledged);
                disk.crash(seed);
            }
        }
    }
}

#[test]
fn sync_costs_one_more_write_and_idleness_one_sync() {
    for seed in 0..10 {
        let (disk, _) = killed_after(1);
        let journal = open(&disk);
        journal.step(true);
        let before = disk.operations();
        let last = append(&journal, 1, 200, true).unwrap();
        journal.step(false);
        assert_eq!(disk.operations() - before, 3);
        (0..5).for_each(|_| assert!(!journal.step(true)));
        assert_eq!(disk.operations() - before, 4);
        drop(journal);
        disk.crash(seed);
        flip_payload(&disk, &last);
        assert!(open_sim(&disk, Location::ZERO).is_err());
    }
}

#[test]
fn idle_writer_thread_syncs_the_file_and_reports_a_failure() {
    let disk = SimDisk::new();
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let opened = open_as(&config(dir()), &shared, Location::ZERO, false).unwrap();
    opened.journal.keep_watermark().unwrap();
    assert!(disk.fail_next_on(&dir().join("watermark"), Fault::Sync));
    let _ = append(&opened.journal, 1, 200, true);
    let deadline = Instant::now() + Duration::from_secs(60);
    while opened.events.lock().iter().all(|e| e.failed.is_none()) {
        assert!(Instant::now() < deadline, "the file was not synced");
        std::thread::sleep(Duration::from_millis(20));
    }
}
