//! Points ready messages to their new copies.

use leveret_bytes::Location;

use super::keyed::short_run_barrier;
use super::{Hot, Ready};
use crate::Seq;

impl Ready {
    /// Sets the location of a message. Returns `false` if the message is not ready.
    pub fn relocate(&mut self, seq: Seq, to: Location) -> bool {
        let barrier = match self.key_index() {
            Some(_) => short_run_barrier(self.barrier, to),
            None => self.barrier,
        };
        if let Some(hot) = self.tracked_mut(seq) {
            hot.moved(to);
            return true;
        }
        self.levels
            .iter_mut()
            .any(|level| level.tail.relocate(seq, to, barrier))
    }

    /// A ready message that is not in a run.
    pub fn tracked_mut(&mut self, seq: Seq) -> Option<&mut Hot> {
        self.levels.iter_mut().find_map(|level| {
            let mut lists = [&mut level.head, &mut level.late].into_iter();
            let listed = lists.find_map(|list| {
                let at = list.binary_search_by_key(&seq, |hot| hot.seq).ok()?;
                list.get_mut(at)
            });
            listed.or(level.beside.get_mut(seq))
        })
    }
}
