//! A connection's output, and the publishing ids that await their confirms.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use leveret_node::internal::ListedPublisher;
use leveret_node::session::{Content, Encoder, Outgoing, Output};
use leveret_stream_codec::internal::{Code, ServerFrame};

/// The size of a PublishError frame without its entries, and that of each entry.
const OUTCOME_HEAD_BYTES: usize = 13;
const OUTCOME_BYTES: usize = 10;

/// Publishes of one publisher that have consecutive confirm tags.
struct Run {
    publisher: u8,
    listed: Arc<ListedPublisher>,
    count: usize,
}

#[derive(Default)]
pub(crate) struct Writer {
    pub output: Output,
    /// The negotiated frame size.
    pub frame_max: usize,
    /// The client understands version 2 of Deliver.
    pub sends_committed_offset: bool,
    /// The publishers of which the node has rejected a publish since the last poll.
    pub rejected: BTreeSet<u8>,
    /// The ids in the order of their confirm tags. The bytes in flight bound their number.
    unconfirmed: VecDeque<u64>,
    runs: VecDeque<Run>,
}

impl Writer {
    pub fn send(&mut self, frame: &ServerFrame<'_>) {
        frame.encode(self.output.buffer());
    }

    /// Records the publishing id that has used the channel's next confirm tag.
    #[inline]
    pub fn expect_confirm(&mut self, publisher: u8, listed: &Arc<ListedPublisher>, id: u64) {
        self.unconfirmed.push_back(id);
        match self.runs.back_mut() {
            Some(run) if run.publisher == publisher => run.count += 1,
            _ => self.runs.push_back(Run {
                publisher,
                listed: Arc::clone(listed),
                count: 1,
            }),
        }
    }

    pub fn awaits_confirms(&self) -> bool {
        !self.runs.is_empty()
    }

    pub fn awaits_confirms_of(&self, publisher: u8) -> bool {
        self.runs.iter().any(|run| run.publisher == publisher)
    }

    /// Sends PublishConfirm for the code OK, and PublishError for any other.
    pub fn send_outcomes(&mut self, publisher: u8, ids: &[u64], code: Code) {
        let per_frame = self.frame_max.saturating_sub(OUTCOME_HEAD_BYTES) / OUTCOME_BYTES;
        for ids in ids.chunks(per_frame.max(1)) {
            self.send(&match code {
                Code::OK => ServerFrame::PublishConfirm {
                    publisher,
                    ids: ids.to_vec(),
                },
                _ => ServerFrame::PublishError {
                    publisher,
                    errors: ids.iter().map(|id| (*id, code)).collect(),
                },
            });
        }
    }

    /// Answers the `left` oldest publishes.
    fn answer(&mut self, mut left: usize, code: Code) {
        while left > 0
            && let Some(run) = self.runs.front_mut()
        {
            let (publisher, count) = (run.publisher, run.count.min(left));
            if code == Code::OK {
                run.listed.add_confirmed(count as u64);
            } else {
                run.listed.add_errored(count as u64);
                self.rejected.insert(publisher);
            }
            left -= count;
            run.count -= count;
            if run.count == 0 {
                self.runs.pop_front();
            }
            let mut ids = Vec::from_iter(self.unconfirmed.drain(..count));
            // RabbitMQ confirms repeated ids in a later frame. Its Rust client drops the rest of a
            // frame at the first id that it has seen before.
            let mut repeated = Vec::new();
            if !ids.is_sorted_by(|earlier, later| earlier < later) {
                let mut seen = BTreeSet::new();
                repeated.extend(ids.extract_if(.., |id| !seen.insert(*id)));
            }
            self.send_outcomes(publisher, &ids, code);
            self.send_outcomes(publisher, &repeated, code);
        }
    }

    /// The allocated bytes, without the output.
    pub fn own_bytes(&self) -> usize {
        self.unconfirmed.capacity() * size_of::<u64>() + self.runs.capacity() * size_of::<Run>()
    }

    pub fn free_buffers(&mut self) {
        if self.runs.is_empty() {
            (self.unconfirmed, self.runs) = Default::default();
        }
    }
}

impl Encoder for Writer {
    fn is_full(&self) -> bool {
        self.output.is_full()
    }

    /// The session has no deliveries, because each subscription reads from its own inbox.
    fn deliver(&mut self, _: &Outgoing<'_>) {}

    fn confirm(&mut self, _: u16, first: u64, last: u64) {
        self.answer((last + 1 - first) as usize, Code::OK);
    }

    fn reject(&mut self, _: u16, first: u64, last: u64) {
        self.answer((last + 1 - first) as usize, Code::STREAM_NOT_AVAILABLE);
    }

    /// A publisher names its stream, so no message is routed.
    fn unroutable(&mut self, _: u16, _: &str, _: Content<'_>) {}
}
