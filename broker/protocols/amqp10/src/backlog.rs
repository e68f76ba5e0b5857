//! The deliveries that wait for a session's window. The links take turns, one delivery each.

use std::collections::VecDeque;

use crate::link::HeldTransfer;

/// The size of a backlog at which no link of its session gets further messages.
const BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Default)]
pub struct Backlog {
    /// Each link's handle and deliveries, in the order of the turns. No link is empty.
    links: VecDeque<(u32, VecDeque<HeldTransfer>)>,
    bytes: usize,
    /// A leased delivery has been added since the backlog was last empty or marked.
    took_leased: bool,
    /// [`Backlog::stalls`] may have changed for a link.
    pub has_changed: bool,
}

fn bytes_of(held: &HeldTransfer) -> usize {
    size_of::<HeldTransfer>() + held.as_transfer().size()
}

impl Backlog {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    /// Whether a link's queue must keep its messages. That bounds the backlog, and leaves the
    /// messages to other consumers.
    pub fn stalls(&self, handle: u32) -> bool {
        self.bytes >= BYTES_MAX || self.links.iter().any(|it| it.0 == handle)
    }

    /// Whether a delivery may depend on the delivery lease.
    #[inline]
    pub fn has_leased(&self) -> bool {
        self.took_leased && !self.is_empty()
    }

    /// Clears `first-acquirer` in the deliveries that depend on the delivery lease.
    pub fn mark_redelivered(&mut self) {
        self.took_leased = false;
        for (_, waiting) in &mut self.links {
            waiting.iter_mut().for_each(HeldTransfer::mark_redelivered);
        }
    }

    pub fn push(&mut self, held: HeldTransfer) {
        let handle = held.progress.handle;
        self.bytes += bytes_of(&held);
        self.took_leased = self.has_leased() || held.progress.leased_at.is_some();
        self.has_changed = true;
        match self.links.iter_mut().find(|it| it.0 == handle) {
            Some((_, waiting)) => waiting.push_back(held),
            None => self.links.push_back((handle, [held].into())),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &HeldTransfer> {
        self.links.iter().flat_map(|(_, waiting)| waiting)
    }

    /// The delivery whose turn it is.
    pub fn front(&mut self) -> Option<&mut HeldTransfer> {
        self.links.front_mut()?.1.front_mut()
    }

    /// Removes [`Backlog::front`], and passes the turn to the next link.
    pub fn pop(&mut self) -> Option<HeldTransfer> {
        let (handle, mut waiting) = self.links.pop_front()?;
        let held = waiting.pop_front()?;
        self.has_changed |= waiting.is_empty() || self.bytes >= BYTES_MAX;
        self.bytes -= bytes_of(&held);
        if !waiting.is_empty() {
            self.links.push_back((handle, waiting));
        }
        Some(held)
    }

    /// Removes the deliveries of a link.
    pub fn remove(&mut self, handle: u32) -> VecDeque<HeldTransfer> {
        let at = self.links.iter().position(|it| it.0 == handle);
        let (_, removed) = at.and_then(|at| self.links.remove(at)).unwrap_or_default();
        self.bytes -= removed.iter().map(bytes_of).sum::<usize>();
        self.has_changed = true;
        removed
    }
}
