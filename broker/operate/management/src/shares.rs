//! Keeps a share of the API's connections and concurrent requests for other users and for
//! administrators.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use leveret_topology::Tenant;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::login::Caller;

/// Maximum open HTTP connections, for the API and for metrics separately.
pub const CONNECTIONS_MAX: u64 = leveret_config::HTTP_CONNECTIONS_MAX;

/// The permits of a request. Dropping them ends its turn.
pub(crate) type Permit = Vec<OwnedSemaphorePermit>;

/// A limit on concurrent requests of one kind. One user gets half of it, and the last permit is for
/// administrators.
pub(crate) struct Permits {
    all: Arc<Semaphore>,
    tenants: Arc<Semaphore>,
    users: Mutex<HashMap<String, Weak<Semaphore>>>,
    user_max: usize,
}

impl Permits {
    pub fn new(max: usize) -> Permits {
        Permits {
            all: Arc::new(Semaphore::new(max)),
            tenants: Arc::new(Semaphore::new(max - 1)),
            users: Mutex::default(),
            user_max: max / 2,
        }
    }

    fn of_user(&self, user: &str) -> Arc<Semaphore> {
        let mut users = self.users.lock();
        users.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            users.retain(|_, own| own.strong_count() > 0);
            let own = Arc::new(Semaphore::new(self.user_max));
            users.insert(user.to_owned(), Arc::downgrade(&own));
            own
        })
    }

    /// Waits until a request of `caller` may run.
    pub async fn acquire(&self, caller: &Caller) -> Permit {
        let shares =
            (!caller.is_admin()).then(|| [self.of_user(&caller.name), Arc::clone(&self.tenants)]);
        let mut permit = Permit::new();
        for semaphore in shares.into_iter().flatten().chain([Arc::clone(&self.all)]) {
            permit.extend(semaphore.acquire_owned().await.ok());
        }
        permit
    }
}

/// The user for whom a connection counts. The connection holds it until it closes.
#[derive(Default)]
pub(crate) struct Seat(Mutex<Option<Arc<()>>>);

/// The connections on which users other than administrators have logged in. A user's count is that
/// of the references to its token.
#[derive(Default)]
pub(crate) struct Seats(Mutex<HashMap<String, Weak<()>>>);

impl Seats {
    /// Counts a connection for `caller`, unless it counts already. Returns `false` if the user has
    /// used its share of `limit`.
    pub fn take(&self, seat: &Seat, caller: &Caller, limit: u64) -> bool {
        let mut seat = seat.0.lock();
        if seat.is_some() || caller.is_admin() {
            return true;
        }
        let mut users = self.0.lock();
        users.retain(|_, token| token.strong_count() > 0);
        let used = users
            .values()
            .map(|slots| slots.strong_count() as u64)
            .sum();
        let own = users.get(&caller.name).cloned().unwrap_or_default();
        if used >= Tenant::ORDINARY.ceiling(limit, used, own.strong_count() as u64) {
            return false;
        }
        let token = seat.insert(own.upgrade().unwrap_or_default());
        users.insert(caller.name.clone(), Arc::downgrade(token));
        true
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// The permits that a user gets without waiting.
    fn take_all(permits: &Permits, name: &str, tag: &str) -> Vec<Permit> {
        let caller = Caller {
            name: name.to_owned(),
            login_name: String::new(),
            password: String::new(),
            tags: vec![tag.to_owned()],
            peer: ([127, 0, 0, 1], 1).into(),
            identity: None,
        };
        let context = &mut Context::from_waker(Waker::noop());
        let next = || match std::pin::pin!(permits.acquire(&caller)).poll(context) {
            Poll::Ready(permit) => Some(permit),
            Poll::Pending => None,
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn searches_of_one_user_do_not_make_the_next_user_wait() {
        let permits = Permits::new(crate::api::SEARCHES_MAX);
        let held = ["a", "b"].map(|name| take_all(&permits, name, "management"));
        assert_eq!(held.each_ref().map(Vec::len), [2, 1]);
    }

    #[test]
    fn one_user_leaves_permits_to_the_next_and_to_administrators() {
        let permits = Permits::new(8);
        let users = [
            ("a", "management"),
            ("b", "management"),
            ("c", "administrator"),
        ];
        let held = users.map(|(name, tag)| take_all(&permits, name, tag));
        assert_eq!(held.each_ref().map(Vec::len), [4, 3, 1]);
        drop(held);
        assert_eq!(take_all(&permits, "c", "administrator").len(), 8);
    }
}
