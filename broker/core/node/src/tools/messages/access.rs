//! The permissions of the message tools, which are those of consuming and publishing.

use std::sync::Arc;

use leveret_auth::Identity;
use leveret_topology::{
    Actor, Budget, ExternalPermissions, INTERNAL_USER, Permission, Publication, QueueInfo, Refusal,
    Resource, Topology,
};
use serde::{Deserialize, Serialize};

use super::external::{BACKEND_TIMEOUT, ExternalUser, SavedLogin};
use super::{Messages, Result};
use crate::queues::search::unavailable;

/// The tags that open the HTTP API, or allow more in a job.
const ACCESS_TAGS: [&str; 5] = [
    "management",
    "policymaker",
    "monitoring",
    "administrator",
    "impersonator",
];

/// The user on whose behalf a message tool runs.
#[derive(Clone, Debug)]
pub struct Caller {
    pub(super) name: String,
    pub(super) may_impersonate: bool,
    pub(super) is_administrator: bool,
    /// The tags that the stored user had, and must keep for as long as its job runs.
    stored_tags: Vec<String>,
    pub(super) external: Option<Arc<ExternalUser>>,
    /// The caller polls the job that it starts, and the job ends if the polls do.
    pub(super) is_attending: bool,
}

/// A [`Caller`] as a job's task stores it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SavedCaller {
    name: String,
    may_impersonate: bool,
    is_administrator: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    stored_tags: Vec<String>,
    /// Set if an external backend decides the permissions.
    login: Option<SavedLogin>,
}

impl SavedCaller {
    pub fn of(caller: &Caller) -> SavedCaller {
        SavedCaller {
            name: caller.name.clone(),
            may_impersonate: caller.may_impersonate,
            is_administrator: caller.is_administrator,
            stored_tags: caller.stored_tags.clone(),
            login: caller
                .external
                .as_ref()
                .map(|user| user.saved.lock().clone()),
        }
    }

    /// The caller of a job that resumes.
    pub fn restored(&self) -> Caller {
        Caller {
            name: self.name.clone(),
            may_impersonate: self.may_impersonate,
            is_administrator: self.is_administrator,
            stored_tags: self.stored_tags.clone(),
            external: self
                .login
                .clone()
                .map(|login| ExternalUser::restored(&self.name, login)),
            is_attending: false,
        }
    }
}

impl Caller {
    /// The user of the CLI, who may do everything.
    pub fn operator() -> Caller {
        Caller {
            name: INTERNAL_USER.to_owned(),
            may_impersonate: true,
            is_administrator: true,
            stored_tags: Vec::new(),
            external: None,
            is_attending: false,
        }
    }

    /// Says whether the caller is a CLI command that waits for its job. The job then ends if the
    /// command does.
    pub fn attending(self, is_attending: bool) -> Caller {
        Caller {
            is_attending,
            ..self
        }
    }

    pub(super) fn is_operator(&self) -> bool {
        self.name == INTERNAL_USER
    }

    /// A user who has logged in. With an `identity`, an external backend decides the permissions.
    pub fn user(name: &str, tags: &[String], identity: Option<Arc<Identity>>) -> Caller {
        let may_impersonate = tags
            .iter()
            .any(|tag| tag == "impersonator" || tag == "administrator");
        let are_stored = (identity.as_ref()).is_none_or(|identity| identity.has_stored_tags());
        let is_needed = |tag: &&String| are_stored && ACCESS_TAGS.contains(&tag.as_str());
        Caller {
            stored_tags: tags.iter().filter(is_needed).cloned().collect(),
            name: name.to_owned(),
            may_impersonate,
            is_administrator: tags.iter().any(|tag| tag == "administrator"),
            external: identity
                .filter(|identity| !identity.has_stored_permissions())
                .map(ExternalUser::logged_in),
            is_attending: false,
        }
    }

    /// Makes the next checks ask the user's backend again.
    ///
    /// # Errors
    /// 403 if the user's token has expired.
    pub(super) fn forget_decisions(&self) -> Result<()> {
        let Some(user) = &self.external else {
            return Ok(());
        };
        if let Some(identity) = user.identity.get() {
            identity.forget();
        }
        if user.has_expired() {
            Err(Refusal::access(format!(
                "the token of user '{}' has expired",
                self.name
            )))
        } else {
            Ok(())
        }
    }

    pub(super) fn actor(&self) -> Actor<'_> {
        let external = self.external.as_deref();
        Actor::named(
            &self.name,
            external.map(|user| user as &dyn ExternalPermissions),
        )
    }

    fn check_tags(&self, topology: &Topology) -> Result<()> {
        let user = topology.user(&self.name);
        let has_tag = |tag: &str| user.is_some_and(|user| user.has_tag(tag));
        match self.stored_tags.iter().find(|tag| !has_tag(tag)) {
            Some(tag) if !has_tag("administrator") => Err(Refusal::access(format!(
                "user '{}' has lost the tag {tag}",
                self.name
            ))),
            _ => Ok(()),
        }
    }

    /// Only the operator may take messages from the queue of another connection.
    pub(super) fn check_not_exclusive(&self, queue: &QueueInfo) -> Result<()> {
        // An ending queue has no owner any more, so an administrator may look after its letters.
        let is_orphan = queue.is_ending() && self.is_administrator;
        if queue.is_exclusive() && !self.is_operator() && !is_orphan {
            return Err(Refusal::locked(queue.resource()));
        }
        Ok(())
    }

    pub(super) fn check_user_id(&self, user_id: Option<&[u8]>) -> Result<()> {
        if user_id.is_none_or(|id| self.may_impersonate || id == self.name.as_bytes()) {
            Ok(())
        } else {
            Err(Refusal::access(format!(
                "user '{}' may not publish the user_id of another user",
                self.name
            )))
        }
    }
}

impl Messages {
    pub(super) fn check_read(&self, caller: &Caller, vhost: &str, queue: &str) -> Result<()> {
        self.authorize(caller, vhost, &|topology, actor| {
            topology.check_permission(actor, Resource::queue(vhost, queue), Permission::Read)
        })
    }

    pub(super) fn check_write(&self, caller: &Caller, vhost: &str, exchange: &str) -> Result<()> {
        self.authorize(caller, vhost, &|topology, actor| {
            topology.check_permission(
                actor,
                Resource::exchange(vhost, exchange),
                Permission::Write,
            )
        })
    }

    pub(super) fn check_publish(
        &self,
        caller: &Caller,
        vhost: &str,
        exchange: &str,
        key: &[u8],
    ) -> Result<()> {
        self.authorize(caller, vhost, &|topology, actor| {
            topology
                .check_publish(actor, vhost, exchange, key)
                .map(drop)
        })
    }

    /// Checks the caller's own routes on the way of a message.
    pub(super) fn check_routes(
        &self,
        caller: &Caller,
        vhost: &str,
        exchange: &str,
        publication: Publication<'_>,
    ) -> Result<()> {
        self.authorize(caller, vhost, &|topology, actor| {
            let entry = Resource::exchange(vhost, exchange);
            let mut budget = Budget::of_unit(Budget::UNIT_STEPS_MAX);
            let allowed = topology.check_routes_of_message(actor, entry, publication, &mut budget);
            match allowed.map_err(|_| Budget::refusal(vhost, exchange))? {
                // The text could name a key of `BCC`.
                Err(refusal) if publication.routing_keys.len() > 1 => Err(Refusal::new(
                    refusal.reply_code,
                    format!(
                        "a route behind exchange '{exchange}' is refused for user '{}'",
                        caller.name
                    ),
                )),
                checked => checked.map(drop),
            }
        })
    }

    /// Whether a message of the caller may name this exchange and key. The exchange need not exist.
    pub(super) fn may_name(
        &self,
        caller: &Caller,
        vhost: &str,
        exchange: &str,
        key: &[u8],
    ) -> Result<bool> {
        let checked = self.authorize(caller, vhost, &|topology, actor| {
            topology.check_routing_key(actor, Resource::exchange(vhost, exchange), key)
        });
        match checked {
            Err(refusal) if refusal.reply_code == leveret_amqp_codec::ReplyCode::AccessRefused => {
                Ok(false)
            }
            other => other.map(|()| true),
        }
    }

    /// Runs a check, again after each decision that it has lacked from an external backend.
    fn authorize(
        &self,
        caller: &Caller,
        vhost: &str,
        check: &dyn Fn(&Topology, &Actor<'_>) -> Result<()>,
    ) -> Result<()> {
        let actor = caller.actor();
        loop {
            let topology = self.base.topology();
            let result = topology
                .check_vhost_access(&actor, vhost)
                .map_err(|refusal| Refusal::access(refusal.text))
                .and_then(|()| caller.check_tags(&topology))
                .and_then(|()| check(&topology, &actor));
            drop(topology);
            if !self.ask_backend(caller)? {
                return result;
            }
        }
    }

    /// Obtains the decisions that checks have lacked, and returns whether there were any. Blocks.
    pub(super) fn ask_backend(&self, caller: &Caller) -> Result<bool> {
        let identity = caller
            .external
            .as_ref()
            .and_then(|user| user.identity.get());
        let waiting = identity.filter(|identity| identity.has_unresolved());
        let Some((identity, auth)) = waiting.zip(self.rules.auth()) else {
            return Ok(false);
        };
        let identity = Arc::clone(identity);
        let (sender, answers) = crossbeam_channel::bounded(1);
        let _task =
            auth.spawn(async move { sender.send(identity.resolve().await.is_ok()).is_ok() });
        if leveret_host::sync::receive(&answers, BACKEND_TIMEOUT) != Some(true) {
            return Err(unavailable("an authentication backend failed; see the log"));
        }
        Ok(true)
    }
}
