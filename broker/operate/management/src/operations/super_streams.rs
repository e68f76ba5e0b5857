//! Creates and deletes super streams for an operator.

use leveret_amqp_codec::ReplyCode;
use leveret_topology::{
    Actor, Command, DeclareQueue, DeleteExchange, DeleteQueue, Name, Refusal, SuperStream,
};

use super::vhosts::VhostHandle;
use super::{Backend, OperationError, Result};

/// The way in which an operator names the partitions.
#[derive(Debug, Clone, Copy)]
pub enum Partitioning<'a> {
    /// This many, with the binding keys 0, 1 and so on.
    Count(u64),
    /// One for each of these binding keys, which commas separate.
    Keys(&'a str),
}

fn refused(text: impl Into<String>) -> OperationError {
    Refusal::precondition(text.into()).into()
}

impl Partitioning<'_> {
    /// The binding keys. Fails if there is none, or more than `limit`.
    pub fn keys(self, limit: usize) -> Result<Vec<String>> {
        /// Bounds the memory of a request if the configuration sets no limit.
        const PARTITIONS_MAX: usize = 1 << 16;
        let limit = limit.min(PARTITIONS_MAX);
        let keys: Vec<String> = match self {
            Self::Count(count) => (0..count)
                .take(limit + 1)
                .map(|key| key.to_string())
                .collect(),
            Self::Keys(list) => {
                let keys = list.split(',').map(str::trim).filter(|key| !key.is_empty());
                keys.take(limit + 1).map(str::to_owned).collect()
            }
        };
        match keys.len() {
            0 => Err(refused("The partition number must be greater than 0")),
            count if count > limit => Err(refused(format!(
                "The partition number must not exceed {limit}"
            ))),
            _ => Ok(keys),
        }
    }
}

impl<B: Backend> VhostHandle<B> {
    /// Creates a super stream with the permissions of `actor`. `place` chooses the group of the
    /// partition with a number. If a step is refused, such as by a limit, the earlier ones are undone.
    pub fn add_super_stream(
        self,
        actor: Option<&Actor<'_>>,
        name: &str,
        keys: &[String],
        arguments: &[(&str, String)],
        place: &dyn Fn(usize, &mut DeclareQueue),
    ) -> Result {
        let streams = Vec::from_iter(keys.iter().map(|key| format!("{name}-{key}")));
        let streams = Vec::from_iter(streams.iter().map(String::as_str));
        let keys = Vec::from_iter(keys.iter().map(String::as_str));
        let arguments = Vec::from_iter(
            arguments
                .iter()
                .map(|(name, value)| (*name, value.as_str())),
        );
        let new = SuperStream::new(&self.name, name, (&streams, &keys), &arguments, keys.len())?;
        if let Some(existing) = new.check_create(&self.backend.topology(), actor)? {
            return Err(refused(format!("{existing} exists already")));
        }
        let (name, mut created) = (new.declare.name.clone(), Vec::new());
        let result = self.declare_all(new, place, &mut created);
        let is_refused = matches!(&result, Err(OperationError::Refused(refusal)) if refusal.reply_code == ReplyCode::PreconditionFailed);
        if is_refused
            && self
                .backend
                .topology()
                .exchange(&self.name, &name)
                .is_none()
        {
            for name in created {
                let (vhost, id) = (self.name.clone(), None);
                // The first error is the one to report, and the next attempt uses a stream that stays.
                let _ = self.backend.commit(Command::DeleteQueue(DeleteQueue {
                    vhost,
                    name,
                    id,
                    keeps_letters: false,
                }));
            }
        }
        result
    }

    fn declare_all(
        &self,
        new: SuperStream,
        place: &dyn Fn(usize, &mut DeclareQueue),
        created: &mut Vec<Name>,
    ) -> Result {
        for (order, mut declare) in new.streams.into_iter().enumerate() {
            let name = declare.name.clone();
            if self.backend.topology().queue(&self.name, &name).is_none() {
                place(order, &mut declare);
                self.backend.commit(declare.into())?;
                created.push(name);
            }
        }
        self.backend
            .commit(Command::DeclareSuperStream(new.declare))
    }

    /// Deletes a super stream's partitions, and then its exchange.
    pub fn delete_super_stream(self, name: &str) -> Result {
        let streams = SuperStream::check_delete(&self.backend.topology(), None, &self.name, name)?;
        for stream in streams {
            self.backend.commit(Command::DeleteQueue(DeleteQueue {
                vhost: stream.vhost.clone(),
                name: stream.name.clone(),
                id: Some(stream.id),
                keeps_letters: false,
            }))?;
        }
        self.backend.commit(Command::DeleteExchange(DeleteExchange {
            vhost: self.name.clone(),
            name: name.into(),
            if_unused: false,
        }))
    }
}
