//! Lets an external backend decide one user's permissions in place of the stored ones.
//!
//! Every permission check consults this module, so a backend sees exactly the checks that a stored
//! user meets. Applying a command checks no permission, so the state machine does not depend on it.

use std::fmt::Debug;

use leveret_amqp_codec::ReplyCode;

use super::{Actor, Permission};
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
pub trait ExternalPermissions: Debug + Sync {
    /// Decides a request. Must not block, because the caller holds the topology lock.
    ///
    /// # Errors
    /// The request is refused. The text is appended to the usual refusal, and may be empty.
    fn check(&self, request: AccessRequest<'_>) -> Result<(), String>;

    /// Whether the user has a tag.
    fn has_tag(&self, tag: &str) -> bool;
}

/// The external decision, or `None` if the stored permissions apply to `actor`.
pub(super) fn check(actor: &Actor<'_>, request: AccessRequest<'_>) -> Option<Result<(), Refusal>> {
    let decided = actor.external?.check(request);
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
            format!(
                "{access} to {subject} refused for user '{}'{detail}",
                actor.user
            ),
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::State;

    #[derive(Debug)]
    struct Always(Result<(), String>);

    impl ExternalPermissions for Always {
        fn check(&self, _: AccessRequest<'_>) -> Result<(), String> {
            self.0.clone()
        }

        fn has_tag(&self, _: &str) -> bool {
            false
        }
    }

    #[test]
    fn external_permissions_replace_the_stored_ones() {
        let topology = State::new().topology;
        let queue = Resource::queue("/", "q");
        let allowed = Always(Ok(()));
        let stranger = Actor::named("stranger", Some(&allowed));
        assert!(topology.check_vhost_access(&stranger, "/").is_ok());
        assert!(
            topology
                .check_permission(&stranger, queue, Permission::Read)
                .is_ok()
        );
        let refused = Always(Err(": no".to_owned()));
        let guest = Actor::named("guest", Some(&refused));
        let refusal = topology.check_vhost_access(&guest, "/").unwrap_err();
        assert!(refusal.text.ends_with("refused for user 'guest': no"));
        assert!(
            topology
                .check_permission(&guest, queue, Permission::Read)
                .is_err()
        );
    }
}
