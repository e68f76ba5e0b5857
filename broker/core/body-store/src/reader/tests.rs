use std::path::Path;
use std::time::Duration;

use leveret_queue::{EntryBuilder, Machine, NewMessage, NoStore, Settings};
use leveret_storage::disk::sim::SimDisk;
use leveret_storage::{JournalConfig, RecordKind};

use super::*;

pub(super) const GROUP: GroupId = GroupId(1);
pub(super) const QUEUE: QueueId = QueueId(1);
pub(super) const OTHER_QUEUE: QueueId = QueueId(2);

pub(super) struct Writer {
    pub journal: Arc<Journal>,
    pub disk: Arc<SimDisk>,
    machine: Machine,
}

impl Writer {
    fn new() -> Writer {
        Writer::with_segments(8 << 20)
    }

    pub fn with_segments(segment_size_bytes: u32) -> Writer {
        let config = JournalConfig {
            segment_size_bytes,
            ..JournalConfig::new(Path::new("data"))
        };
        let disk = Arc::new(SimDisk::new());
        let (events, start) = (Box::new(|_| ()), Location::ZERO);
        let opened = Journal::open(config, disk.clone(), events, start, &mut |_| Ok(()));
        let mut machine = Machine::new(GROUP);
        machine.create(QUEUE, Settings::default(), 0);
        machine.create(OTHER_QUEUE, Settings::default(), 0);
        let journal = opened.expect("an empty journal").0;
        Writer {
            journal,
            disk,
            machine,
        }
    }

    /// Writes one record with a message for each (queue, body size).
    pub fn write(&mut self, group: GroupId, messages: &[(QueueId, usize)]) -> Location {
        let mut entry = EntryBuilder::default();
        for &(queue, size) in messages {
            let message = NewMessage {
                exchange: b"",
                routing_key: b"",
                properties: &[0, 0],
                body: &[&vec![queue.0 as u8; size]],
                persistent: true,
                expiration_ms: None,
                priority: 0,
                time_ms: 0,
            };
            entry.enqueue(&[queue], &message, true);
        }
        let effects = &mut Default::default();
        self.machine.admit(&mut entry, 0, &NoStore, effects);
        let (journal, payload) = (&self.journal, entry.finish(None).to_bytes());
        let at = journal.append(RecordKind::Entry, 0, group, 0, 0, payload, true);
        journal.wait_durable(journal.end()).expect("written");
        at.expect("appended")
    }

    /// Ends the first segment.
    pub fn seal(&mut self) {
        self.journal.abandon_segment(1).expect("sealed");
        assert!(self.write(GROUP.plus(1), &[]).segment() > 1);
    }

    pub fn reader(&self) -> Reader {
        let reader = Reader::new(Arc::clone(&self.journal), Arc::clone(&self.journal));
        reader.start(|| ()).expect("threads");
        reader
    }
}

fn run(first: Seq, count: u32, location: Location) -> Run {
    Run {
        first,
        location,
        count,
        span: 0,
    }
}

/// The sequence numbers that one try returns, and the bytes that it examined.
fn try_read(reader: &Reader, run: Run) -> Result<(Vec<Seq>, u64), StoreError> {
    let mut out = Vec::new();
    let examined = reader.try_read(GROUP, QUEUE, run, &mut out)?;
    let is_intact = |m: &Stored| m.message.body().iter().all(|byte| *byte == QUEUE.0 as u8);
    assert!(out.iter().all(is_intact));
    Ok((out.iter().map(|m| m.seq).collect(), examined))
}

fn read_deferred(reader: &Reader, run: Run) -> Vec<Seq> {
    assert_eq!(try_read(reader, run), Err(StoreError::deferred()));
    loop {
        reader.wait_for(QUEUE, Duration::from_secs(1));
        match try_read(reader, run) {
            Ok((seqs, _)) => return seqs,
            Err(error) => assert!(error.is_deferred()),
        }
    }
}

#[test]
fn record_is_examined_once_for_many_single_reads() {
    let mut writer = Writer::new();
    let at = writer.write(GROUP, &[(QUEUE, 100); 1000]);
    let (reader, mut examined) = (writer.reader(), 0);
    for seq in (1..=1000).rev() {
        let (seqs, bytes) = try_read(&reader, run(seq, 1, at)).expect("cached");
        assert_eq!(seqs, [seq]);
        examined += bytes;
    }
    assert!(examined < 3 * 140 * 1000, "{examined}");
}

#[test]
fn records_of_other_groups_are_not_examined() {
    let mut writer = Writer::new();
    let at = writer.write(GROUP, &[(QUEUE, 100)]);
    writer.write(GROUP.plus(1), &[(OTHER_QUEUE, 60_000)]);
    writer.write(GROUP, &[(QUEUE, 100)]);
    let (seqs, examined) = try_read(&writer.reader(), run(1, 2, at)).expect("cached");
    assert_eq!(seqs, [1, 2]);
    assert!(examined < LOAD_BYTES as u64 + 2000, "{examined}");
}

/// The levels of a priority queue read their messages from the pager in this way.
#[test]
fn slice_has_a_budget_for_few_reads_of_tiny_records() {
    let mut writer = Writer::new();
    let at = writer.write(GROUP, &[(QUEUE, 10)]);
    let (_, examined) = try_read(&writer.reader(), run(1, 1, at)).expect("cached");
    let reads_per_slice = (16 << 20) / examined;
    assert!(reads_per_slice <= 2048, "{reads_per_slice}");
}

#[test]
fn large_record_and_long_walk_are_left_to_the_reader_threads() {
    let mut writer = Writer::new();
    let large = writer.write(GROUP, &[(QUEUE, 5 << 20)]);
    assert_eq!(read_deferred(&writer.reader(), run(1, 1, large)), [1]);
    // A message that is not there gets an answer too.
    assert!(read_deferred(&writer.reader(), run(9, 1, large)).is_empty());

    let mut writer = Writer::new();
    let start = writer.write(GROUP, &[(QUEUE, 1)]);
    for _ in 0..2 {
        writer.write(GROUP, &[(OTHER_QUEUE, 1 << 20)]);
    }
    let end = writer.write(GROUP, &[(QUEUE, 1)]);
    assert_eq!(start.segment(), end.segment());
    assert_eq!(read_deferred(&writer.reader(), run(2, 1, start)), [2]);
}

#[test]
fn read_for_a_queue_is_bounded_in_bytes_and_a_blocking_read_is_whole() {
    let mut writer = Writer::new();
    let at = writer.write(GROUP, &[(QUEUE, 60_000)]);
    for _ in 1..40 {
        writer.write(GROUP, &[(QUEUE, 60_000)]);
    }
    let (reader, mut out) = (writer.reader(), Vec::new());
    let (seqs, _) = try_read(&reader, run(1, 40, at)).expect("cached");
    assert_eq!(seqs, Vec::from_iter(1..=20));
    reader.read(QUEUE, 1..41, at, 40, &mut out).expect("read");
    assert!(out.iter().map(|m| m.seq).eq(1..41));
}

#[test]
fn read_ahead_leaves_nothing_to_examine() {
    let mut writer = Writer::new();
    let mut write = |seq| {
        run(
            seq,
            1,
            writer.write(GROUP, &[(OTHER_QUEUE, 50_000), (QUEUE, 10)]),
        )
    };
    let runs: Vec<Run> = (1..=10).map(&mut write).collect();
    let reader = writer.reader();
    reader.read_ahead(GROUP, QUEUE, runs.clone());
    for run in runs {
        let cache = &reader.shared.cache;
        while cache.lock().get(QUEUE, run.location, false).is_none() {
            std::thread::yield_now();
        }
        let (seqs, examined) = try_read(&reader, run).expect("cached");
        assert_eq!(seqs, [run.first]);
        assert!(examined < 100, "{examined}");
    }
}

#[test]
fn only_a_large_read_is_continued_and_only_for_a_bounded_distance() {
    let mut writer = Writer::new();
    let mut write = |n: u64| run(1 + 64 * n, 64, writer.write(GROUP, &[(QUEUE, 4096); 64]));
    let runs: Vec<Run> = (0..24).map(&mut write).collect();
    // Without reader threads a job runs at once, and no sweep removes its pieces.
    let reader = Reader::new(Arc::clone(&writer.journal), Arc::clone(&writer.journal));
    let read = |run: Run| {
        let (wanted, mut out) = (Wanted::of(GROUP, QUEUE, run), Vec::new());
        let limits = (run.count as usize, usize::MAX);
        let walked = reader.shared.walk(&wanted, Mode::Cached, limits, &mut out);
        assert!(out.iter().map(|m| m.seq).eq(run.first..run.end()));
        reader.continue_read(wanted, &walked.expect("cached"), out.len());
        let mut cache = reader.shared.cache.lock();
        let is_cached = |n: &usize| cache.get(QUEUE, runs[*n].location, false).is_some();
        (0..runs.len()).filter(is_cached).collect::<Vec<_>>()
    };
    assert_eq!(read(run(1, 1, runs[0].location)), [0]);
    assert_eq!(read(run(2, 63, runs[0].location)), [1, 2, 3, 4]);
    assert_eq!(read(runs[1]), [2, 3, 4, 5]);
    assert_eq!(read(runs[8]), [9, 10, 11, 12], "passed pieces are dropped");
    assert_eq!(read(runs[23]), [0usize; 0]);
}
