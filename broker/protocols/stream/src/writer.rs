//! A connection's output, and the publishing ids that await their confirms.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use leveret_node::ListedPublisher;
use leveret_node::session::{Content, Encoder, Outgoing, Output};
use leveret_stream_codec::{Code, ServerFrame};

/// The size of a PublishError frame without its entries, and that of each entry.
const OUTCOME_HEAD_BYTES: usize = 13;
const OUTCOME_BYTES: usize = 10;

/// Publishes of one publisher that have consecutive confirm tags.
struct Run {
    publisher: u8,
    listed: Arc<ListedPublisher>,
    first_tag: u64,
    ids: VecDeque<u64>,
    /// Another publisher has the id now, and must not get these outcomes.
    is_muted: bool,
}

impl Run {
    fn end_tag(&self) -> u64 {
        self.first_tag + self.ids.len() as u64
    }
}

#[derive(Default)]
pub(crate) struct Writer {
    pub output: Output,
    /// The negotiated frame size.
    pub frame_max: usize,
    /// The client understands version 2 of Deliver.
    pub sends_committed_offset: bool,
    /// The client gets the messages of compressed batches unpacked.
    pub unpacks_batches: bool,
    /// The publishers of which the node has rejected a publish since the last poll.
    pub rejected: BTreeSet<u8>,
    /// The client has had a PublishError.
    pub has_refused: bool,
    /// The unanswered publishes, by ascending tags. The bytes in flight bound their number.
    runs: VecDeque<Run>,
    last_tag: u64,
}

impl Writer {
    pub fn send(&mut self, frame: &ServerFrame<'_>) {
        frame.encode(self.output.buffer());
    }

    /// Records the publishing id that has used the channel's next confirm tag.
    #[inline]
    pub fn expect_confirm(&mut self, publisher: u8, listed: &Arc<ListedPublisher>, id: u64) {
        self.last_tag += 1;
        match self.runs.back_mut() {
            Some(run)
                if run.publisher == publisher
                    && run.end_tag() == self.last_tag
                    && !run.is_muted =>
            {
                run.ids.push_back(id);
            }
            _ => self.runs.push_back(Run {
                publisher,
                listed: Arc::clone(listed),
                first_tag: self.last_tag,
                ids: [id].into(),
                is_muted: false,
            }),
        }
    }

    pub fn awaits_confirms(&self) -> bool {
        self.runs.iter().any(|run| !run.is_muted)
    }

    pub fn awaits_confirms_of(&self, publisher: u8) -> bool {
        let mut runs = self.runs.iter();
        runs.any(|run| run.publisher == publisher && !run.is_muted)
    }

    /// Drops the outstanding outcomes of an ended publisher, whose id a new one takes.
    pub fn forget_publisher(&mut self, publisher: u8) {
        self.rejected.remove(&publisher);
        for run in &mut self.runs {
            run.is_muted |= run.publisher == publisher;
        }
    }

    /// Sends PublishConfirm for the code OK, and PublishError for any other.
    pub fn send_outcomes(&mut self, publisher: u8, ids: &[u64], code: Code) {
        self.has_refused |= code != Code::OK;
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

    /// Takes the publishes of one run from the tag `first` on, up to the tag `last`.
    fn take_run(&mut self, first: u64, last: u64) -> Option<Run> {
        let at = self.runs.partition_point(|run| run.end_tag() <= first);
        let run = self.runs.get_mut(at).filter(|run| run.first_tag <= first)?;
        let (start, end) = (first - run.first_tag, run.end_tag().min(last + 1));
        if start == 0 && end == run.end_tag() {
            return self.runs.remove(at);
        }
        let part = |run: &Run, first_tag, ids| Run {
            listed: Arc::clone(&run.listed),
            first_tag,
            ids,
            ..*run
        };
        let earlier = VecDeque::from_iter(run.ids.drain(..start as usize));
        let ids = run.ids.drain(..(end - first) as usize).collect();
        let (earlier, taken) = (part(run, run.first_tag, earlier), part(run, first, ids));
        run.first_tag = end;
        if run.ids.is_empty() {
            self.runs.remove(at);
        }
        // A publisher's confirms change their order only while its stream moves to another group.
        if !earlier.ids.is_empty() {
            self.runs.insert(at, earlier);
        }
        Some(taken)
    }

    /// Answers the publishes with the tags from `first` to `last`.
    fn answer(&mut self, mut first: u64, last: u64, code: Code) {
        while first <= last
            && let Some(run) = self.take_run(first, last)
        {
            first = run.end_tag();
            if run.is_muted {
                continue;
            }
            let (publisher, mut ids) = (run.publisher, Vec::from(run.ids));
            if code == Code::OK {
                run.listed.add_confirmed(ids.len() as u64);
            } else {
                run.listed.add_errored(ids.len() as u64);
                self.rejected.insert(publisher);
            }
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
        let ids: usize = self.runs.iter().map(|run| run.ids.capacity()).sum();
        ids * size_of::<u64>() + self.runs.capacity() * size_of::<Run>()
    }

    pub fn free_buffers(&mut self) {
        if self.runs.is_empty() {
            self.runs = VecDeque::new();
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
        self.answer(first, last, Code::OK);
    }

    fn reject(&mut self, _: u16, first: u64, last: u64) {
        self.answer(first, last, Code::STREAM_NOT_AVAILABLE);
    }

    /// A publisher names its stream, so no message is routed.
    fn unroutable(&mut self, _: u16, _: &str, _: Content<'_>) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_answered_in_any_order() {
        let (mut writer, listed) = (Writer::default(), Arc::default());
        for (publisher, id) in [(0, 11), (0, 12), (0, 13), (0, 14), (1, 15), (0, 16)] {
            writer.expect_confirm(publisher, &listed, id);
        }
        let left =
            |writer: &Writer| Vec::from_iter(writer.runs.iter().flat_map(|run| run.ids.clone()));
        writer.confirm(1, 2, 2);
        assert_eq!(left(&writer), [11, 13, 14, 15, 16]);
        writer.reject(1, 4, 5);
        assert_eq!(left(&writer), [11, 13, 16]);
        assert_eq!(writer.rejected, [0, 1].into());

        writer.forget_publisher(0);
        writer.expect_confirm(0, &listed, 17);
        let sent = writer.output.buffer().len();
        for tag in [6, 1, 3] {
            writer.reject(1, tag, tag);
        }
        assert_eq!(
            (left(&writer), writer.output.buffer().len()),
            (vec![17], sent)
        );
        assert_eq!(writer.rejected, [1].into());
    }
}
