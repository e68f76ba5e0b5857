//! Decides when TCP must acknowledge a client's input at once.
//!
//! A client with Nagle's algorithm holds a small write until its previous one is acknowledged. If
//! that one has no reply, as with `basic.ack`, the acknowledgement waits for the kernel's timer of
//! 40 ms. A prompt acknowledgement costs a system call and a packet, so only a client that has
//! paused for about that long gets them, and only for a while.

use std::ops::RangeInclusive;

/// The pauses after input without a reply that can be the timer and a round trip.
const STALL_MS: RangeInclusive<u64> = 35..=100;
/// The prompt acknowledgements after such a pause. A client that needs more stalls once again.
const ACKS_PER_STALL: u16 = 4096;

#[derive(Default)]
pub(super) struct PromptAcks {
    /// The time of the last input, unless output or a prompt acknowledgement has followed it.
    owed_since_ms: Option<u64>,
    left: u16,
}

impl PromptAcks {
    pub fn note_input(&mut self, now_ms: u64) {
        if let Some(since_ms) = self.owed_since_ms.replace(now_ms)
            && STALL_MS.contains(&now_ms.saturating_sub(since_ms))
        {
            self.left = ACKS_PER_STALL;
        }
    }

    /// Output carries the acknowledgement.
    pub fn note_output(&mut self) {
        self.owed_since_ms = None;
    }

    /// Whether the task must have the input acknowledged before it sleeps.
    pub fn take_due(&mut self) -> bool {
        let is_due = self.left > 0 && self.owed_since_ms.take().is_some();
        self.left -= u16::from(is_due);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The prompt acknowledgements for inputs at these times.
    fn count(
        acks: &mut PromptAcks,
        times_ms: impl IntoIterator<Item = u64>,
        has_replies: bool,
    ) -> usize {
        let is_acknowledged = |now_ms: &u64| {
            acks.note_input(*now_ms);
            if has_replies {
                acks.note_output();
            }
            acks.take_due()
        };
        times_ms.into_iter().filter(is_acknowledged).count()
    }

    #[test]
    fn client_that_never_stalls_costs_no_system_call() {
        for (step_ms, has_replies) in [(1, false), (20, false), (1000, false), (40, true)] {
            let times_ms = (0..100).map(|number| number * step_ms);
            assert_eq!(count(&mut PromptAcks::default(), times_ms, has_replies), 0);
        }
    }

    #[test]
    fn one_stall_gives_a_bounded_number_of_prompt_acknowledgements() {
        let mut acks = PromptAcks::default();
        assert_eq!(count(&mut acks, [0, 1], false), 0);
        assert_eq!(
            count(&mut acks, 41..10_000, false),
            usize::from(ACKS_PER_STALL)
        );
        assert_eq!(count(&mut acks, [10_040, 10_041], false), 2);
    }

    #[test]
    fn pause_after_a_prompt_acknowledgement_is_no_stall() {
        let mut acks = PromptAcks::default();
        count(&mut acks, [0, 40, 80, 120], false);
        assert_eq!(acks.left, ACKS_PER_STALL - 3);
    }
}
