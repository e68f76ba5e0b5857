//! The frames that wait in one lane. Each group's frames keep their order, but a small frame
//! overtakes a backlog that belongs to other groups, or to other sequences of its group.

use std::collections::VecDeque;

use super::frame::OutFrame;
use super::sender::BARRIER_GROUP;

/// The queued bytes from which frames may overtake.
pub(crate) const BACKLOG_BYTES: usize = 128 << 10;
/// The bytes that may overtake before the backlog advances by a frame. It is less than a fragment,
/// so the fragments of two bodies never mix.
const OVERTAKING_BYTES_MAX: usize = 64 << 10;
/// The longest backlog that is searched for the frames of a sequence.
const SEARCHED_FRAMES_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct Queue {
    frames: VecDeque<OutFrame>,
    /// The size of `frames` plus the frames being written.
    pub(super) bytes: usize,
    /// The number of frames at the front that have overtaken. The others are the backlog.
    ahead: usize,
    overtaking_bytes: usize,
    /// The number of frames in the backlog, indexed by group.
    backlog: Vec<u32>,
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.frames.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(super) fn front(&self) -> Option<&OutFrame> {
        self.frames.front()
    }

    pub(super) fn push(&mut self, frame: OutFrame) {
        let (group, bytes) = (usize::from(frame.group()), frame.len());
        if self.backlog.len() <= group {
            self.backlog.resize(group + 1, 0);
        }
        let overtakes = self.bytes >= BACKLOG_BYTES
            && frame.group() != BARRIER_GROUP
            && !frame.uses_dictionary()
            && self.overtaking_bytes + bytes <= OVERTAKING_BYTES_MAX
            && (self.backlog[group] == 0 || self.is_first_of_sequence(&frame));
        self.bytes += bytes;
        if overtakes {
            self.frames.insert(self.ahead, frame);
            self.ahead += 1;
            self.overtaking_bytes += bytes;
            return;
        }
        for piece in frame.into_pieces() {
            self.frames.push_back(piece);
            self.backlog[group] += 1;
        }
    }

    /// Whether all frames of its group in the backlog are in other sequences than `frame`.
    fn is_first_of_sequence(&self, frame: &OutFrame) -> bool {
        let may_pass = |queued: &OutFrame| {
            queued.group() != frame.group()
                || queued.sequence.is_some() && queued.sequence != frame.sequence
        };
        frame.sequence.is_some()
            && self.frames.len() - self.ahead <= SEARCHED_FRAMES_MAX
            && self.frames.range(self.ahead..).rev().all(may_pass)
    }

    /// Takes the next frame. It counts in `bytes` until the caller has written it.
    pub(super) fn pop(&mut self) -> Option<OutFrame> {
        let frame = self.frames.pop_front()?;
        if self.ahead > 0 {
            self.ahead -= 1;
        } else {
            self.backlog[usize::from(frame.group())] -= 1;
            self.overtaking_bytes = 0;
        }
        Some(frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::{HEADER_BYTES, Header};

    fn frame(group: u16, bytes: usize) -> OutFrame {
        let header = Header {
            group,
            ..Header::default()
        };
        OutFrame::new(header, vec![0; bytes]).expect("a frame")
    }

    #[test]
    fn small_frame_overtakes_other_groups_only() {
        let mut queue = Queue::default();
        for (group, bytes) in [
            (1, 900_000),
            (1, 1),
            (2, 2),
            (2, 3),
            (2, 100_000),
            (2, 4),
            (3, 5),
        ] {
            queue.push(frame(group, bytes));
        }
        let sizes = std::iter::from_fn(|| Some(queue.pop()?.len() - HEADER_BYTES));
        assert_eq!(sizes.collect::<Vec<_>>(), [2, 3, 5, 900_000, 1, 100_000, 4]);
    }

    #[test]
    fn frame_that_uses_the_dictionary_overtakes_no_group() {
        let header = Header {
            flags: crate::wire::frame::flags::REPEATS,
            ..Header::default()
        };
        let mut queue = Queue::default();
        queue.push(frame(1, 900_000));
        queue.push(OutFrame::new(header, vec![0]).expect("a frame"));
        assert_eq!(queue.pop().map(|first| first.group()), Some(1));
    }

    #[test]
    fn barrier_overtakes_no_group() {
        let mut queue = Queue::default();
        queue.push(frame(1, 900_000));
        queue.push(frame(BARRIER_GROUP, 1));
        assert_eq!(queue.pop().map(|first| first.group()), Some(1));
    }

    #[test]
    fn small_frame_overtakes_other_sequences_of_its_group() {
        let mut queue = Queue::default();
        queue.push(frame(1, 3 << 20).in_sequence(Some(7)));
        queue.pop();
        for (sequence, bytes) in [Some(7), Some(8), Some(8), None, Some(8)]
            .into_iter()
            .zip(1..)
        {
            queue.push(frame(1, bytes).in_sequence(sequence));
        }
        let mut sizes: Vec<_> =
            std::iter::from_fn(|| Some(queue.pop()?.len() - HEADER_BYTES)).collect();
        sizes.dedup();
        assert_eq!(sizes, [2, 3, 256 << 10, 1, 4, 5]);
    }

    #[test]
    fn small_frames_do_not_starve_the_backlog() {
        let mut queue = Queue::default();
        queue.push(frame(1, 3 << 20));
        let overtaken = (0..1000).position(|_| {
            queue.push(frame(2, 1024 - HEADER_BYTES));
            queue.pop().is_some_and(|next| next.group() == 1)
        });
        assert_eq!(overtaken, Some(OVERTAKING_BYTES_MAX / 1024));
    }
}
