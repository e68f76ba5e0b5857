//! Lets an external backend decide one user's permissions in place of the stored ones.
//!
//! Every permission check consults this module, so a backend sees exactly the checks that a stored
//! user meets. The backend is set for a scope on the calling thread, because [`super::Actor`] is
//! built by literal outside this workspace and cannot gain a field. Applying a command checks no
//! permission, so the state machine does not depend on it.

use std::cell::RefCell;
use std::sync::Arc;

use leveret_protocol::ReplyCode;

use super::Permission;
use crate::model::Resource;
use crate::refusal::Refusal;

/// A user's request for access.
#[derive(Debug, Clone, Copy)]
pub enum AccessRequest<'a> {
    /// To enter a virtual host.
    Vhost(&'a str),
    /// To use a queue or an exchange.
    Resource(Resource<'a>, Permission),
    /// To use a routing key or a binding key with a topic exchange.
    Topic(Resource<'a>, Permission, &'a [u8]),
}

/// The permissions of one user that the broker does not store.
pub trait ExternalPermissions {
    /// The user's name.
    fn user(&self) -> &str;

    /// Decides a request. Must not block, because the caller holds the topology lock.
    ///
    /// # Errors
    /// The request is refused. The text is appended to the usual refusal, and may be empty.
    fn check(&self, request: AccessRequest<'_>) -> Result<(), String>;
}

type Current = Option<Arc<dyn ExternalPermissions>>;

thread_local! {
    static CURRENT: RefCell<Current> = const { RefCell::new(None) };
}

/// Restores the thread's previous value on drop.
struct Restore(Current);

impl Drop for Restore {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

/// Runs `work`, in which `permissions` decides every check of its user.
pub fn with_external_permissions<R>(
    permissions: Arc<dyn ExternalPermissions>,
    work: impl FnOnce() -> R,
) -> R {
    let _restore = Restore(CURRENT.replace(Some(permissions)));
    work()
}

/// The external decision, or `None` if the stored permissions apply to `user`.
pub(super) fn check(user: &str, request: AccessRequest<'_>) -> Option<Result<(), Refusal>> {
    let decided = CURRENT.with_borrow(|current| {
        let permissions = current.as_ref().filter(|granted| granted.user() == user)?;
        Some(permissions.check(request))
    })?;
    Some(decided.map_err(|detail| {
        let (code, subject) = match request {
            AccessRequest::Vhost(vhost) => (ReplyCode::NotAllowed, format!("vhost '{vhost}'")),
            AccessRequest::Resource(resource, _) => {
                (ReplyCode::AccessRefused, resource.to_string())
            }
            AccessRequest::Topic(exchange, _, key) => {
                let key = String::from_utf8_lossy(key);
                (
                    ReplyCode::AccessRefused,
                    format!("topic '{key}' in {exchange}"),
                )
            }
        };
        let access = match request {
            AccessRequest::Vhost(_) => "access",
            AccessRequest::Resource(_, permission) | AccessRequest::Topic(_, permission, _) => {
                crate::wording::access(permission)
            }
        };
        Refusal::new(
            code,
            format!("{access} to {subject} refused for user '{user}'{detail}"),
        )
    }))
}
