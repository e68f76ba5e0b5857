//! Creates and deletes streams and super streams.
//!
//! A command is checked as a whole, and then runs as a plan of the session's ordinary requests. So
//! limits, placement, events and the audit trail apply as they do for the other protocols.

use std::sync::Arc;

use leveret_amqp_codec::FieldTable;
use leveret_bytes::Location;
use leveret_node::session::{ClientSession, Fault, QueueSpec};
use leveret_node::streams::{
    SuspendedRequest, declare_partition, declare_super_stream, read_metadata,
};
use leveret_stream_codec::Code;
use leveret_topology::{Destination, Name, Permission, SuperStream, stream_arguments, stream_name};

use super::Connection;
use super::lookup::expect_stream;
use crate::error::{Error, Result};

#[derive(Clone)]
enum Step {
    DeclareStream(Name, FieldTable),
    DeclarePartition(Arc<SuperStream>, usize),
    DeclareSuperStream(Arc<SuperStream>),
    DeleteStream { name: Name, if_unused: bool },
    DeleteExchange(Name),
}

/// The steps of one command.
pub(super) struct Plan {
    steps: Vec<Step>,
    done: usize,
    /// The latest journal record of the steps.
    record: Option<Location>,
    /// The response after the last step.
    outcome: Result,
    /// The partitions that the steps have created.
    created: Vec<Name>,
}

impl Plan {
    /// The stream whose leader the current step may ask.
    pub fn stream(&self) -> Option<&Name> {
        match self.steps.get(self.done)? {
            Step::DeclareStream(name, _) | Step::DeleteStream { name, .. } => Some(name),
            _ => None,
        }
    }

    /// Returns the journal record that the response must wait for.
    fn run(
        &mut self,
        step: Step,
        client: &mut ClientSession,
    ) -> std::result::Result<Option<Location>, Fault> {
        match step {
            Step::DeclareStream(name, arguments) => {
                let spec = QueueSpec {
                    name: Some(name),
                    durable: true,
                    arguments,
                    ..QueueSpec::default()
                };
                match client.declare_queue(spec) {
                    // The declare has taken effect before it asks the stream's leader for counts.
                    Err(fault) if !fault.waits && SuspendedRequest::is_for_leader(client) => {
                        Ok(None)
                    }
                    declared => Ok(declared?.at),
                }
            }
            Step::DeclarePartition(new, order) => {
                let (is_new, record) = declare_partition(client, &new, order)?;
                self.created
                    .extend(is_new.then(|| new.streams[order].name.clone()));
                Ok(record)
            }
            Step::DeclareSuperStream(new) => {
                let (is_new, record) = declare_super_stream(client, &new)?;
                if !is_new {
                    self.outcome = Err(Error::Routine(Code::STREAM_ALREADY_EXISTS));
                }
                Ok(record)
            }
            Step::DeleteStream { name, if_unused } => {
                Ok(client.delete_queue(&name, if_unused, if_unused)?.1)
            }
            Step::DeleteExchange(name) => client.delete_exchange(name, false),
        }
    }

    /// Replaces the steps by the deletion of the created partitions that no other client uses.
    fn undo(&mut self, client: &mut ClientSession) {
        let created = std::mem::take(&mut self.created);
        let steps = read_metadata(client, |view| {
            let vhost = view.topology.expect_vhost(view.vhost)?;
            let unbound = created
                .into_iter()
                .filter(|name| !vhost.has_bindings_to(&Destination::Queue(name.clone())));
            Ok(unbound
                .map(|name| Step::DeleteStream {
                    name,
                    if_unused: true,
                })
                .collect())
        });
        (self.steps, self.done) = (steps.unwrap_or_default(), 0);
    }
}

impl Connection {
    pub(super) fn create(&mut self, stream: &str, arguments: &[(&str, &str)]) -> Result {
        let (name, arguments) = (stream_name(stream)?, stream_arguments(arguments)?);
        // The declare of an existing stream checks the permission and compares the arguments.
        let outcome = if self.client.has_queue(&name)? {
            Err(Error::Routine(Code::STREAM_ALREADY_EXISTS))
        } else {
            Ok(())
        };
        self.start_plan(vec![Step::DeclareStream(name, arguments)], outcome)
    }

    pub(super) fn delete(&mut self, stream: &str) -> Result {
        // The deletion itself refuses a missing permission, so that the audit trail records it.
        read_metadata(&mut self.client, |view| {
            match view.check(stream, Permission::Configure) {
                Ok(()) => expect_stream(view, stream),
                Err(refusal) => expect_stream(view, stream).or(Err(refusal)),
            }
        })?;
        self.start_plan(
            vec![Step::DeleteStream {
                name: stream.into(),
                if_unused: false,
            }],
            Ok(()),
        )
    }

    pub(super) fn create_super_stream(
        &mut self,
        name: &str,
        streams: &[&str],
        keys: &[&str],
        arguments: &[(&str, &str)],
    ) -> Result {
        let (vhost, limit) = (
            &self.client.principal().vhost,
            self.settings().partitions_max,
        );
        let new = SuperStream::new(vhost, name, (streams, keys), arguments, limit)?;
        let existing = read_metadata(&mut self.client, |view| {
            new.check_create(view.topology, Some(view.actor))
        })?;
        if existing.is_some() {
            return Err(Error::Routine(Code::STREAM_ALREADY_EXISTS));
        }
        let new = Arc::new(new);
        let partitions =
            (0..new.streams.len()).map(|order| Step::DeclarePartition(Arc::clone(&new), order));
        let mut steps = Vec::from_iter(partitions);
        steps.push(Step::DeclareSuperStream(new));
        self.start_plan(steps, Ok(()))
    }

    pub(super) fn delete_super_stream(&mut self, name: &str) -> Result {
        let streams = read_metadata(&mut self.client, |view| {
            SuperStream::check_delete(view.topology, Some(view.actor), view.vhost, name)
        })?;
        let steps = streams.iter().map(|stream| Step::DeleteStream {
            name: stream.name.clone(),
            if_unused: false,
        });
        self.start_plan(
            steps.chain([Step::DeleteExchange(name.into())]).collect(),
            Ok(()),
        )
    }

    fn start_plan(&mut self, steps: Vec<Step>, outcome: Result) -> Result {
        self.client.end_request();
        self.frame.plan = Some(Plan {
            steps,
            done: 0,
            record: None,
            outcome,
            created: Vec::new(),
        });
        self.continue_plan()
    }

    pub(super) fn continue_plan(&mut self) -> Result {
        let Some(plan) = &mut self.frame.plan else {
            return Ok(());
        };
        while let Some(step) = plan.steps.get(plan.done).cloned() {
            if self.client.should_yield() {
                self.client.outbox().wake();
                return Err(Error::Waits);
            }
            self.client.begin_request();
            match plan.run(step, &mut self.client) {
                Ok(record) => (plan.done, plan.record) = (plan.done + 1, plan.record.max(record)),
                Err(fault) if fault.waits => return Err(Error::Waits),
                Err(fault) if plan.created.is_empty() => return Err(fault.into()),
                Err(fault) => {
                    plan.outcome = Err(fault.into());
                    plan.undo(&mut self.client);
                }
            }
            self.client.end_request();
        }
        self.frame.awaited_record = plan.record.filter(|at| !self.client.is_durable(*at));
        match self.frame.awaited_record {
            Some(_) => Err(Error::Waits),
            None => std::mem::replace(&mut plan.outcome, Ok(())),
        }
    }
}
