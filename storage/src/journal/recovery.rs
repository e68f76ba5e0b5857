//! Crash recovery: replays the records, distinguishes a torn tail from damage, and prepares the
//! journal for appends (`FORMAT.md` section 4).
//!
//! The first invalid record ends the journal, unless there is proof that it was durable. The proof
//! is the watermark file, or a later intact header in any segment whose durable location lies past
//! the record.
//!
//! - With proof, the record is damaged. Recovery fails with its file and offset, and changes
//!   nothing.
//! - Without proof, it starts a torn tail of unacknowledged writes. The tail is discarded and
//!   zeroed, so that no part of it can follow a record that is written later.
//!
//! An incomplete unit at the end is discarded entirely, even if it starts in an earlier segment.
//!
//! Intact records without proof of durability are rewritten and then synced. After a failed sync,
//! the kernel may hold pages that are marked clean but never reached the disk.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::Location;

use super::Replay;
use super::config::JournalConfig;
use super::scan::{Scan, Stop, find_proof, load, scan};
use super::segment::{
    Identity, SEGMENT_HEADER_BYTES, Segment, is_spare_name, parse_segment_name, read_header,
    segment_path,
};
use super::supply::{Ready, Supply};
use super::watermark::{read_watermark, sync_watermark};
use crate::disk::{DirLock, Disk, DiskFile};
use crate::error::JournalError;
use crate::record::{FLAG_CONTINUES, FLAG_MORE, Fault, Parsed, Record};
use crate::reserve;

/// The granularity at which the rest of a segment is checked and zeroed.
const BLOCK_BYTES: usize = 4096;
/// The buffer size for rewriting records that are not proven durable.
const REWRITE_BYTES: usize = 1 << 20;

/// The tail that recovery discarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cut {
    /// The segment's file.
    pub path: PathBuf,
    /// The start of the discarded bytes.
    pub location: Location,
    /// Why the journal ends there.
    pub reason: String,
    /// The number of bytes that were zeroed, in blocks of 4096.
    pub bytes: u64,
}

/// The result of recovery.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Segments with records.
    pub segments: usize,
    /// Records passed to the replay callback.
    pub records: u64,
    /// Bytes read, with headers and padding.
    pub bytes: u64,
    /// The location at which appends continue.
    pub end: Location,
    /// Whether the journal was closed cleanly.
    pub clean: bool,
    /// Any nonzero bytes past the end: torn writes, or stale contents of a recycled file.
    pub cut: Option<Cut>,
}

/// The state from which a recovered journal continues.
pub(super) struct Recovered {
    pub report: RecoveryReport,
    pub identity: Identity,
    pub segments: BTreeMap<u32, Arc<Segment>>,
    pub active: Arc<Segment>,
    pub active_file: Arc<dyn DiskFile>,
    pub supply: Supply,
    pub lock: Box<dyn DirLock>,
}

/// A recovery in progress, with the segments that it found.
struct Recovery<'a> {
    config: &'a JournalConfig,
    disk: &'a Arc<dyn Disk>,
    from: Location,
    /// The watermark file says that everything below was durable.
    watermark: Location,
    segments: BTreeMap<u32, Arc<Segment>>,
    report: RecoveryReport,
}

/// Where the records end.
struct End {
    /// The segment in which appends continue. It may not exist yet.
    active: u32,
    offset: usize,
    /// Why the bytes at `offset` are not a record, or `None` if the segment does not exist yet.
    fault: Option<Fault>,
    /// Whether the end is the start of an incomplete unit, which may extend into later segments.
    cut_unit: bool,
    /// The segment and byte range of the last records, which no header proves durable.
    unproven: Option<(u32, usize, usize)>,
}

/// The buffered records of an incomplete unit.
#[derive(Default)]
struct Unit {
    start: Option<Location>,
    parts: Vec<Record>,
}

impl Unit {
    /// Adds the next record and returns those that may be replayed. A unit is held back until its
    /// last record.
    fn take(&mut self, record: Record) -> impl Iterator<Item = Record> {
        let flags = record.header.flags;
        if flags & FLAG_CONTINUES == 0 {
            self.parts.clear();
            self.start = None;
        }
        let complete = flags & FLAG_MORE == 0;
        let (parts, last) = if complete {
            self.start = None;
            (std::mem::take(&mut self.parts), Some(record))
        } else {
            self.start.get_or_insert(record.location);
            self.parts.push(record);
            (Vec::new(), None)
        };
        parts.into_iter().chain(last)
    }
}

pub(super) fn recover(
    config: &JournalConfig,
    disk: &Arc<dyn Disk>,
    from: Location,
    replay: Replay<'_>,
) -> Result<Recovered, JournalError> {
    let dir = &config.dir;
    disk.create_dir_all(dir)
        .map_err(JournalError::io("make directory", dir))?;
    let lock = disk.lock(dir).map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => JournalError::InUse { dir: dir.clone() },
        _ => JournalError::Io {
            action: "lock",
            path: dir.clone(),
            source,
        },
    })?;
    if config.syncs() {
        // A killed process may have left unsynced directory entries, on which new writes will rely.
        disk.sync_dir(dir).map_err(JournalError::io("sync", dir))?;
    }
    let mut names = disk.list(dir).map_err(JournalError::io("list", dir))?;
    if !config.syncs() {
        clear_pager(config, disk, &names)?;
        names.retain(|name| parse_segment_name(name).is_none());
    }
    let (identity, segments) = read_headers(config, disk, &names, from)?;
    let supply = Supply::new(
        Arc::clone(disk),
        dir.clone(),
        identity,
        u64::from(config.segment_size_bytes),
        config.spare_segments_max,
    );
    let report = RecoveryReport::default();
    let mut recovery = Recovery {
        config,
        disk,
        from,
        watermark: read_watermark(&**disk, dir, &identity.uuid).unwrap_or_default(),
        segments,
        report,
    };
    // The proof of damage must survive a power cut, or the next start would discard the records.
    let end = recovery
        .read(replay)
        .inspect_err(|_| sync_watermark(&**disk, dir))?;
    remove_spares(config, disk, &names)?;
    let (active, active_file) = recovery.settle(end, &supply, &identity)?;
    let Recovery {
        segments, report, ..
    } = recovery;
    Ok(Recovered {
        report,
        identity,
        segments,
        active,
        active_file,
        supply,
        lock,
    })
}

/// Removes the segments of an earlier pager. They were never synced, so after a power cut they may
/// hold anything. Fails without removing any if an intact header identifies a durable journal.
fn clear_pager(
    config: &JournalConfig,
    disk: &Arc<dyn Disk>,
    names: &[String],
) -> Result<(), JournalError> {
    let left = || names.iter().filter_map(|name| parse_segment_name(name));
    for id in left() {
        let path = segment_path(&config.dir, id);
        let file = disk.open(&path).map_err(JournalError::io("open", &path))?;
        if let Ok(Identity {
            unsynced: false, ..
        }) = read_header(file.as_ref(), &path, id)
        {
            return Err(JournalError::PolicyMismatch {
                path,
                unsynced: false,
            });
        }
    }
    for id in left() {
        let path = segment_path(&config.dir, id);
        disk.remove(&path)
            .map_err(JournalError::io("remove", &path))?;
    }
    Ok(())
}

/// Reads the header of every segment; all must belong to one journal.
fn read_headers(
    config: &JournalConfig,
    disk: &Arc<dyn Disk>,
    names: &[String],
    from: Location,
) -> Result<(Identity, BTreeMap<u32, Arc<Segment>>), JournalError> {
    let dir = &config.dir;
    let mut identity = None;
    let mut segments = BTreeMap::new();
    let mut damaged = Vec::new();
    for id in names.iter().filter_map(|name| parse_segment_name(name)) {
        let path = segment_path(dir, id);
        let file = disk.open(&path).map_err(JournalError::io("open", &path))?;
        let file_bytes = file.len().map_err(JournalError::io("read", &path))?;
        let found = match read_header(file.as_ref(), &path, id) {
            // Replay does not need this segment, and each of its records has its own checksum.
            Err(_) if id < from.segment() => {
                damaged.push((id, file_bytes));
                continue;
            }
            found => found?,
        };
        if found.unsynced == config.syncs() {
            return Err(JournalError::PolicyMismatch {
                path,
                unsynced: found.unsynced,
            });
        }
        if found != *identity.get_or_insert(found) {
            return Err(JournalError::Foreign { path });
        }
        segments.insert(id, Arc::new(Segment::new(dir, id, file_bytes, &found.uuid)));
    }
    if let Some(identity) = identity {
        for (id, file_bytes) in damaged {
            let segment = Segment::new(dir, id, file_bytes, &identity.uuid);
            let range = segment.damaged_from(0, "the segment header is damaged".into());
            segment.skipped_damage.get_or_init(|| range);
            segments.insert(id, Arc::new(segment));
        }
        return Ok((identity, segments));
    }
    let uuid = config.uuid.map_or_else(random_uuid, Ok);
    let identity = Identity {
        uuid: uuid.map_err(JournalError::io("generate a uuid for", dir))?,
        unsynced: !config.syncs(),
    };
    Ok((identity, segments))
}

/// Draws the uuid of a new journal from the operating system's random source.
fn random_uuid() -> std::io::Result<[u8; 16]> {
    let mut uuid = [0; 16];
    leveret_host::random::fill(&mut uuid)?;
    Ok(uuid)
}

/// Removes the spare files of an earlier run, which may be only partly zero-filled.
fn remove_spares(
    config: &JournalConfig,
    disk: &Arc<dyn Disk>,
    names: &[String],
) -> Result<(), JournalError> {
    for name in names.iter().filter(|name| is_spare_name(name)) {
        let path = config.dir.join(name);
        disk.remove(&path)
            .map_err(JournalError::io("remove", &path))?;
    }
    Ok(())
}

impl Recovery<'_> {
    /// Replays the records and finds their end. Changes nothing on disk.
    fn read(&mut self, replay: Replay<'_>) -> Result<End, JournalError> {
        let mut unit = Unit::default();
        let mut end = self.read_to_end(&mut unit, replay)?;
        // Discard an incomplete last unit. A checkpoint that covers part of a unit would prove it
        // complete.
        if let Some(start) = unit.start.filter(|start| *start >= self.from) {
            let (active, offset) = (start.segment(), start.offset() as usize);
            let unproven = end.unproven.filter(|(id, ..)| *id == active);
            end = End {
                unproven: unproven.map(|(id, from, _)| (id, from, offset)),
                fault: end.fault,
                cut_unit: true,
                active,
                offset,
            };
        }
        Ok(end)
    }

    fn read_to_end(&mut self, unit: &mut Unit, replay: Replay<'_>) -> Result<End, JournalError> {
        let newest = self.segments.keys().next_back().copied().unwrap_or(0);
        let first = self.from.segment().max(1);
        let fresh = newest == 0 && self.from == Location::ZERO;
        let mut end = End {
            active: first,
            offset: SEGMENT_HEADER_BYTES as usize,
            fault: None,
            cut_unit: false,
            unproven: None,
        };
        while let Some(segment) = self.segments.get(&end.active).cloned() {
            let scan = self.read_segment(&segment, unit, replay)?;
            if scan.used {
                // A record in this segment proves all earlier segments durable.
                end.unproven = Some((segment.id, scan.proven, scan.end));
                self.report.segments += 1;
                self.report.clean = scan.marked;
            }
            if let Stop::Bad(fault) = scan.stop {
                self.judge(&segment, &scan, fault)?;
                end.offset = scan.end;
                end.fault = Some(fault);
                return Ok(end);
            }
            segment.seal(scan.end as u32);
            end.active = end.active.saturating_add(1);
        }
        // The successor of a sealed last segment may not have been created yet.
        let follows = end.active > first && end.active == newest.saturating_add(1);
        let had_records = self.watermark > Location::new(end.active, SEGMENT_HEADER_BYTES);
        if (follows || fresh) && !had_records {
            return Ok(end);
        }
        let (dir, from, segment) = (self.config.dir.clone(), self.from, end.active);
        Err(JournalError::MissingSegment {
            dir,
            segment,
            from,
            newest,
        })
    }

    fn read_segment(
        &mut self,
        segment: &Arc<Segment>,
        unit: &mut Unit,
        replay: Replay<'_>,
    ) -> Result<Scan, JournalError> {
        let from = self.from;
        let report = &mut self.report;
        let covered = from.offset() as usize * usize::from(segment.id == from.segment());
        scan(segment, &**self.disk, covered, |offset, parsed, bytes| {
            report.bytes += (parsed.next - offset) as u64;
            let location = Location::new(segment.id, offset as u32);
            let next = Location::new(segment.id, parsed.next as u32);
            // `from` must be a record boundary. The end of a seal is one too.
            if location < from && next > from && from.offset() > SEGMENT_HEADER_BYTES {
                let path = segment.path.clone();
                return Err(JournalError::NotARecordBoundary { path, from });
            }
            if location < from || parsed.header.kind.is_internal() {
                return Ok(());
            }
            for record in unit.take(record_at(location, parsed, bytes)) {
                report.records += 1;
                let location = record.location;
                replay(record).map_err(|source| JournalError::Replay { location, source })?;
            }
            Ok(())
        })
    }

    /// Checks that the invalid record at the end of `scan` is a torn tail, and fails if it is
    /// damage.
    fn judge(&self, segment: &Segment, scan: &Scan, fault: Fault) -> Result<(), JournalError> {
        let disk = self.disk.as_ref();
        let refuse = |proof: String| {
            let reason = format!("{fault}, but {proof}");
            Err(JournalError::Damaged(
                segment.damage(scan.end as u64, reason),
            ))
        };
        if let Fault::Kind(_) | Fault::Fields = fault {
            return refuse("the header's checksum is good".into());
        }
        if segment.is_cut_off(scan.end, fault == Fault::Length) {
            return refuse("the file was truncated".into());
        }
        if let Some(at) = find_proof(segment, &scan.bytes, disk, scan.end, Some(scan.end))? {
            return refuse(format!(
                "the record at offset {at} was written when this was durable"
            ));
        }
        for later in self
            .segments
            .range(segment.id.saturating_add(1)..)
            .map(|(_, later)| later)
        {
            let scan = super::scan::whole(later, disk)?;
            let start = SEGMENT_HEADER_BYTES as usize;
            if find_proof(later, &scan, disk, start, None)?.is_some() {
                return refuse(format!(
                    "segment {} was begun when this was durable",
                    later.id
                ));
            }
        }
        let end = Location::new(segment.id, scan.end as u32);
        if self.from > end && self.from.offset() > SEGMENT_HEADER_BYTES {
            let (dir, from) = (self.config.dir.clone(), self.from);
            return Err(JournalError::ReplayBeyondEnd { dir, from, end });
        }
        if self.watermark > end {
            return refuse(format!("the journal was durable up to {}", self.watermark));
        }
        Ok(())
    }

    /// Makes the replayed records durable and zeroes the bytes after them. Returns the active
    /// segment.
    fn settle(
        &mut self,
        end: End,
        supply: &Supply,
        identity: &Identity,
    ) -> Result<(Arc<Segment>, Arc<dyn DiskFile>), JournalError> {
        if let Some((id, start, stop)) = end.unproven
            && let Some(segment) = self.segments.get(&id)
        {
            rewrite(self.disk.as_ref(), segment, start, stop)?;
        }
        if end.cut_unit {
            self.wipe_behind(end.active)?;
        }
        let location = Location::new(end.active, end.offset as u32);
        self.report.end = location;
        self.settle_ahead(end.active, supply)?;
        let Some(segment) = self.segments.get(&end.active).cloned() else {
            let dir = &self.config.dir;
            let ready = supply
                .prepare_first(end.active)
                .map_err(JournalError::io("make a segment in", dir))?;
            let segment = Arc::new(Segment::new(
                dir,
                end.active,
                ready.file_bytes,
                &identity.uuid,
            ));
            self.segments.insert(end.active, Arc::clone(&segment));
            return Ok((segment, ready.file));
        };
        let (file, zeroed) = zero_rest(self.disk.as_ref(), &segment, end.offset)?;
        if zeroed > 0 {
            let reason = match end.fault {
                _ if end.cut_unit => "a unit of records is not complete".into(),
                Some(fault) => fault.to_string(),
                None => String::new(),
            };
            self.report.cut = Some(Cut {
                path: segment_path(&self.config.dir, end.active),
                location,
                reason,
                bytes: zeroed,
            });
        }
        Ok((segment, file))
    }

    /// Zeroes the segments after `active`, which hold the rest of a discarded unit, and marks
    /// `active` as unsealed. The last segment is zeroed first, because records in a later segment
    /// prove the earlier ones durable.
    fn wipe_behind(&mut self, active: u32) -> Result<(), JournalError> {
        let behind = (Bound::Excluded(active), Bound::Unbounded);
        for (_, segment) in self.segments.range(behind).rev() {
            zero_rest(self.disk.as_ref(), segment, SEGMENT_HEADER_BYTES as usize)?;
            segment.seal(0);
        }
        if let Some(segment) = self.segments.get(&active) {
            segment.seal(0);
        }
        Ok(())
    }

    /// Reuses the next segment if an earlier run preallocated it, and removes all other later ones.
    fn settle_ahead(&mut self, active: u32, supply: &Supply) -> Result<(), JournalError> {
        let next = active.saturating_add(1);
        let ahead = self.segments.split_off(&next);
        let size = u64::from(self.config.segment_size_bytes);
        let mut ready = None;
        for (id, segment) in ahead {
            let path = &segment.path;
            if id == next && segment.file_bytes == size && next > active {
                let file = self
                    .disk
                    .open(path)
                    .map_err(JournalError::io("open", path))?;
                ready = Some(Ready {
                    id,
                    file,
                    file_bytes: size,
                    recycled: false,
                });
            } else {
                self.disk
                    .remove(path)
                    .map_err(JournalError::io("remove", path))?;
            }
        }
        match ready {
            Some(ready) => supply.put_ready(ready),
            None => supply.want(next),
        }
        Ok(())
    }
}

fn record_at(location: Location, parsed: &Parsed, bytes: &Bytes) -> Record {
    let end = parsed.payload_start + parsed.header.len as usize;
    Record {
        header: parsed.header,
        location,
        payload: bytes.slice(parsed.payload_start..end),
    }
}

/// Rewrites a range of a segment in place, and syncs the file.
fn rewrite(
    disk: &dyn Disk,
    segment: &Segment,
    start: usize,
    stop: usize,
) -> Result<(), JournalError> {
    let path = &segment.path;
    let file = disk.open(path).map_err(JournalError::io("open", path))?;
    let mut buffer = vec![0; REWRITE_BYTES.min(stop.saturating_sub(start))];
    let mut at = start;
    while at < stop {
        let len = buffer.len().min(stop - at);
        let Some(part) = buffer.get_mut(..len) else {
            break;
        };
        file.read_exact_at(part, at as u64)
            .map_err(|source| JournalError::Unreadable {
                path: path.clone(),
                offset: at as u64,
                source,
            })?;
        let write = || file.write_all_at(&mut [IoSlice::new(part)], at as u64);
        reserve::retry(disk, path.parent().unwrap_or(path), write)
            .map_err(JournalError::io("write", path))?;
        at += len;
    }
    file.sync_data().map_err(JournalError::io("sync", path))
}

/// Zeroes and syncs the nonzero or unreadable blocks from `offset` to the end of the segment.
/// Returns the file and the number of bytes zeroed.
fn zero_rest(
    disk: &dyn Disk,
    segment: &Segment,
    offset: usize,
) -> Result<(Arc<dyn DiskFile>, u64), JournalError> {
    let path = &segment.path;
    let file = disk.open(path).map_err(JournalError::io("open", path))?;
    let mut stretches = Vec::new();
    let bytes = super::scan::whole(segment, disk)?;
    let readable = load(segment, disk, offset..bytes.len())?;
    let mut at = offset;
    while at < bytes.len() {
        let end = bytes.len().min((at / BLOCK_BYTES + 1) * BLOCK_BYTES);
        let is_readable = readable.iter().any(|part| part.contains(&at));
        if !is_readable
            || bytes
                .get(at..end)
                .is_some_and(|block| block.iter().any(|byte| *byte != 0))
        {
            match stretches.last_mut() {
                Some((_, last)) if *last == at => *last = end,
                _ => stretches.push((at, end)),
            }
        }
        at = end;
    }
    drop(bytes);
    let _ = segment.advise(disk, 0..usize::MAX, crate::disk::Advice::DontNeed);
    let mut zeroed = 0;
    for (start, end) in stretches {
        let write = || super::supply::fill(file.as_ref(), start as u64, end as u64, &mut || false);
        reserve::retry(disk, path.parent().unwrap_or(path), write)
            .map_err(JournalError::io("zero the end of", path))?;
        zeroed += (end - start) as u64;
    }
    Ok((file, zeroed))
}
