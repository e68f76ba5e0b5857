//! Passwords that are guessed, over AMQP or HTTP: who tries many for one user has to wait. Whoever was let in from the same address is not shut out for it; who comes
//! there for the first time since the node's start may have to wait as well.
//!
//! Behind one address there may be a whole OpenStack (NAT, HAProxy), so an address alone is no reason to refuse. Two things tell services from
//! somebody who guesses: services try the same password again and again, which counts once, and they were let in before. So the password that was right
//! last, from the same address, is always looked at, however many others were tried there meanwhile.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// Different wrong passwords of one user from one address within [`WINDOW_MS`] before more are refused unseen.
const GUESSES_MAX: usize = 20;
/// How long a wrong password counts.
const WINDOW_MS: u64 = 30_000;
/// Pairs of address and user that are remembered at a time.
const KNOWN_MAX: usize = 50_000;

/// An address and a user.
type Source = (IpAddr, Box<str>);

/// What was tried for a user from an address. Passwords are hashes.
#[derive(Debug, Default)]
struct Known {
    /// The last that was right.
    right: Option<u64>,
    /// Different ones that were wrong since `since_ms`.
    wrong: Vec<u64>,
    since_ms: u64,
}

impl Known {
    fn is_over(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.since_ms) >= WINDOW_MS
    }
}

/// What was tried, and from where.
#[derive(Debug, Default)]
pub struct Guesses {
    known: Mutex<FxHashMap<Source, Known>>,
    /// Keyed by chance: what is remembered of a wrong password tells nobody anything.
    hasher: RandomState,
}

/// What is remembered of a user's name, which is whatever was sent.
pub(crate) fn short(user: &str) -> &str {
    const BYTES_MAX: usize = 255;
    let ends = user.char_indices().map(|(at, c)| at + c.len_utf8());
    let end = ends.take_while(|end| *end <= BYTES_MAX).last();
    &user[..end.unwrap_or(0)]
}

/// Whoever has one address of IPv6 has the other 2^64 of its network as well.
fn source(from: IpAddr, user: &str) -> Source {
    let from = match from.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    };
    (from, short(user).into())
}

impl Guesses {
    /// Has a password verified that came from this address; `None`: too many were guessed from there, and it is not looked at.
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

    /// Whether this password of this user, from this address, is looked at now.
    fn may_try(&self, from: IpAddr, user: &str, password: &[u8], now_ms: u64) -> bool {
        let hash = self.hasher.hash_one(password);
        self.known
            .lock()
            .get(&source(from, user))
            .is_none_or(|known| {
                known.wrong.len() < GUESSES_MAX
                    || known.is_over(now_ms)
                    || known.right == Some(hash)
            })
    }

    /// The password was right.
    fn right(&self, from: IpAddr, user: &str, password: &[u8], now_ms: u64) {
        let hash = self.hasher.hash_one(password);
        self.note(from, user, now_ms, |known| known.right = Some(hash));
    }

    /// The password was wrong.
    fn wrong(&self, from: IpAddr, user: &str, password: &[u8], now_ms: u64) {
        let hash = self.hasher.hash_one(password);
        self.note(from, user, now_ms, |known| {
            if known.is_over(now_ms) {
                known.wrong.clear();
            }
            if known.wrong.is_empty() {
                known.since_ms = now_ms;
            }
            if known.wrong.len() < GUESSES_MAX && !known.wrong.contains(&hash) {
                known.wrong.push(hash);
            }
        });
    }

    fn note(&self, from: IpAddr, user: &str, now_ms: u64, note: impl FnOnce(&mut Known)) {
        let (mut known, source) = (self.known.lock(), source(from, user));
        if !known.contains_key(&source) {
            make_room(&mut known, now_ms);
        }
        note(known.entry(source).or_default());
    }
}

/// Forgets what is old if there is no place, then all that was wrong, and only then who was let in.
fn make_room(known: &mut FxHashMap<Source, Known>, now_ms: u64) {
    if known.len() < KNOWN_MAX {
        return;
    }
    known.retain(|_, known| known.right.is_some() || !known.is_over(now_ms));
    if known.len() >= KNOWN_MAX {
        known.retain(|_, known| known.right.is_some());
    }
    if known.len() >= KNOWN_MAX {
        known.clear();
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
    fn whoever_tries_many_passwords_has_to_wait() {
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
    fn services_behind_one_address_do_not_shut_each_other_out() {
        let guesses = Guesses::default();
        // One that was forgotten when the password changed.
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
    fn a_network_of_ipv6_is_one_source() {
        let guesses = Guesses::default();
        guess(&guesses, "2001:db8::1".parse().unwrap(), GUESSES_MAX, 0);
        assert!(!guesses.may_try("2001:db8::2:3:4".parse().unwrap(), "nova", b"x", 0));
        assert!(guesses.may_try("2001:db8:0:1::1".parse().unwrap(), "nova", b"x", 0));
    }

    #[test]
    fn what_is_remembered_is_bounded_and_guesses_go_first() {
        let guesses = Guesses::default();
        guesses.right(HERE, "nova", b"right", 0);
        for n in 0..KNOWN_MAX + 10 {
            guesses.wrong(HERE, &n.to_string(), b"x", 0);
        }
        assert!(guesses.known.lock().len() <= KNOWN_MAX);
        guess(&guesses, HERE, GUESSES_MAX, 0);
        assert!(guesses.may_try(HERE, "nova", b"right", 0));
    }
}
