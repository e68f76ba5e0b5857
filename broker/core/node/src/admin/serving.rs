//! The procedures that take a node out of service and put it back.

use std::time::Duration;

use super::{Admin, AdminError};
use crate::Presence;
use crate::membership::drain::StopClearance;
use crate::metadata::restore_hold::awaits_restore;

/// Timeout for clients to disconnect, leadership to move, or listeners to reopen.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks of the awaited condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Admin {
    /// Runs one attempt of `prepare_stop`: drains the node if it can stop.
    ///
    /// # Errors
    /// Returns the reason why the stop must wait.
    pub fn prepare_stop(&self) -> Result<StopClearance, AdminError> {
        let Some(drainer) = (self.drainer)() else {
            return Ok(StopClearance::NoMember);
        };
        if let Some(clearance) = drainer.await_turn()? {
            return Ok(clearance);
        }
        let _guard = self.begin("drain")?;
        Ok(drainer.reserve_stop()?)
    }

    /// Polls until `done` holds. Returns `None` on timeout, or if the node is stopping.
    fn wait_until(&self, done: impl Fn() -> bool) -> Option<()> {
        let end = leveret_host::now() + TIMEOUT;
        while !done() {
            if leveret_host::now() >= end || self.base.stop().is_exiting() {
                return None;
            }
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
        Some(())
    }

    /// Disconnects the clients and transfers the leaderships, so that the node is safe to stop.
    /// `timeout` shortens the two minutes that a cluster member may take.
    ///
    /// # Errors
    /// A group would lose its majority, or the time has passed.
    pub fn drain(&self, timeout: Option<Duration>) -> Result<(), AdminError> {
        if let Some(drainer) = (self.drainer)() {
            let timeout = timeout.unwrap_or(Duration::MAX).min(2 * TIMEOUT);
            return Ok(drainer.drain(timeout)?);
        }
        self.base.serving_state().set(Presence::Drained);
        self.await_disconnects()
    }

    /// Disconnects the clients and transfers the leaderships. The node keeps its votes.
    ///
    /// # Errors
    /// Clients or leaderships remain after the timeout.
    pub fn stop_serving(&self) -> Result<(), AdminError> {
        self.base.serving_state().set(Presence::Stopped);
        if let Some(drainer) = (self.drainer)() {
            drainer.drain_keeping_votes(TIMEOUT)?;
        }
        self.await_disconnects()
    }

    /// Makes a drained or stopped node serve clients again.
    ///
    /// # Errors
    /// The metadata cannot be changed, or the listeners stay closed.
    pub fn revive(&self) -> Result<(), AdminError> {
        if let Some(drainer) = (self.drainer)().filter(|drainer| drainer.may_be_drained()) {
            drainer.revive()?;
        }
        let state = self.base.serving_state();
        state.set(Presence::Here);
        // Do not wait for a node in a minority: it serves once it reaches a majority. Do wait for a
        // node that is still looking for its cluster.
        let starting = || self.base.readiness().not_ready_reason();
        let is_cut_off = || starting().is_none() && self.overview.missing_majority().is_some();
        self.wait_until(|| state.is_listening() || is_cut_off() || awaits_restore(&self.base))
            .ok_or_else(|| starting().map_or(AdminError::ListenersClosed, AdminError::Starting))
    }

    /// Refuses new connections and keeps the open ones.
    ///
    /// # Errors
    /// The listeners stay open.
    pub fn suspend_listeners(&self) -> Result<(), AdminError> {
        let state = self.base.serving_state();
        state.suspend(true);
        self.wait_until(|| !state.is_listening())
            .ok_or(AdminError::ListenersOpen)
    }

    /// Ends a suspension. A node that is drained, stopped or in a minority still does not listen.
    ///
    /// # Errors
    /// The listeners stay closed for another reason.
    pub fn resume_listeners(&self) -> Result<(), AdminError> {
        let (state, view) = (self.base.serving_state(), &self.overview);
        state.suspend(false);
        let stays_closed = || view.is_under_maintenance() || view.missing_majority().is_some();
        self.wait_until(|| state.is_listening() || stays_closed() || awaits_restore(&self.base))
            .ok_or(AdminError::ListenersClosed)
    }

    pub(super) fn await_disconnects(&self) -> Result<(), AdminError> {
        let clients = self.base.connections();
        self.wait_until(|| !self.base.serving_state().is_listening() && clients.is_empty())
            .ok_or_else(|| AdminError::ClientsConnected(clients.len()))
    }
}
