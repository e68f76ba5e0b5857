//! Holds the frames of a connection that must not pass a delivery whose messages are missing.
//!
//! Frames change places here only as they may in the sender's lane: with those of other groups, and
//! with those of other sequences of their group. A frame without a sequence keeps its place in its
//! group, and a frame of the barrier group follows all earlier frames.

use std::collections::VecDeque;

use leveret_cluster::wire::sender::BARRIER_GROUP;
use litemap::LiteMap;

pub(super) struct HeldFrames<T> {
    /// Only groups that have frames.
    groups: LiteMap<u16, Group<T>>,
    arrivals: u64,
}

struct Group<T> {
    /// Each frame with its arrival number and its sequence.
    frames: VecDeque<(u64, Option<u64>, T)>,
    /// The number of frames of each sequence that has any.
    counts: LiteMap<Option<u64>, usize>,
}

impl<T> HeldFrames<T> {
    pub(super) fn new() -> Self {
        HeldFrames {
            groups: LiteMap::new(),
            arrivals: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.groups.values().map(|group| group.frames.len()).sum()
    }

    /// Whether a new frame must wait for a held one.
    pub(super) fn blocks(&self, group: u16, sequence: Option<u64>) -> bool {
        let Some(Group { counts, .. }) = self.groups.get(&group) else {
            return group == BARRIER_GROUP && !self.groups.is_empty();
        };
        sequence.is_none() || counts.contains_key(&None) || counts.contains_key(&sequence)
    }

    pub(super) fn push(&mut self, group: u16, sequence: Option<u64>, frame: T) {
        let held = self.groups.entry(group).or_insert_with(|| Group {
            frames: VecDeque::new(),
            counts: LiteMap::new(),
        });
        self.arrivals += 1;
        held.frames.push_back((self.arrivals, sequence, frame));
        *held.counts.entry(sequence).or_default() += 1;
    }

    /// Takes a complete frame that waits for no other.
    pub(super) fn pop(&mut self, is_complete: impl Fn(&T) -> bool) -> Option<T> {
        let fronts = || {
            self.groups
                .iter()
                .filter_map(|(id, group)| Some((*id, group.frames.front()?)))
        };
        let oldest = fronts().map(|(_, (arrival, ..))| *arrival).min()?;
        let (group, _) = fronts().find(|(group, (arrival, _, frame))| {
            (*group != BARRIER_GROUP || *arrival == oldest) && is_complete(frame)
        })?;
        let held = self.groups.get_mut(&group)?;
        let (_, sequence, frame) = held.frames.pop_front()?;
        if let Some(count @ 2..) = held.counts.remove(&sequence) {
            held.counts.insert(sequence, count - 1);
        }
        if held.frames.is_empty() {
            self.groups.remove(&group);
        }
        Some(frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_groups_and_sequences_pass_a_held_frame() {
        let mut held = HeldFrames::new();
        held.push(1, Some(7), "delivery");
        assert!(held.blocks(1, Some(7)) && held.blocks(1, None));
        assert!(!held.blocks(1, Some(8)) && !held.blocks(2, None));
        held.push(1, None, "cancel");
        assert!(held.blocks(1, Some(8)));
        assert_eq!(held.pop(|frame| *frame == "cancel"), None);
        assert_eq!(held.pop(|_| true), Some("delivery"));
        assert_eq!(held.pop(|_| true), Some("cancel"));
        assert!(!held.blocks(1, None) && !held.blocks(BARRIER_GROUP, None));
    }

    #[test]
    fn barrier_waits_for_the_earlier_frames_of_all_groups() {
        let mut held = HeldFrames::new();
        held.push(1, Some(7), "earlier");
        assert!(held.blocks(BARRIER_GROUP, None));
        held.push(BARRIER_GROUP, None, "barrier");
        held.push(2, Some(8), "later");
        assert_eq!(held.pop(|frame| *frame == "barrier"), None);
        assert_eq!(held.pop(|frame| *frame == "earlier"), Some("earlier"));
        assert_eq!(held.pop(|frame| *frame == "barrier"), Some("barrier"));
    }
}
