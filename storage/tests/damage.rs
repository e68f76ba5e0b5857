//! Tests of corruption. Damage to durable bytes is reported by file and offset. Damage to other
//! bytes counts as a torn tail.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::{GroupId, Location};
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::SimDisk;
use leveret_storage::{JournalError, RecordKind, SyncPolicy};

use crate::common::*;

/// A journal that was synced batch by batch and then lost power.
struct Made {
    disk: SimDisk,
    kept: Vec<Kept>,
    /// The end of the records that a later header proves durable.
    proven: Location,
}

fn make(groups: u64, recycled: bool) -> Made {
    let disk = SimDisk::new();
    let opened = open_sim(&disk, Location::ZERO).unwrap();
    let journal = &opened.journal;
    let mut kept = Vec::new();
    let mut proven = Location::ZERO;
    for group in 0..groups {
        proven = journal.durable();
        for n in 0..4 {
            let number = group * 4 + n;
            kept.push(append(journal, number, (number as usize * 37) % 900, n == 3).unwrap());
        }
        journal.step(false);
        assert_eq!(journal.durable(), kept.last().unwrap().end());
        let segments = journal.segments();
        if recycled && segments.len() > 4 {
            journal.remove_segment(segments[0].id).unwrap();
            kept.retain(|record| record.location.segment() > segments[0].id);
        }
    }
    drop(opened);
    disk.crash(0);
    let made = Made { disk, kept, proven };
    let from = made.kept[0].location;
    assert_eq!(
        open_sim(&copy(&made.disk), from).unwrap().records,
        made.kept
    );
    made
}

fn copy(disk: &SimDisk) -> SimDisk {
    use leveret_storage::disk::Disk;
    let copy = SimDisk::new();
    for name in disk.list(Path::new("j")).unwrap() {
        let path = Path::new("j").join(name);
        copy.set_content(&path, &disk.content(&path).unwrap());
    }
    copy
}

fn file(id: u32) -> PathBuf {
    segment_file(Path::new("j"), id)
}

/// Asserts that opening fails with damage and changes no segment. Returns the damage.
fn refusal(disk: &SimDisk, from: Location) -> (PathBuf, u64, String) {
    let before: Vec<_> = (1..80).map(|id| disk.content(&file(id))).collect();
    match open_sim(disk, from).err() {
        Some(JournalError::Damaged(damage)) => {
            let after: Vec<_> = (1..80).map(|id| disk.content(&file(id))).collect();
            assert_eq!(before, after, "a refused journal was changed");
            (damage.path, damage.offset, damage.reason)
        }
        other => panic!("expected damage, got {:?}", other.map(|e| e.to_string())),
    }
}

/// Flips random bits in durable records, and checks that each error names the affected record.
fn flip_everywhere(recycled: bool, flips: usize) {
    let made = make(if recycled { 150 } else { 60 }, recycled);
    let from = made.kept[0].location;
    let mut random = 0x1234_5678_u64;
    let mut next = |bound: u64| {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % bound
    };
    let durable: Vec<&Kept> = made
        .kept
        .iter()
        .filter(|r| r.end() <= made.proven)
        .collect();
    assert!(durable.len() > 60);
    for _ in 0..flips {
        let hit = durable[next(durable.len() as u64) as usize];
        let (start, end) = (hit.location.offset(), hit.end().offset());
        // Half of the flips in headers, where a length or a checksum is hit.
        let span = if next(2) == 0 { 40 } else { end - start };
        let bit = u64::from(start) * 8 + next(u64::from(span) * 8);
        let disk = copy(&made.disk);
        assert!(disk.flip_bit(&file(hit.location.segment()), bit as usize));
        let (path, offset, reason) = refusal(&disk, from);
        assert_eq!(
            (path, offset),
            (file(hit.location.segment()), u64::from(start)),
            "{reason}"
        );
    }
}

#[test]
fn a_flipped_bit_in_durable_data_is_refused_by_file_and_offset() {
    flip_everywhere(false, 400);
}

#[test]
fn a_flipped_bit_in_a_recycled_journal_is_refused_by_file_and_offset() {
    flip_everywhere(true, 200);
}

#[test]
fn flipped_bit_in_the_last_batch_counts_as_a_torn_tail() {
    let made = make(30, false);
    let last = made.kept.last().unwrap();
    for hit in made
        .kept
        .iter()
        .filter(|record| record.location >= made.proven)
    {
        let disk = copy(&made.disk);
        assert!(disk.flip_bit(
            &file(hit.location.segment()),
            hit.location.offset() as usize * 8 + 70
        ));
        let opened = open_sim(&disk, Location::ZERO).unwrap();
        let cut = opened.report.cut.unwrap();
        assert_eq!(cut.location, hit.location);
        assert!(cut.path.ends_with(file(hit.location.segment())));
        assert!(!opened.records.contains(last) && opened.records.len() + 4 >= made.kept.len());
        assert_eq!(opened.records[..], made.kept[..opened.records.len()]);
    }
}

#[test]
fn clean_close_proves_the_last_record_durable() {
    let disk = SimDisk::new();
    let opened = open_sim(&disk, Location::ZERO).unwrap();
    let kept = append(&opened.journal, 1, 100, true).unwrap();
    opened.journal.close();
    drop(opened);
    disk.crash(0);
    assert!(disk.flip_bit(&file(1), kept.location.offset() as usize * 8 + 400));
    assert_eq!(
        refusal(&disk, Location::ZERO).1,
        u64::from(kept.location.offset())
    );
}

#[test]
fn a_lost_sector_in_durable_data_is_refused() {
    let made = make(40, false);
    for id in 1..4 {
        let disk = copy(&made.disk);
        let mut content = disk.content(&file(id)).unwrap();
        content[6144..6656].fill(0);
        disk.set_content(&file(id), &content);
        let first = made
            .kept
            .iter()
            .find(|record| record.end() > Location::new(id, 6144))
            .unwrap();
        let (path, offset, _) = refusal(&disk, Location::ZERO);
        assert_eq!(
            (path, offset),
            (file(id), u64::from(first.location.offset()))
        );
    }
}

#[test]
fn damage_at_a_seal_is_refused() {
    let made = make(60, false);
    let last = made
        .kept
        .iter()
        .rfind(|record| record.location.segment() == 2)
        .unwrap();
    let disk = copy(&made.disk);
    assert!(disk.flip_bit(&file(2), last.end().offset() as usize * 8 + 99));
    let (path, offset, _) = refusal(&disk, Location::ZERO);
    assert_eq!((path, offset), (file(2), u64::from(last.end().offset())));
}

#[test]
fn damage_before_the_start_of_replay_is_found_by_the_scrub() {
    let made = make(60, false);
    let hit = made
        .kept
        .iter()
        .find(|record| record.location.segment() == 1)
        .unwrap();
    let disk = copy(&made.disk);
    assert!(disk.flip_bit(&file(1), hit.location.offset() as usize * 8 + 12));
    let opened = open_sim(&disk, Location::new(3, 0)).unwrap();
    opened.journal.verify(2).unwrap();
    match opened.journal.verify(1) {
        Err(JournalError::Damaged(damage)) => {
            assert_eq!(damage.offset, u64::from(hit.location.offset()));
        }
        other => panic!("{other:?}"),
    }
    assert!(opened.journal.read(hit.location).is_err());
    assert!(opened.journal.walk(hit.location).next().unwrap().is_err());
}

#[test]
fn segments_that_are_missing_foreign_or_misnamed_are_refused() {
    let made = make(60, false);
    let open = |change: &dyn Fn(&SimDisk)| {
        use leveret_storage::disk::Disk;
        let disk = copy(&made.disk);
        change(&disk);
        let names = disk.list(Path::new("j")).unwrap();
        let error = open_sim(&disk, Location::ZERO).err().map(|e| e.to_string());
        assert_eq!(names, disk.list(Path::new("j")).unwrap());
        error.unwrap_or_default()
    };
    let remove = |disk: &SimDisk, id| {
        use leveret_storage::disk::Disk;
        disk.remove(&file(id)).unwrap();
    };
    assert!(open(&|disk| remove(disk, 2)).starts_with("segment 2 is missing in j"));
    assert!(open(&|disk| remove(disk, 1)).starts_with("segment 1 is missing in j"));
    let swap = |disk: &SimDisk| disk.set_content(&file(2), &disk.content(&file(3)).unwrap());
    assert!(open(&swap).contains("says segment 3, the name says 2"));
    let foreign = |disk: &SimDisk| {
        let mut content = disk.content(&file(2)).unwrap();
        content[..4096].copy_from_slice(&format::segment_header(&[9; 16], 2, 1));
        disk.set_content(&file(2), &content);
    };
    assert_eq!(
        open(&foreign),
        "j/0000000002.journal belongs to another journal"
    );
    let newer = |disk: &SimDisk| {
        let mut content = disk.content(&file(2)).unwrap();
        content[..4096].copy_from_slice(&format::segment_header(&UUID, 2, 7));
        disk.set_content(&file(2), &content);
    };
    let expected =
        "j/0000000002.journal has journal format 7, this version of leveret reads format 1";
    assert_eq!(open(&newer), expected);
    for bit in [
        0,
        70,
        8 * 13,
        8 * 20,
        8 * 33,
        8 * 40,
        8 * 62,
        8 * 100,
        8 * 4095,
    ] {
        let error = open(&|disk| assert!(disk.flip_bit(&file(2), bit)));
        assert!(error.contains("0000000002.journal"), "bit {bit}: {error}");
    }
    let short = |disk: &SimDisk| {
        let content = disk.content(&file(2)).unwrap();
        disk.set_content(&file(2), &content[..8000]);
    };
    assert!(open(&short).starts_with("damage in j/0000000002.journal at offset"));
}

#[test]
fn an_unknown_kind_is_refused_even_at_the_end() {
    let disk = SimDisk::new();
    let opened = open_sim(&disk, Location::ZERO).unwrap();
    let kept = append(&opened.journal, 1, 100, true).unwrap();
    opened.journal.step(false);
    drop(opened);
    let place = kept.end().offset();
    let unknown = Kept {
        location: kept.end(),
        payload: Bytes::from_static(b"new"),
        ..kept
    };
    let bytes = format::record(format::seed(&UUID, 1), place, place, 200, &unknown);
    let mut content = disk.content(&file(1)).unwrap();
    content[place as usize..][..bytes.len()].copy_from_slice(&bytes);
    disk.set_content(&file(1), &content);
    disk.crash(0);
    let (path, offset, reason) = refusal(&disk, Location::ZERO);
    assert_eq!((path, offset), (file(1), u64::from(place)));
    assert!(reason.starts_with("unknown record kind 200"), "{reason}");
}

#[test]
fn record_inside_a_payload_does_not_prove_durability() {
    // A payload in the torn tail contains a whole record, which is invalid at that offset.
    let disk = SimDisk::new();
    let opened = open_sim(&disk, Location::ZERO).unwrap();
    let first = append(&opened.journal, 1, 100, true).unwrap();
    opened.journal.step(false);
    let content = disk.content(&file(1)).unwrap();
    let stolen = Bytes::copy_from_slice(&content[4096..first.end().offset() as usize]);
    let carrier = opened
        .journal
        .append(RecordKind::Entry, 0, GroupId(0), 0, 0, stolen, true)
        .unwrap();
    opened.journal.step(false);
    drop(opened);
    assert!(disk.flip_bit(&file(1), carrier.offset() as usize * 8));
    disk.crash(0);
    let opened = open_sim(&disk, Location::ZERO).unwrap();
    assert_eq!(opened.records, [first]);
    assert_eq!(opened.report.end, carrier);
}

#[test]
fn replay_cannot_start_past_the_end_or_inside_a_record() {
    let made = make(10, false);
    let end = made.kept.last().unwrap().end();
    let open = |from| {
        open_sim(&copy(&made.disk), from)
            .err()
            .map(|e| e.to_string())
    };
    assert_eq!(open(end), None);
    let past = open(Location::new(end.segment(), end.offset() + 8)).unwrap();
    assert!(past.contains("but the journal in j ends at"), "{past}");
    let inside = open(Location::new(1, 4096 + 8)).unwrap();
    assert!(
        inside.contains("inside a record of j/0000000001.journal"),
        "{inside}"
    );
    assert!(
        open(Location::new(50, 0))
            .unwrap()
            .starts_with("segment 50 is missing")
    );
}

/// A pager's files are never synced, so after a power cut they may hold anything. They are not
/// needed.
#[test]
fn pager_ignores_corrupt_files_of_the_previous_run() {
    let sim = SimDisk::new();
    let disk: Arc<dyn Disk> = Arc::new(sim.clone());
    let mut config = config(Path::new("pager"));
    config.sync = SyncPolicy::Never;
    let path = segment_file(Path::new("pager"), 1);
    for rest in [&[0; 8192][..], b"", b"short", &[0xA5; 8192]] {
        sim.set_content(&path, rest);
        let opened = open_as(&config, &disk, Location::ZERO, false).unwrap();
        append(&opened.journal, 1, 100, true).unwrap();
    }
}

/// One kind of damage to the file of a segment. Returns the bytes that it affects.
fn injure(disk: &SimDisk, id: u32, kind: usize, at: usize) -> std::ops::Range<usize> {
    use leveret_storage::disk::Disk;
    let mut content = disk.content(&file(id)).unwrap();
    let affected = match kind {
        0 => {
            content[at] ^= 4;
            at..at + 1
        }
        1 => {
            let end = content.len().min(at + 700);
            content[at..end].iter_mut().for_each(|byte| *byte = !*byte);
            at..end
        }
        2 => {
            content.truncate(at);
            at..usize::MAX
        }
        3 => {
            disk.remove(&file(id)).unwrap();
            return 0..usize::MAX;
        }
        _ => {
            disk.set_unreadable(&file(id), at / 4096 * 4096..at / 4096 * 4096 + 4096);
            return at / 4096 * 4096..at / 4096 * 4096 + 4096;
        }
    };
    disk.set_content(&file(id), &content);
    affected
}

/// The records that `injure` left whole.
fn spared(made: &Made, id: u32, affected: &std::ops::Range<usize>) -> Vec<Kept> {
    let is_hit = |record: &Kept| {
        record.location.segment() == id
            && (record.location.offset() as usize) < affected.end
            && affected.start < record.end().offset() as usize
    };
    made.kept.iter().filter(|r| !is_hit(r)).cloned().collect()
}

#[test]
fn a_walk_skips_exactly_the_damaged_records_and_reports_them() {
    let made = make(60, false);
    for (kind, at) in (0..5).flat_map(|kind| (4096..9000).step_by(331).map(move |at| (kind, at))) {
        let disk = copy(&made.disk);
        let journal = open_sim(&disk, Location::ZERO).unwrap().journal;
        let held = journal.read(Location::new(2, 4096)).unwrap();
        let affected = injure(&disk, 2, kind, at);
        let walk = journal.walk(Location::ZERO).skipping_damage();
        let walked: Vec<Kept> = walk.map(|record| record.unwrap().into()).collect();
        assert_eq!(walked, spared(&made, 2, &affected), "{kind} at {at}");
        assert!(made.kept.contains(&held.into()));
        let reported = journal.damage().take_new();
        assert_eq!(reported.len(), 1);
        assert_eq!(reported[0].damage.path, file(2));
        assert_eq!(reported[0].is_io_error, kind == 4);
        assert!(journal.walk(Location::ZERO).any(|record| record.is_err()));
        assert_eq!(journal.damage().take_new(), [], "reported once");
    }
}

#[test]
fn damage_that_checkpoints_cover_does_not_refuse_the_start() {
    let made = make(60, false);
    let from = made.kept.iter().rfind(|r| r.location.segment() == 2);
    let from = from.unwrap().location;
    let later = made.kept.iter().filter(|record| record.location >= from);
    let later: Vec<Kept> = later.cloned().collect();
    let older = (0..4).flat_map(|kind| [(1, kind, 9), (1, kind, 5000)]);
    for (id, kind, at) in older.chain([(2, 0, 4100), (2, 0, 4137), (2, 1, 5000)]) {
        let disk = copy(&made.disk);
        injure(&disk, id, kind, at);
        let opened = open_sim(&disk, from).unwrap();
        assert_eq!(opened.records, later, "{kind} at {id}:{at}");
        if id == 2 || at == 9 && kind != 3 {
            assert_eq!(opened.journal.damage().segments(), [id]);
        }
    }
}

#[test]
fn a_patched_journal_opens_with_all_intact_records() {
    use leveret_storage::offline::{Covered, survey};
    let made = make(60, false);
    let last = made.kept.last().unwrap();
    let from = made
        .kept
        .iter()
        .filter(|r| r.location.segment() == 2)
        .nth(3);
    let covered = Covered {
        uuid: Some(UUID),
        from: from.unwrap().location,
        end: last.end(),
    };
    let whole = survey(&made.disk, Path::new("j"), covered).unwrap();
    assert_eq!(whole.damage, []);
    let places = [20, 4100, 4200, 5000, 8000].map(|at| (2, at)).into_iter();
    let places = places.chain([(3, 6000), (last.location.segment(), 4100)]);
    for (id, at, kind) in places.flat_map(|(id, at)| (0..4).map(move |kind| (id, at, kind))) {
        let disk = copy(&made.disk);
        let mut expected = spared(&made, id, &injure(&disk, id, kind, at));
        expected.retain(|record| record.location >= covered.from);
        let found = survey(&disk, Path::new("j"), covered).unwrap();
        assert!(!found.damage.is_empty(), "{kind} at {id}:{at}");
        found.patch().unwrap();
        disk.crash(0);
        let mut opened = open_sim(&disk, covered.from).unwrap();
        opened.records.retain(|record| record.group != GroupId::MAX);
        assert_eq!(opened.records, expected, "{kind} at {id}:{at}");
        assert!(opened.report.end >= covered.end);
    }
}

/// `leveret check` does not list the intact records as lost.
#[test]
fn a_patch_keeps_the_intact_records_of_a_unit_whose_end_is_missing() {
    use leveret_storage::offline::{Covered, survey};
    let whole = SimDisk::new();
    let journal = open_sim(&whole, Location::ZERO).unwrap().journal;
    let mut kept: Vec<Kept> = Vec::new();
    while kept.last().is_none_or(|last| last.location.segment() < 4) {
        // Only the second segment ends with a whole unit.
        let lengths = vec![900; if kept.len() == 20 { 4 } else { 5 }];
        kept.extend(append_unit(&journal, kept.len() as u64, &lengths, true).unwrap());
        journal.step(false);
    }
    drop(journal);
    let covered = Covered {
        uuid: Some(UUID),
        ..Covered::default()
    };
    let cuts = kept.iter().map(|record| record.location);
    for (cut, is_spare_cut) in cuts.flat_map(|cut| [(cut, false), (cut, true)]) {
        let disk = copy(&whole);
        injure(&disk, cut.segment(), 2, cut.offset() as usize);
        if is_spare_cut {
            disk.set_content(&file(5), &[]);
        }
        let found = survey(&disk, Path::new("j"), covered).unwrap();
        found.patch().unwrap();
        let mut records = open_sim(&disk, Location::ZERO).unwrap().records;
        records.retain(|record| record.group != GroupId::MAX);
        let found = Vec::from_iter(records.iter().map(|record| record.location));
        let all = kept.iter().map(|record| record.location);
        let intact = all.filter(|at| *at < cut || at.segment() > cut.segment());
        assert_eq!(found, Vec::from_iter(intact), "cut at {cut}");
    }
}

#[test]
fn a_truncated_last_segment_is_not_a_torn_tail() {
    let disk = SimDisk::new();
    let opened = open_sim(&disk, Location::ZERO).unwrap();
    append(&opened.journal, 1, 100, true).unwrap();
    let second = append(&opened.journal, 2, 100, true).unwrap();
    opened.journal.step(false);
    drop(opened);
    for cut in [0, 8, 64] {
        let disk = copy(&disk);
        injure(&disk, 1, 2, second.location.offset() as usize + cut);
        assert!(refusal(&disk, Location::ZERO).2.contains("truncated"));
        let found = leveret_storage::offline::survey(&disk, Path::new("j"), Default::default());
        assert_eq!(found.unwrap().damage[0].start, second.location);
    }
}

#[test]
fn records_go_to_a_new_file_after_a_segment_is_abandoned() {
    let disk = SimDisk::new();
    let journal = open_sim(&disk, Location::ZERO).unwrap().journal;
    append(&journal, 1, 100, true).unwrap();
    journal.step(false);
    injure(&disk, 1, 3, 0);
    journal.abandon_segment(1).unwrap();
    let kept = append(&journal, 2, 100, true).unwrap();
    journal.step(false);
    assert_eq!(Kept::from(journal.read(kept.location).unwrap()), kept);
}

#[test]
fn unreadable_block_refuses_the_start_only_if_a_patch_repairs_it() {
    use leveret_storage::offline::{Covered, survey};
    let made = make(4, false);
    let files = (1..9).filter_map(|id| Some((id, made.disk.content(&file(id))?.len())));
    let blocks = files.flat_map(|(id, len)| (0..len).step_by(4096).map(move |at| (id, at)));
    let mut harmless = 0;
    for (id, at) in blocks {
        let disk = copy(&made.disk);
        let expected = spared(&made, id, &injure(&disk, id, 4, at));
        let covered = Covered {
            uuid: Some(UUID),
            ..Covered::default()
        };
        let found = survey(&disk, Path::new("j"), covered).unwrap();
        if expected != made.kept {
            assert!(open_sim(&disk, Location::ZERO).is_err(), "{id}:{at}");
        }
        harmless += usize::from(found.damage.is_empty());
        found.patch().unwrap();
        let opened = open_sim(&disk, Location::ZERO);
        let mut records = opened.unwrap_or_else(|e| panic!("{id}:{at}: {e}")).records;
        records.retain(|record| record.group != GroupId::MAX);
        assert_eq!(records, expected, "{id}:{at}");
    }
    assert!(harmless > 0, "some blocks are behind the last record");
}
