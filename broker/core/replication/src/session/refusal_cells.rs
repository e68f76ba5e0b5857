//! Maps the refused publishes of a batch back to its submitters.

use std::sync::Arc;

use smallvec::SmallVec;

use super::open_batch::extend;
use super::{OUTCOME_UNKNOWN, Refused};

/// The cell of each submitter of publishes, after the index of its first op in the batch. The
/// indexes ascend.
#[derive(Default)]
pub(super) struct RefusalCells(SmallVec<(u32, Refused), 1>);

impl RefusalCells {
    /// The cells of a batch with one submitter.
    pub fn of(cell: Option<&Refused>) -> RefusalCells {
        RefusalCells(cell.into_iter().map(|cell| (0, Arc::clone(cell))).collect())
    }

    /// Adds the cells of a submission whose ops follow `ops` others.
    pub fn append(&mut self, other: RefusalCells, ops: u32) {
        let shifted = other.0.into_iter().map(|(first, cell)| (ops + first, cell));
        extend(&mut self.0, shifted);
    }

    /// Whether there are cells, and each submitter has dropped its own.
    pub fn are_abandoned(&self) -> bool {
        !self.0.is_empty() && self.0.iter().all(|(_, cell)| Arc::strong_count(cell) == 1)
    }

    /// Gives each submitter its refused ops, counted from its first one. [`OUTCOME_UNKNOWN`], which
    /// is the last of `ops` if it occurs, goes to all that have any.
    pub fn fill(&self, ops: impl IntoIterator<Item = u32>) {
        for op in ops {
            if op == OUTCOME_UNKNOWN {
                let cells = self.0.iter().map(|(_, cell)| cell.lock());
                for mut cell in cells.filter(|cell| !cell.is_empty()) {
                    cell.push(op);
                }
                continue;
            }
            let earlier = self.0.partition_point(|(first, _)| *first <= op);
            if let Some((first, cell)) = self.0[..earlier].last() {
                if *first > 0 {
                    leveret_host::reached("a refusal goes to a later submitter of a shared batch");
                }
                cell.lock().push(op - first);
            }
        }
    }
}
