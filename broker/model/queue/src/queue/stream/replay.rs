//! A stream's part in a replay, during which a consumer reads from its own node's journal.

use std::ops::Range;

use super::Cursor;
use crate::queue::Queue;
use crate::{ConsumerSlot, Run, Seq};

impl Queue {
    /// The first run that ends after `seq`, without the messages that consumers may not read yet.
    pub fn readable_run(&self, seq: Seq) -> Option<Run> {
        let (end, run) = (
            self.stream.as_ref()?.readable_end(),
            self.ready.run_after(seq)?,
        );
        let count = run.end().min(end).saturating_sub(run.first) as u32;
        (count > 0).then_some(Run { count, ..run })
    }

    /// Moves a consumer past the messages that it has replayed, and counts them as delivered.
    pub fn skip_replayed(&mut self, slot: ConsumerSlot, seqs: Range<Seq>) {
        if let (Some(stream), Some(_)) = (&mut self.stream, self.consumers.peek(slot))
            && let Some(cursor) = stream.cursor(slot.index)
            && let end = seqs.end.min(stream.end)
            && (seqs.start..end).contains(&cursor.next)
        {
            self.counters.delivered_no_ack += end - cursor.next;
            self.delivered_end = self.delivered_end.max(end);
            stream.place(slot.index, Some(Cursor::at(end)));
            stream.forget_read();
        }
    }
}
