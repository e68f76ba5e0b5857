use std::path::Path;

use leveret_bytes::{Location, QueueId};
use leveret_queue::Seq;

use super::{Arc, LocatorBuilder};
use crate::reader::piece::{Mode, Wanted};
use crate::reader::tests::{GROUP, OTHER_QUEUE, QUEUE, Writer};
use crate::reader::{Reader, Shared};

const RECORDS: usize = 20;

/// A journal in which `QUEUE` has two small messages in each record, with its locator files.
fn interleaved() -> (Writer, Reader, Vec<Location>) {
    let mut writer = Writer::with_segments(1280 << 10);
    let record = [(QUEUE, 100), (OTHER_QUEUE, 60_000), (QUEUE, 7)];
    let records = Vec::from_iter((0..RECORDS).map(|_| writer.write(GROUP, &record)));
    writer.seal();
    let reader = writer.reader();
    let mut builder = LocatorBuilder::new(Arc::clone(&reader.shared.locators[0]), false);
    while builder.is_behind() {
        builder.build_next();
    }
    (writer, reader, records)
}

/// The number, record and body length of a queue's messages from `first` on, and the bytes examined.
fn read(
    shared: &Shared,
    (queue, first): (QueueId, Seq),
    from: Location,
) -> (Vec<(Seq, Location, u32)>, usize) {
    let wanted = Wanted {
        group: Some(GROUP),
        queue,
        seqs: first..2 * RECORDS as Seq + 1,
        from,
    };
    (0..2).for_each(|_| shared.cache.lock().sweep());
    let mut out = Vec::new();
    let walked = shared.walk(&wanted, Mode::Blocking, (usize::MAX, usize::MAX), &mut out);
    assert!(
        out.iter()
            .all(|m| m.message.body().iter().all(|b| *b == queue.0 as u8))
    );
    let found = out
        .iter()
        .map(|m| (m.seq, m.location, m.message.body_len()));
    (found.collect(), walked.expect("read").examined)
}

fn file_of(reader: &Reader, at: Location) -> Option<std::path::PathBuf> {
    let stretch = reader.shared.locators[0].stretch_at(at)?;
    Some(Path::new("data").join(stretch.name()))
}

#[test]
fn interleaved_queue_gets_the_messages_of_a_walk_without_reading_the_others() {
    let (writer, reader, records) = interleaved();
    let walking = writer.reader();
    for (first, from) in [(1, records[0]), (8, records[0]), (8, records[3])] {
        let (located, examined) = read(&reader.shared, (QUEUE, first), from);
        let (walked, walk_examined) = read(&walking.shared, (QUEUE, first), from);
        assert_eq!(located.len(), 2 * RECORDS + 1 - first as usize);
        assert_eq!(located, walked);
        assert!(examined * 10 < walk_examined, "{examined} {walk_examined}");
    }
    assert!(!reader.shared.locators[0].lists(OTHER_QUEUE, records[0]));
    let dense = read(&reader.shared, (OTHER_QUEUE, 1), records[0]);
    assert_eq!(dense.0.len(), RECORDS);
}

#[test]
fn damaged_locator_file_changes_no_result() {
    let (writer, reader, records) = interleaved();
    let path = file_of(&reader, records[0]).expect("a file");
    let whole = writer.disk.content(&path).expect("written");
    let (expected, _) = read(&reader.shared, (QUEUE, 31), records[15]);
    for at in (0..whole.len()).step_by(37) {
        let mut flipped = whole.clone();
        flipped[at] ^= 0x10;
        for bytes in [&flipped[..], &whole[..at]] {
            writer.disk.set_content(&path, bytes);
            assert_eq!(read(&reader.shared, (QUEUE, 31), records[15]).0, expected);
        }
    }
    assert!(writer.journal.damage().segments().is_empty());
}

#[test]
fn damaged_message_is_reported_and_not_returned() {
    let (writer, reader, records) = interleaved();
    let segment = Path::new("data/0000000001.journal");
    assert!(
        writer
            .disk
            .flip_bit(segment, (records[2].offset() as usize + 120) * 8)
    );
    let (found, _) = read(&reader.shared, (QUEUE, 1), records[0]);
    let seqs = found.iter().map(|(seq, ..)| *seq);
    assert!(seqs.eq((1..=4).chain(7..=2 * RECORDS as Seq)));
    assert_eq!(writer.journal.damage().segments(), [1]);
}

#[test]
fn files_survive_a_restart_and_go_with_their_segment_or_pager() {
    for is_pager in [false, true] {
        let (writer, reader, records) = interleaved();
        let path = file_of(&reader, records[0]).expect("a file");
        let restarted = writer.reader();
        let locators = Arc::clone(&restarted.shared.locators[0]);
        let mut builder = LocatorBuilder::new(locators, is_pager);
        assert_eq!(file_of(&restarted, records[0]).is_none(), is_pager);
        writer.journal.remove_segment(1).expect("sealed");
        builder.remove_orphans();
        assert_eq!(writer.disk.content(&path), None);
    }
}
