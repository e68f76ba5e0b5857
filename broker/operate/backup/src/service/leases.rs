//! State that a node keeps between a client's requests, and drops when the client stops asking.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use leveret_ctl::protocol::Failure;
use leveret_host::Age;
use leveret_host::sync::WaitMutex;
use parking_lot::Mutex;

use super::{refused, temporary};

/// Limit on the values of one type. Each may hold disk space or a large message.
const LEASES_MAX: usize = 4;
/// How often a lease is checked for expiry.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A value and the end of its last use.
type Lease<T> = Arc<WaitMutex<(T, Instant)>>;
type Table<T> = Mutex<HashMap<String, Lease<T>>>;

/// Leased values by token.
pub(super) struct Leases<T>(Arc<Table<T>>);

impl<T> Default for Leases<T> {
    fn default() -> Self {
        Leases(Arc::default())
    }
}

impl<T: Send + 'static> Leases<T> {
    /// Keeps `value` until it has not been used for `lease`. Returns the token.
    pub(super) fn insert(
        &self,
        token: String,
        value: T,
        lease: Duration,
    ) -> Result<String, Failure> {
        let mut table = self.0.lock();
        if table.len() >= LEASES_MAX {
            return Err(temporary(format!(
                "this node already serves {LEASES_MAX} such commands. Try again when one has ended"
            )));
        }
        let (weak, watched) = (Arc::downgrade(&self.0), token.clone());
        let spawned =
            leveret_host::thread::spawn("backup-lease", move || expire(&weak, &watched, lease));
        spawned.map_err(|error| temporary(format!("cannot start a thread: {error}")))?;
        table.insert(
            token.clone(),
            Arc::new(WaitMutex::new((value, leveret_host::now()))),
        );
        Ok(token)
    }

    /// Uses a value and renews its lease.
    pub(super) fn with<R>(&self, token: &str, f: impl FnOnce(&mut T) -> R) -> Result<R, Failure> {
        let lease = self.0.lock().get(token).cloned().ok_or_else(|| {
            refused("the node has dropped this command's state: it restarted, or the lease expired")
        })?;
        let mut lease = lease.lock();
        let result = f(&mut lease.0);
        lease.1 = leveret_host::now();
        Ok(result)
    }

    /// Drops the values that `is_wanted` accepts and that have not been used for `time`. Returns
    /// whether there were any.
    pub(super) fn remove_idle(&self, time: Duration, is_wanted: fn(&T) -> bool) -> bool {
        let is_idle = |_: &String, lease: &mut Lease<T>| {
            lease
                .try_lock()
                .is_some_and(|it| it.1.age() >= time && is_wanted(&it.0))
        };
        let removed: Vec<_> = self.0.lock().extract_if(is_idle).collect();
        !removed.is_empty()
    }

    pub(super) fn remove(&self, token: &str) {
        // The value is dropped after the lock is released.
        let _removed = self.0.lock().remove(token);
    }
}

/// Runs until the lease is removed or has expired.
fn expire<T>(table: &Weak<Table<T>>, token: &str, lease: Duration) {
    loop {
        leveret_host::thread::sleep(POLL_INTERVAL);
        let Some(table) = table.upgrade() else { return };
        let Some(value) = table.lock().get(token).cloned() else {
            return;
        };
        if value.try_lock().is_some_and(|v| v.1.age() >= lease) {
            table.lock().remove(token);
            tracing::info!("a backup or restore command stopped responding; its state is released");
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_idle_values_of_the_wanted_kind_give_way() {
        let (leases, hour) = (Leases::<bool>::default(), Duration::from_secs(3600));
        for value in [false, true] {
            assert!(leases.insert(value.to_string(), value, hour).is_ok());
        }
        let remove = |time| leases.remove_idle(time, |value| *value);
        assert!(!remove(hour));
        let in_use = leases.with("true", |_| remove(Duration::ZERO));
        assert_eq!(in_use.ok(), Some(false));
        assert!(remove(Duration::ZERO));
        assert!(leases.with("true", |_| ()).is_err());
        assert!(leases.with("false", |_| ()).is_ok());
    }
}
