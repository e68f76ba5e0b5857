//! The reply texts that RabbitMQ 4 has reworded.
//!
//! The choice holds for the whole process, like a locale. It changes no outcome, so the nodes of a
//! cluster may differ in it.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::Permission;

static IS_RABBITMQ_4: AtomicBool = AtomicBool::new(false);

/// Chooses RabbitMQ 4's texts, or those of 3.10.
pub fn choose(is_rabbitmq_4: bool) {
    IS_RABBITMQ_4.store(is_rabbitmq_4, Ordering::Relaxed);
}

/// The chosen one of two wordings.
pub fn either<T>(of_rabbitmq_3: T, of_rabbitmq_4: T) -> T {
    if IS_RABBITMQ_4.load(Ordering::Relaxed) {
        of_rabbitmq_4
    } else {
        of_rabbitmq_3
    }
}

/// The start of a refusal for a missing permission.
pub(crate) fn access(permission: Permission) -> &'static str {
    let named = match permission {
        Permission::Configure => "configure access",
        Permission::Write => "write access",
        Permission::Read => "read access",
    };
    either("access", named)
}
