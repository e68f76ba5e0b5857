//! Entry points of fuzz targets in `tests/fuzz`. `cargo test` runs their corpus through them.
//!
//! Each function accepts arbitrary bytes, and panics if the crate violates an invariant.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::{GroupId, Location};

use crate::disk::Disk;
use crate::disk::sim::SimDisk;
use crate::index_file::IndexFile;
use crate::journal::segment::{Identity, SEGMENT_HEADER_BYTES, encode_header, segment_path};
use crate::record::{self, ALIGN_BYTES, FLAG_CONTINUES, FLAG_MORE, HEADER_BYTES};
use crate::{Journal, JournalConfig, JournalError, Record, RecordKind, checkpoint};

const UUID: [u8; 16] = *b"fuzzed journal!!";
const SEGMENT_BYTES: usize = 16 << 10;

/// Parses `data` as records. Parsing must not panic or accept a bad checksum, and a flipped bit
/// must invalidate an accepted record.
pub fn records(data: &[u8]) {
    let seed = record::segment_seed(&UUID, 1);
    for offset in (0..data.len()).step_by(ALIGN_BYTES) {
        let Ok(parsed) = record::parse(data, 1, offset, seed) else {
            continue;
        };
        assert!(parsed.next <= data.len() && parsed.next > offset);
        assert!(record::scan_headers(data, 1, offset..offset + 1, seed).count() == 1);
        let mut damaged = data.to_vec();
        for byte in (offset..parsed.next).step_by(7) {
            damaged[byte] ^= 0x10;
            assert!(
                record::parse(&damaged, 1, offset, seed).is_err(),
                "byte {byte}"
            );
            damaged[byte] ^= 0x10;
        }
    }
}

/// Recovers a journal whose only segment holds `data`.
///
/// The first byte selects the checksums to correct beforehand (bit 0: headers, bit 1: payloads), so
/// that fuzzed fields reach the later checks. Recovery may refuse the journal as damaged. Otherwise
/// the journal must accept an append, and replay all records when it is reopened.
pub fn recovery(data: &[u8]) {
    let Some((mode, data)) = data.split_first() else {
        return;
    };
    let mut file = encode_header(
        &Identity {
            uuid: UUID,
            unsynced: false,
        },
        1,
    );
    file.extend_from_slice(data);
    file.resize(SEGMENT_BYTES, 0);
    repair(&mut file, mode & 1 != 0, mode & 2 != 0);
    let dir = Path::new("j");
    let disk = SimDisk::new();
    disk.set_content(&segment_path(dir, 1), &file);
    let (journal, found) = match open(&disk, dir) {
        Ok(opened) => opened,
        Err(JournalError::Damaged(damage)) => {
            assert!(damage.offset >= u64::from(SEGMENT_HEADER_BYTES));
            return;
        }
        Err(other) => panic!("{other}"),
    };
    let walked: Vec<Record> = journal.walk(Location::ZERO).map_while(Result::ok).collect();
    assert_eq!(without_interrupted_units(walked), found);
    let payload = Bytes::from_static(b"appended");
    let appended = journal.append(RecordKind::Entry, 4, GroupId(2), 3, 4, payload, true);
    let appended = appended
        .ok()
        .filter(|_| journal.wait_durable(journal.end()).is_ok());
    assert!(appended.is_some(), "an opened journal takes appends");
    drop(journal);
    disk.crash(u64::from(*mode));
    match open(&disk, dir) {
        Ok((_, again)) => {
            assert_eq!(again[..found.len()], found[..]);
            assert_eq!(
                again[found.len()..]
                    .iter()
                    .map(|r| r.location)
                    .collect::<Vec<_>>(),
                [appended.unwrap_or_default()]
            );
        }
        Err(error) => panic!("an opened journal opens again: {error}"),
    }
}

/// Removes the units that lack their last record. A walk returns their records, but replay must not.
fn without_interrupted_units(mut records: Vec<Record>) -> Vec<Record> {
    let mut has_rest = false;
    records.reverse();
    records.retain(|record| {
        let flags = record.header.flags;
        let is_complete = flags & FLAG_MORE == 0 || has_rest;
        has_rest = is_complete && flags & FLAG_CONTINUES != 0;
        is_complete
    });
    records.reverse();
    records
}

/// Decodes `data` as a checkpoint. Decoding must not panic, and an accepted checkpoint must encode
/// to the same bytes. A second pass corrects the checksums, so that fuzzed fields reach the later
/// checks.
pub fn checkpoint(data: &[u8]) {
    index_file(data);
    checkpoint_file(data);
    let mut sealed = data.to_vec();
    if let Some((header, state)) = sealed.split_at_mut_checked(checkpoint::HEADER_BYTES) {
        header[72..76].copy_from_slice(&crc32c::crc32c(state).to_le_bytes());
        let crc = crc32c::crc32c(&header[..76]);
        header[76..].copy_from_slice(&crc.to_le_bytes());
        checkpoint_file(&sealed);
    }
}

fn checkpoint_file(data: &[u8]) {
    let (path, dir) = (Path::new("a.checkpoint"), Path::new(""));
    let Ok(found) = checkpoint::decode(Bytes::copy_from_slice(data), path) else {
        return;
    };
    let disk = SimDisk::new();
    let written = checkpoint::write(&disk, dir, "a", &found.covers, &found.data);
    assert!(written.is_ok());
    let bytes = disk.content(path).unwrap_or_default();
    assert_eq!(bytes, data);
}

/// Uses `data` as the blocks of an index file, and as the file itself. Neither may panic, and a
/// file that opens must be readable. After damage to one byte, no read may return a wrong block.
fn index_file(data: &[u8]) {
    let (disk, dir) = (SimDisk::new(), Path::new(""));
    let blocks: Vec<&[u8]> = data.chunks(50).collect();
    let Ok(file) = IndexFile::write(&disk, dir, [0; 16], (GroupId(1), 1), &blocks) else {
        return;
    };
    for (slot, block) in (0..).zip(&blocks) {
        assert!(file.read(slot).is_ok_and(|read| read == *block));
    }
    let path = file.id().path(dir);
    if let (Some(&[low, high, flip]), Some(mut damaged)) = (data.first_chunk(), disk.content(&path))
    {
        let at = usize::from(u16::from_le_bytes([low, high])) % damaged.len();
        damaged[at] ^= flip;
        disk.set_content(&path, &damaged);
        let mut expected = blocks.iter();
        let _ = IndexFile::open(&disk, dir, file.id(), &mut |block| {
            assert_eq!(Some(&block), expected.next());
            true
        });
    }
    disk.set_content(&path, data);
    let mut count = 0;
    let mut accept = |_: &[u8]| {
        count += 1;
        true
    };
    if let Ok(file) = IndexFile::open(&disk, dir, file.id(), &mut accept) {
        assert!((0..count).all(|slot| file.read(slot).is_ok()));
    }
}

fn open(disk: &SimDisk, dir: &Path) -> Result<(Arc<Journal>, Vec<Record>), JournalError> {
    let mut config = JournalConfig::new(dir);
    config.segment_size_bytes = SEGMENT_BYTES as u32;
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut records = Vec::new();
    let (journal, _) = Journal::open_manual(
        config,
        disk,
        Box::new(|_| ()),
        Location::ZERO,
        &mut |record| {
            records.push(record);
            Ok(())
        },
    )?;
    Ok((journal, records))
}

/// Corrects the checksums of consecutive records, starting with the first.
fn repair(file: &mut [u8], headers: bool, payloads: bool) {
    let seed = record::segment_seed(&UUID, 1);
    let mut offset = SEGMENT_HEADER_BYTES as usize;
    while let Some(header) = file.get(offset..offset + HEADER_BYTES) {
        let mut len = [0; 4];
        len.copy_from_slice(&header[8..12]);
        let len = u32::from_le_bytes(len) as usize;
        if header.iter().all(|byte| *byte == 0) {
            return;
        }
        if payloads
            && let Some(payload) = file.get(offset + HEADER_BYTES..offset + HEADER_BYTES + len)
        {
            let crc = record::payload_crc(payload, seed);
            file[offset + 4..offset + 8].copy_from_slice(&crc.to_le_bytes());
        }
        if headers {
            let crc = crc32c::crc32c_append(
                seed ^ offset as u32,
                &file[offset + 4..offset + HEADER_BYTES],
            );
            file[offset..offset + 4].copy_from_slice(&crc.to_le_bytes());
        }
        offset = match offset.checked_add(record::stored_bytes(len)) {
            Some(next) => next,
            None => return,
        };
    }
}
