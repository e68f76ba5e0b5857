//! Virtual hosts and their limits.

use leveret_amqp_codec::ReplyCode;
use leveret_topology::{Command, DeleteVhost, Name, PutVhost, SetVhostLimits, VHost};

use super::{Backend, Limits, OperationError, Operations, Result, clean_tags, named_limits};

/// The longest name that AMQP can carry.
const NAME_BYTES_MAX: usize = 255;

/// The attributes to change. A virtual host keeps those that are `None`.
#[derive(Default)]
pub struct VhostChange<'a> {
    /// The description.
    pub description: Option<&'a str>,
    /// The tags.
    pub tags: Option<Vec<&'a str>>,
    /// The type of the queues that name none.
    pub default_queue_type: Option<&'a str>,
    /// Whether the firehose is on.
    pub tracing: Option<bool>,
    /// Whether a delete is refused.
    pub protected_from_deletion: Option<bool>,
    /// The user who gets all permissions if the virtual host is new.
    pub creator: Option<&'a str>,
}

/// The operations on an existing virtual host, its policies and its parameters.
pub struct VhostHandle<B> {
    pub(super) backend: B,
    pub(super) name: Name,
}

impl<B: Backend> Operations<B> {
    /// Finds a virtual host.
    pub fn vhost(&self, name: &str) -> Result<VhostHandle<B>> {
        let (backend, name) = (self.0, Name::from(name));
        let handle = VhostHandle { backend, name };
        handle.read(|_| ())?;
        Ok(handle)
    }

    /// Creates or changes a virtual host. Returns whether it is new.
    pub fn put_vhost(&self, name: &str, change: VhostChange<'_>) -> Result<bool> {
        let current = self.0.topology().vhost(name).map(PutVhost::unchanged);
        let is_new = current.is_none();
        if is_new && name.len() > NAME_BYTES_MAX {
            return Err(OperationError::NameTooLong);
        }
        let kept = current.map(|vhost| (vhost.description, vhost.tags));
        let (description, tags) = kept.unwrap_or_default();
        self.0.commit(Command::PutVhost(PutVhost {
            name: Name::from(name),
            description: change.description.map_or(description, str::to_owned),
            tags: change.tags.as_deref().map_or(tags, clean_tags),
            default_queue_type: change.default_queue_type.map(Name::from),
            tracing: change.tracing,
            protected_from_deletion: change.protected_from_deletion,
            user: change.creator.map(Name::from),
            ..Default::default()
        }))?;
        Ok(is_new)
    }
}

impl<B: Backend> VhostHandle<B> {
    pub(super) fn read<T>(&self, read: impl FnOnce(&VHost) -> T) -> Result<T> {
        let found = self.backend.topology().vhost(&self.name).map(read);
        found.ok_or_else(|| OperationError::NoVhost(self.name.clone()))
    }

    /// Changes attributes.
    pub fn update(self, change: VhostChange<'_>) -> Result {
        Operations(self.backend).put_vhost(&self.name, change)?;
        Ok(())
    }

    /// Turns the firehose on or off.
    pub fn set_tracing(self, on: bool) -> Result {
        self.update(VhostChange {
            tracing: Some(on),
            ..VhostChange::default()
        })
    }

    /// Switches the view of calls on or off.
    pub fn set_call_view(self, is_on: bool) -> Result {
        self.backend.commit(Command::SetCallView {
            vhost: self.name,
            is_on,
        })
    }

    /// Turns deletion protection on or off.
    pub fn set_protection(self, on: bool) -> Result {
        self.update(VhostChange {
            protected_from_deletion: Some(on),
            ..VhostChange::default()
        })
    }

    /// Deletes the virtual host with all that it contains.
    pub fn delete(self) -> Result {
        let delete = DeleteVhost { name: self.name };
        match self.backend.commit(Command::DeleteVhost(delete)) {
            Err(OperationError::Refused(refusal))
                if refusal.reply_code == ReplyCode::PreconditionFailed =>
            {
                Err(OperationError::Protected(refusal))
            }
            other => other,
        }
    }

    fn limits(&self) -> Result<Limits> {
        self.read(|vhost| named_limits(vhost.limits()))
    }

    /// Sets these limits, and removes the others.
    pub fn replace_limits(self, limits: Limits) -> Result {
        self.backend.commit(Command::SetVhostLimits(SetVhostLimits {
            vhost: self.name,
            limits,
        }))
    }

    /// Sets these limits, and keeps the others.
    pub fn set_limits(self, limits: Limits) -> Result {
        let mut all = self.limits()?;
        all.extend(limits);
        self.replace_limits(all)
    }

    /// Removes one limit, if the virtual host has it.
    pub fn clear_limit(self, name: &str) -> Result {
        let mut limits = self.limits()?;
        let removed = limits.remove(name);
        removed.map_or(Ok(()), |_| self.replace_limits(limits))
    }

    /// Removes all limits. Fails if there are none.
    pub fn clear_limits(self) -> Result {
        if self.limits()?.is_empty() {
            Err(OperationError::NoParameter)
        } else {
            self.replace_limits(Limits::new())
        }
    }
}
