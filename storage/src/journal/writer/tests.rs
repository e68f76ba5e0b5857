//! Tests of background syncs. They play the sync thread, so a sync lasts until they end it.

use leveret_bytes::GroupId;

use super::*;
use crate::Journal;
use crate::disk::sim::SimDisk;
use crate::journal::config::JournalConfig;

/// Writes a record whose caller waits for the write, or with `sync` for the sync. Returns its end.
fn write(journal: &Journal, bytes: u32, sync: bool) -> Location {
    let payload = vec![7; bytes as usize].into();
    journal
        .append(RecordKind::Entry, 0, GroupId(1), 1, 0, payload, sync)
        .unwrap();
    journal.write_soon();
    journal.writer.lock().step(&journal.shared, false);
    journal.end()
}

/// A journal whose only record is being synced in the background.
fn syncing_journal() -> Arc<Journal> {
    let mut config = JournalConfig::new("j");
    config.segment_size_bytes = 2 * EARLY_SYNC_BYTES;
    let (disk, events) = (Arc::new(SimDisk::new()), Box::new(|_| {}));
    let opened = Journal::open_manual(config, disk, events, Location::ZERO, &mut |_| Ok(()));
    let journal = opened.unwrap().0;
    journal.writer.lock().threaded = true;
    write(&journal, EARLY_SYNC_BYTES, false);
    assert!(journal.writer.lock().syncing.is_some());
    journal
}

#[test]
fn records_are_written_during_a_sync_and_need_the_next_one() {
    let journal = syncing_journal();
    let (before, first) = (journal.durable(), journal.end());
    let second = write(&journal, 10, true);
    assert_eq!((journal.written(), journal.durable()), (second, before));
    assert!(
        !journal.step(false),
        "the writer sleeps until the sync ends"
    );
    journal.writer.lock().fast_syncs = FAST_SYNCS_MIN;
    journal.shared.background_sync.finish(Ok(Duration::ZERO));
    assert!(
        journal
            .writer
            .lock()
            .collect_sync(&journal.shared, false)
            .is_ok()
    );
    assert_eq!(journal.durable(), first);
    assert_eq!(journal.writer.lock().durable_units_end(), first);
    journal.step(false);
    assert_eq!(journal.durable(), second);
}

#[test]
fn small_sync_on_a_slow_disk_delays_no_write() {
    let journal = syncing_journal();
    journal.writer.lock().fast_syncs = FAST_SYNCS_MIN;
    journal.shared.background_sync.finish(Ok(SLOW_SYNC));
    let durable = journal.end();
    write(&journal, 10, true);
    let end = write(&journal, 10, false);
    assert_eq!((journal.written(), journal.durable()), (end, durable));
}

#[test]
fn sync_of_a_millisecond_is_slow_only_if_a_write_has_waited() {
    let journal = syncing_journal();
    let mut writer = journal.writer.lock();
    writer.count_sync(&journal.shared, Duration::ZERO);
    writer.fast_syncs = FAST_SYNCS_MIN;
    for (has_waited, fast_syncs) in [(false, FAST_SYNCS_MIN + 1), (true, 0), (false, 1)] {
        if has_waited {
            journal.shared.tail.lock().want_write();
        }
        writer.count_sync(&journal.shared, Duration::from_millis(1));
        assert_eq!(writer.fast_syncs, fast_syncs);
    }
}

#[test]
fn failed_background_sync_is_not_hidden_by_a_later_sync() {
    // The larger record starts a new segment.
    for bytes in [10, EARLY_SYNC_BYTES] {
        let journal = syncing_journal();
        let before = journal.durable();
        journal
            .shared
            .background_sync
            .finish(Err(io::Error::other("broken")));
        let end = write(&journal, bytes, true);
        assert!(journal.wait_durable(end).is_err());
        assert_eq!(journal.durable(), before);
    }
}
