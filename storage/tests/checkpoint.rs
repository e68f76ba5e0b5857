//! Tests of checkpoints. A power cut must leave either the old or the new one intact.

use std::io::ErrorKind;
use std::path::Path;

use bytes::Bytes;
use leveret_bytes::{GroupId, Location};
use leveret_storage::checkpoint::{self, CheckpointError, Covers};
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::{Fault, SimDisk};

use crate::common::*;

fn covers(index: u64) -> Covers {
    Covers {
        journal: UUID,
        location: Location::new(2, 4096),
        group: GroupId(1),
        index,
        term: 3,
    }
}

#[test]
fn checkpoints_can_be_written_read_listed_and_removed() {
    on_each_disk(|disk, dir| {
        let disk = disk.as_ref();
        disk.create_dir_all(dir).unwrap();
        assert_eq!(checkpoint::read(disk, dir, "a").unwrap(), None);
        for (index, len) in [(1, 0), (2, 1), (3, 100_000)] {
            let data = payload(index, len);
            checkpoint::write(disk, dir, "a", &covers(index), &data).unwrap();
            let read = checkpoint::read(disk, dir, "a").unwrap().unwrap();
            assert_eq!((read.covers, read.data), (covers(index), data));
        }
        checkpoint::write(disk, dir, "b-2_x", &covers(9), b"x").unwrap();
        assert_eq!(checkpoint::list(disk, dir).unwrap(), ["a", "b-2_x"]);
        checkpoint::remove(disk, dir, "a").unwrap();
        checkpoint::remove(disk, dir, "a").unwrap();
        assert_eq!(checkpoint::list(disk, dir).unwrap(), ["b-2_x"]);
        for name in ["", "A", "a/b", "..", "a.b", &"x".repeat(101)] {
            let refused = checkpoint::write(disk, dir, name, &covers(1), b"");
            assert!(matches!(refused, Err(CheckpointError::Name(_))), "{name}");
        }
    });
}

#[test]
fn power_cut_leaves_the_old_or_the_new_checkpoint() {
    let dir = Path::new("j");
    let mut seen = [0; 2];
    for cut in 1..9 {
        for seed in 0..60 {
            let disk = SimDisk::new();
            checkpoint::write(&disk, dir, "a", &covers(1), &payload(1, 3000)).unwrap();
            disk.fail(cut, Fault::PowerCut);
            let done = checkpoint::write(&disk, dir, "a", &covers(2), &payload(2, 5000)).is_ok();
            disk.crash(seed);
            let read = checkpoint::read(&disk, dir, "a").unwrap().unwrap();
            let index = read.covers.index;
            assert!(index == 2 || !done, "a finished write was lost");
            assert_eq!(
                read.data,
                payload(index, if index == 1 { 3000 } else { 5000 })
            );
            seen[index as usize - 1] += 1;
            assert_eq!(checkpoint::list(&disk, dir).unwrap(), ["a"]);
            checkpoint::write(&disk, dir, "a", &covers(3), b"again").unwrap();
        }
    }
    assert!(seen[0] > 50 && seen[1] > 50, "{seen:?}");
}

#[test]
fn failed_write_keeps_old_checkpoint_and_removes_temporary_file() {
    let (disk, dir) = (SimDisk::new(), Path::new("j"));
    checkpoint::write(&disk, dir, "a", &covers(1), b"old").unwrap();
    for fault in [Fault::Write(ErrorKind::StorageFull), Fault::Sync] {
        disk.fail(1, fault);
        checkpoint::write(&disk, dir, "a", &covers(2), b"new").unwrap_err();
        assert_eq!(disk.list(dir).unwrap(), ["a.checkpoint"]);
        let read = checkpoint::read(&disk, dir, "a").unwrap().unwrap();
        assert_eq!(read.covers, covers(1));
    }
}

#[test]
fn every_flipped_bit_and_truncation_is_detected() {
    let disk = SimDisk::new();
    let dir = Path::new("j");
    checkpoint::write(&disk, dir, "a", &covers(1), b"a few bytes").unwrap();
    let path = dir.join("a.checkpoint");
    let whole = disk.content(&path).unwrap();
    for bit in 0..whole.len() * 8 {
        let mut bytes = whole.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        let error = checkpoint::decode(Bytes::from(bytes), &path).unwrap_err();
        assert!(error.to_string().contains("a.checkpoint"), "{error}");
    }
    for len in 0..whole.len() {
        let bytes = Bytes::copy_from_slice(&whole[..len]);
        assert!(checkpoint::decode(bytes, &path).is_err(), "cut at {len}");
    }
}

#[test]
fn reserved_header_bytes_must_be_zero() {
    let disk = SimDisk::new();
    checkpoint::write(&disk, Path::new("j"), "a", &covers(1), b"state").unwrap();
    let path = Path::new("j/a.checkpoint");
    for at in (12..16).chain(44..48) {
        let mut bytes = disk.content(path).unwrap();
        bytes[at] = 1;
        let crc = crc32c::crc32c(&bytes[..76]);
        bytes[76..80].copy_from_slice(&crc.to_le_bytes());
        let error = checkpoint::decode(Bytes::from(bytes), path).unwrap_err();
        assert!(error.to_string().contains("reserved bytes"), "{error}");
    }
}
