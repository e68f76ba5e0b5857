//! Measures the lists of ready messages, and frees the capacity that a backlog left behind.

use std::collections::VecDeque;

use super::{Hot, Ready};

/// Shrinks a list that uses less than a quarter of its capacity.
pub(crate) fn shrink<T>(list: &mut VecDeque<T>) {
    if list.capacity() > 4 * list.len().max(1) {
        list.shrink_to(2 * list.len());
    }
}

impl Ready {
    /// Frees unused capacity.
    pub fn shrink(&mut self) {
        for level in &mut self.levels {
            shrink(&mut level.head);
            shrink(&mut level.late);
        }
    }

    /// The bytes of the lists of single messages, without bodies.
    pub fn list_bytes(&self) -> usize {
        let bytes = self.levels.iter().map(|level| {
            (level.head.capacity() + level.late.capacity()) * size_of::<Hot>()
                + level.beside.memory_bytes()
        });
        bytes.sum()
    }
}
