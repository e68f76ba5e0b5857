//! Throttles password guessing, over AMQP and HTTP alike.
//!
//! Too many different wrong passwords for one user from one address block further attempts for that
//! pair until a time window ends. A whole OpenStack deployment can sit behind one address (NAT,
//! HAProxy), so two rules keep its services from being locked out. A repeated wrong password counts
//! once. And the password that last succeeded for the pair is always verified. A client that has
//! not logged in from that address since the node started may have to wait.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// Different wrong passwords per user and address within [`WINDOW_MS`]. Further attempts are
/// refused without verification.
const GUESSES_MAX: usize = 20;
/// The time window in which wrong passwords count towards `GUESSES_MAX`.
const WINDOW_MS: u64 = 30_000;
/// Limit on the tracked pairs of address and user.
const SOURCES_MAX: usize = 50_000;

/// The key that attempts are counted under: client address and user name.
type Source = (IpAddr, Box<str>);

/// The password history of one user and address. Passwords are stored as hashes.
#[derive(Debug, Default)]
struct History {
    /// The last correct password.
    right: Option<u64>,
    /// The different wrong passwords since `since_ms`.
    wrong: Vec<u64>,
    since_ms: u64,
}

impl History {
    fn is_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.since_ms) >= WINDOW_MS
    }
}

/// The login throttle: recent passwords by address and user.
#[derive(Debug, Default)]
pub struct Guesses {
    history: Mutex<FxHashMap<Source, History>>,
    /// A keyed hash with a random key, so that a stored hash does not reveal the password.
    hasher: RandomState,
}

/// Truncates a user name, which is unchecked client input, to 255 bytes.
pub(crate) fn truncate_user(user: &str) -> &str {
    const BYTES_MAX: usize = 255;
    let ends = user.char_indices().map(|(at, c)| at + c.len_utf8());
    let end = ends.take_while(|end| *end <= BYTES_MAX).last();
    &user[..end.unwrap_or(0)]
}

/// Builds the key for a client. An IPv6 host controls its whole /64, so that counts as one address.
fn source(from: IpAddr, user: &str) -> Source {
    let from = match from.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    };
    (from, truncate_user(user).into())
}

impl Guesses {
    /// Calls `verify` and records the outcome. Returns `None` without calling it if the address and
    /// user are throttled.
    pub fn verify<T, E>(
        &self,
        (from, user, password): (IpAddr, &str, &[u8]),
        now_ms: u64,
        verify: impl FnOnce() -> Result<T, E>,
    ) -> Option<Result<T, E>> {
        if !self.may_try(from, user, password, now_ms) {
            return None;
        }
        let verified = verify();
        match verified {
            Ok(_) => self.right(from, user, password, now_ms),
            Err(_) => self.wrong(from, user, password, now_ms),
        }
        Some(verified)
    }

    /// Whether this attempt may be verified now.
    pub fn may_try(&self, from: IpAddr, user: &str, password: &[u8], now_ms: u64) -> bool {
        let hash = self.hasher.hash_one(password);
        self.history
            .lock()
            .get(&source(from, user))
            .is_none_or(|history| {
                history.wrong.len() < GUESSES_MAX
                    || history.is_expired(now_ms)
                    || history.right == Some(hash)
            })
    }

    /// Records a correct password.
    fn right(&self, from: IpAddr, user: &str, password: &[u8], now_ms: u64) {
        let hash = self.hasher.hash_one(password);
        self.update(from, user, now_ms, |history| history.right = Some(hash));
    }

    /// Records a wrong password.
    fn wrong(&self, from: IpAddr, user: &str, password: &[u8], now_ms: u64) {
        let hash = self.hasher.hash_one(password);
        self.update(from, user, now_ms, |history| {
            if history.is_expired(now_ms) {
                history.wrong.clear();
            }
            if history.wrong.is_empty() {
                history.since_ms = now_ms;
            }
            if history.wrong.len() < GUESSES_MAX && !history.wrong.contains(&hash) {
                history.wrong.push(hash);
            }
        });
    }

    fn update(&self, from: IpAddr, user: &str, now_ms: u64, update: impl FnOnce(&mut History)) {
        let (mut history, source) = (self.history.lock(), source(from, user));
        if !history.contains_key(&source) {
            evict(&mut history, now_ms);
        }
        update(history.entry(source).or_default());
    }
}

/// Makes space in a full table. Evicts expired failures first, then all pairs that never succeeded,
/// then everything.
fn evict(history: &mut FxHashMap<Source, History>, now_ms: u64) {
    if history.len() < SOURCES_MAX {
        return;
    }
    history.retain(|_, history| history.right.is_some() || !history.is_expired(now_ms));
    if history.len() >= SOURCES_MAX {
        history.retain(|_, history| history.right.is_some());
    }
    if history.len() >= SOURCES_MAX {
        history.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

    fn guess(guesses: &Guesses, from: IpAddr, times: usize, now_ms: u64) {
        for n in 0..times {
            guesses.wrong(from, "nova", &n.to_be_bytes(), now_ms);
        }
    }

    #[test]
    fn many_wrong_passwords_throttle_the_source() {
        let guesses = Guesses::default();
        guess(&guesses, HERE, GUESSES_MAX - 1, 0);
        assert!(guesses.may_try(HERE, "nova", b"x", 0));
        guess(&guesses, HERE, GUESSES_MAX, 0);
        assert!(!guesses.may_try(HERE, "nova", b"x", WINDOW_MS - 1));
        assert!(guesses.may_try(HERE, "nova", b"x", WINDOW_MS));
        assert!(guesses.may_try(HERE, "neutron", b"x", 0));
        assert!(guesses.may_try(IpAddr::from([10, 0, 0, 2]), "nova", b"x", 0));
    }

    #[test]
    fn services_behind_one_address_do_not_lock_each_other_out() {
        let guesses = Guesses::default();
        // A service that still uses the previous password.
        for now_ms in 0..1000 {
            guesses.wrong(HERE, "nova", b"old", now_ms);
        }
        assert!(guesses.may_try(HERE, "nova", b"x", 1000));
        guesses.right(HERE, "nova", b"right", 1000);
        guess(&guesses, HERE, 1000, 1000);
        assert!(guesses.may_try(HERE, "nova", b"right", 1000));
        assert!(!guesses.may_try(HERE, "nova", b"another guess", 1000));
    }

    #[test]
    fn ipv6_network_is_one_source() {
        let guesses = Guesses::default();
        guess(&guesses, "2001:db8::1".parse().unwrap(), GUESSES_MAX, 0);
        assert!(!guesses.may_try("2001:db8::2:3:4".parse().unwrap(), "nova", b"x", 0));
        assert!(guesses.may_try("2001:db8:0:1::1".parse().unwrap(), "nova", b"x", 0));
    }

    #[test]
    fn table_is_bounded_and_evicts_failures_first() {
        let guesses = Guesses::default();
        guesses.right(HERE, "nova", b"right", 0);
        for n in 0..SOURCES_MAX + 10 {
            guesses.wrong(HERE, &n.to_string(), b"x", 0);
        }
        assert!(guesses.history.lock().len() <= SOURCES_MAX);
        guess(&guesses, HERE, GUESSES_MAX, 0);
        assert!(guesses.may_try(HERE, "nova", b"right", 0));
    }
}
