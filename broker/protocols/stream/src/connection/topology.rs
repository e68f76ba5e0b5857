//! Creates and deletes streams and super streams.
//!
//! A command is checked as a whole, and then runs as a plan of the session's ordinary requests. So
//! limits, placement, events and the audit trail apply as they do for the other protocols.

use leveret_node::internal::StreamAccess;
use leveret_node::session::{BindingSpec, ClientSession, ExchangeSpec, Fault, Location, QueueSpec};
use leveret_protocol::FieldTable;
use leveret_stream_codec::internal::Code;
use leveret_topology::internal::{SuperStream, stream_arguments, stream_name};
use leveret_topology::{Name, Permission};

use super::Connection;
use super::lookup::expect_stream;
use crate::error::{Error, Result};

#[derive(Clone)]
enum Step {
    DeclareExchange(ExchangeSpec),
    DeclareStream(Name, FieldTable),
    Bind(BindingSpec),
    DeleteStream { name: Name, if_unused: bool },
    DeleteExchange(Name),
}

impl Step {
    /// Returns the journal record that the response must wait for.
    fn run(self, client: &mut ClientSession) -> std::result::Result<Option<Location>, Fault> {
        match self {
            Step::DeclareExchange(spec) => client.declare_exchange(spec),
            Step::DeclareStream(name, arguments) => {
                let spec = QueueSpec {
                    name: Some(name),
                    durable: true,
                    arguments,
                    ..QueueSpec::default()
                };
                Ok(client.declare_queue(spec)?.at)
            }
            Step::Bind(spec) => client.bind(spec),
            Step::DeleteStream { name, if_unused } => {
                Ok(client.delete_queue(&name, if_unused, if_unused)?.1)
            }
            Step::DeleteExchange(name) => client.delete_exchange(name, false),
        }
    }

    /// Whether a failed step may have met the stream of another client, which then also needs the
    /// objects of the earlier steps.
    fn has_conflict(&self, client: &mut ClientSession) -> bool {
        matches!(self, Step::DeclareStream(name, _) if client.has_queue(name).unwrap_or(true))
    }

    /// The step that removes what this one has created, unless it has messages or consumers by now.
    fn undo(&self) -> Option<Step> {
        match self {
            Step::DeclareExchange(spec) => Some(Step::DeleteExchange(spec.name.clone())),
            Step::DeclareStream(name, _) => Some(Step::DeleteStream {
                name: name.clone(),
                if_unused: true,
            }),
            _ => None,
        }
    }
}

/// The steps of one command.
pub(super) struct Plan {
    steps: Vec<Step>,
    done: usize,
    /// The latest journal record of the steps.
    record: Option<Location>,
    /// The response after the last step.
    outcome: Result,
}

impl Connection {
    pub(super) fn create(&mut self, stream: &str, arguments: &[(&str, &str)]) -> Result {
        let (name, arguments) = (stream_name(stream)?, stream_arguments(arguments)?);
        // The declare of an existing stream checks the permission and compares the arguments.
        let outcome = match self.client.has_queue(&name)? {
            true => Err(Error::Routine(Code::STREAM_ALREADY_EXISTS)),
            false => Ok(()),
        };
        self.start_plan(vec![Step::DeclareStream(name, arguments)], outcome)
    }

    pub(super) fn delete(&mut self, stream: &str) -> Result {
        // The deletion itself refuses a missing permission, so that the audit trail records it.
        self.client
            .read_metadata(|view| match view.check(stream, Permission::Configure) {
                Ok(()) => expect_stream(view, stream),
                Err(refusal) => expect_stream(view, stream).or(Err(refusal)),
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
        let existing = self
            .client
            .read_metadata(|view| new.check_create(view.topology, Some(view.actor)))?;
        if existing.is_some() {
            return Err(Error::Routine(Code::STREAM_ALREADY_EXISTS));
        }
        let mut steps = vec![Step::DeclareExchange(ExchangeSpec {
            name: new.exchange.name,
            kind: new.exchange.kind,
            durable: new.exchange.durable,
            arguments: FieldTable::clone(&new.exchange.arguments),
            ..ExchangeSpec::default()
        })];
        for (stream, binding) in new.partitions {
            steps.push(Step::DeclareStream(
                stream.name,
                FieldTable::clone(&stream.arguments),
            ));
            steps.push(Step::Bind(BindingSpec {
                source: binding.source,
                destination: binding.destination,
                key: binding.routing_key,
                arguments: FieldTable::clone(&binding.arguments),
            }));
        }
        self.start_plan(steps, Ok(()))
    }

    pub(super) fn delete_super_stream(&mut self, name: &str) -> Result {
        let streams = self.client.read_metadata(|view| {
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
        });
        self.continue_plan()
    }

    pub(super) fn continue_plan(&mut self) -> Result {
        let Some(plan) = &mut self.frame.plan else {
            return Ok(());
        };
        while let Some(step) = plan.steps.get(plan.done) {
            if self.client.should_yield() {
                self.client.outbox().wake();
                return Err(Error::Waits);
            }
            self.client.begin_request();
            match step.clone().run(&mut self.client) {
                Ok(record) => (plan.done, plan.record) = (plan.done + 1, plan.record.max(record)),
                Err(fault) if fault.waits => return Err(Error::Waits),
                Err(fault) if step.has_conflict(&mut self.client) => return Err(fault.into()),
                Err(fault) => {
                    plan.steps = plan.steps[..plan.done]
                        .iter()
                        .rev()
                        .filter_map(Step::undo)
                        .collect();
                    (plan.done, plan.outcome) = (0, Err(fault.into()));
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
