//! Runs the work of packets that need several requests, or a commit of the metadata.

use leveret_bytes::Location;
use leveret_node::session::driver::ClientProtocol;
use leveret_node::session::{generations, stored_sessions};
use leveret_topology::{Name, StoredMessage};

use super::connect::Connecting;
use super::publish::Incoming;
use super::subscribe::Change;
use super::{Connection, channel};
use crate::failure::{Failure, Reason};

/// At most one request to the session. A step that has to wait runs again from its start.
pub(super) enum Step {
    Connect(Box<Connecting>),
    /// Sends the CONNACK with these properties.
    Accept {
        is_resumed: bool,
        properties: Vec<u8>,
    },
    /// Checks a message that is routed only after the next `Save`.
    Stage(Box<Incoming>),
    /// Stores the progress and retained messages.
    Save(Option<Vec<u64>>, Vec<StoredMessage>),
    Route(Box<Incoming>),
    Subscription(Change),
    /// Ends the connection, whose consumer of this queue was cancelled at this time.
    Cancelled(Name, u64),
    ReleaseChannel,
    /// Releases the stored session, and closes the connection.
    Leave,
    Fail(Failure),
}

impl Step {
    /// Whether the step adds at most messages to the batch, and so needs no flush before it.
    fn joins_batch(&self) -> bool {
        matches!(
            self,
            Step::Stage(_)
                | Step::Route(_)
                | Step::Subscription(Change::Replay { .. } | Change::Finish(_))
        )
    }
}

/// The state of a step whose request has ended.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Ran {
    Done,
    /// The step goes on with its next request.
    Partly,
    /// The step goes on after a wakeup.
    Paused,
}

impl Connection {
    /// Appends steps, behind those that the earlier packets still need.
    #[inline]
    pub(super) fn plan(&mut self, steps: impl IntoIterator<Item = Step>) {
        if self.is_unsaved() || self.publishing.has_staged() {
            self.plan_save();
        }
        self.steps.extend(steps);
    }

    /// Holds the output until a request's journal record is durable.
    pub(super) fn hold_until(&mut self, at: Option<Location>) {
        self.hold = self.hold.max(at);
    }

    /// Runs steps until one has to wait.
    pub(super) fn run_steps(&mut self) {
        while !self.client.is_waiting()
            && let Some(mut step) = self.steps.pop_front()
        {
            if !step.joins_batch() {
                self.settle();
                self.client.flush(generations(&self.channels));
            }
            self.client.begin_request();
            let result = self.run(&mut step);
            if result.as_ref().is_err_and(|failure| failure.waits) {
                return self.steps.push_front(step);
            }
            self.client.end_request();
            match result {
                Ok(Ran::Done) => {}
                Ok(Ran::Partly) => self.steps.push_front(step),
                Ok(Ran::Paused) => return self.steps.push_front(step),
                Err(failure) => return self.fail(&failure),
            }
            if self.client.should_yield() {
                return self.client.outbox().wake();
            }
        }
        if self.steps.is_empty() {
            self.steps.shrink_to_fit();
        }
    }

    fn run(&mut self, step: &mut Step) -> Result<Ran, Failure> {
        match step {
            Step::Connect(connecting) => return self.continue_connect(connecting),
            Step::Accept {
                is_resumed,
                properties,
            } => self.accept(*is_resumed, properties),
            Step::Stage(incoming) => self.stage(incoming)?,
            Step::Save(progress, retained) => self.save(progress.as_deref(), retained)?,
            Step::Route(incoming) => self.route_staged(incoming)?,
            Step::Subscription(change) => return self.change_subscription(change),
            Step::Cancelled(queue, since_ms) => {
                stored_sessions::await_deletion(&mut self.client, queue, *since_ms)?;
                self.check_claim()?;
                return Err(
                    Reason::AdministrativeAction.because("the queue of a subscription was deleted")
                );
            }
            Step::ReleaseChannel => {
                self.client
                    .send_confirms(&mut self.channels, &mut self.sender);
                channel(&mut self.channels)?.release(&mut self.client);
            }
            Step::Leave => {
                let at = self.ownership.leave(&mut self.client)?;
                self.hold_until(at);
                self.client.end_request();
                self.terminate();
            }
            Step::Fail(failure) => self.fail(failure),
        }
        Ok(Ran::Done)
    }
}
