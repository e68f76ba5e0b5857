//! Throttles password guessing, over all protocols and HTTP.
//!
//! Too many different wrong passwords for one user from one address throttle that pair until a time
//! window ends. A whole OpenStack deployment can share the address with the guesser (NAT, HAProxy),
//! so the password that last succeeded for the pair must keep working, without telling the guesser
//! at full speed which one it is:
//!
//! - The pair's attempts take turns, whatever their password. A wrong one delays the next turn.
//! - If too many wait, further attempts are refused. Only a last password that is too long to be
//!   guessed passes then.
//! - A repeated wrong password counts once, and takes no turn.
//!
//! A pair without a successful login since the node started is refused until the window ends.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// Different wrong passwords per user and address within [`WINDOW_MS`] that throttle the pair.
const GUESSES_MAX: usize = 20;
/// The time window in which wrong passwords count towards `GUESSES_MAX`.
const WINDOW_MS: u64 = 30_000;
/// The time by which a wrong password delays the next attempt of a throttled pair.
const TURN_MS: u64 = 500;
/// The longest wait for a turn. It is below the 5 s after which kombu gives up a connection.
const WAIT_MS_MAX: u64 = 4_000;
/// The length from which a password is taken for a generated one.
const UNGUESSABLE_BYTES_MIN: usize = 20;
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
    /// The time of the next turn while the pair is throttled.
    next_turn_ms: u64,
}

impl History {
    fn is_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.since_ms) >= WINDOW_MS
    }
}

/// A login attempt: the client's address, the user and the password.
pub type Attempt<'a> = (IpAddr, &'a str, &'a [u8]);

/// The throttle's decision about an attempt of a throttled pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Turn {
    /// How long the client must not learn the outcome.
    pub wait: Duration,
    /// Whether the password is verified after the wait. Otherwise the login is refused.
    pub may_verify: bool,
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
    /// Returns `None` unless the address and user are throttled. Call it once for each attempt.
    pub fn take_turn(&self, (from, user, password): Attempt<'_>, now_ms: u64) -> Option<Turn> {
        let hash = self.hasher.hash_one(password);
        let mut all = self.history.lock();
        let history = all.get_mut(&source(from, user))?;
        if history.wrong.len() < GUESSES_MAX || history.is_expired(now_ms) {
            return None;
        }
        let is_right = history.right == Some(hash);
        let is_repeated = !is_right && history.wrong.contains(&hash);
        let wait_ms = history.next_turn_ms.saturating_sub(now_ms);
        if history.right.is_none() || is_repeated || wait_ms > WAIT_MS_MAX {
            return Some(Turn {
                wait: Duration::ZERO,
                may_verify: is_right && password.len() >= UNGUESSABLE_BYTES_MIN,
            });
        }
        if !is_right {
            history.next_turn_ms = now_ms + wait_ms + TURN_MS;
        }
        Some(Turn {
            wait: Duration::from_millis(wait_ms),
            may_verify: is_right,
        })
    }

    /// Records the outcome of a verification.
    pub fn record(&self, (from, user, password): Attempt<'_>, is_right: bool, now_ms: u64) {
        let hash = self.hasher.hash_one(password);
        let (mut all, source) = (self.history.lock(), source(from, user));
        if !all.contains_key(&source) {
            evict(&mut all, now_ms);
        }
        let history = all.entry(source).or_default();
        if is_right {
            history.right = Some(hash);
            return;
        }
        if history.is_expired(now_ms) {
            history.wrong.clear();
        }
        if history.wrong.is_empty() {
            history.since_ms = now_ms;
        }
        if history.wrong.len() < GUESSES_MAX && !history.wrong.contains(&hash) {
            history.wrong.push(hash);
        }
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

    const LONG: &[u8] = b"ZbS0kq7hJt2VxW9uLc4e";

    fn guess(guesses: &Guesses, from: IpAddr, times: usize, now_ms: u64) {
        for n in 0..times {
            guesses.record((from, "nova", &n.to_be_bytes()), false, now_ms);
        }
    }

    /// A throttle in which `right` has logged in, and a guesser has then used up its attempts.
    fn shared_with_guesser(right: &[u8]) -> Guesses {
        let guesses = Guesses::default();
        guesses.record((HERE, "nova", right), true, 0);
        guess(&guesses, HERE, GUESSES_MAX, 0);
        guesses
    }

    /// The wait in milliseconds, and whether the password is verified.
    fn turn(guesses: &Guesses, password: &[u8], now_ms: u64) -> Option<(u64, bool)> {
        let turn = guesses.take_turn((HERE, "nova", password), now_ms)?;
        Some((turn.wait.as_millis() as u64, turn.may_verify))
    }

    #[test]
    fn many_wrong_passwords_throttle_the_source() {
        let guesses = Guesses::default();
        guess(&guesses, HERE, GUESSES_MAX - 1, 0);
        assert_eq!(turn(&guesses, b"x", 0), None);
        guess(&guesses, HERE, GUESSES_MAX, 0);
        assert_eq!(turn(&guesses, LONG, WINDOW_MS - 1), Some((0, false)));
        assert_eq!(turn(&guesses, b"x", WINDOW_MS), None);
        assert_eq!(guesses.take_turn((HERE, "neutron", b"x"), 0), None);
        let other = IpAddr::from([10, 0, 0, 2]);
        assert_eq!(guesses.take_turn((other, "nova", b"x"), 0), None);
    }

    #[test]
    fn service_with_an_old_password_throttles_and_delays_nobody() {
        let guesses = Guesses::default();
        guesses.record((HERE, "nova", b"right"), true, 0);
        for _ in 0..1000 {
            guesses.record((HERE, "nova", b"old"), false, 0);
        }
        assert_eq!(turn(&guesses, b"x", 0), None);
        guess(&guesses, HERE, GUESSES_MAX, 0);
        assert!((0..1000).all(|_| turn(&guesses, b"old", 0) == Some((0, false))));
        assert_eq!(turn(&guesses, b"right", 0), Some((0, true)));
    }

    #[test]
    fn right_password_waits_as_long_as_a_guess_and_delays_nobody() {
        let guesses = shared_with_guesser(b"right");
        assert_eq!(turn(&guesses, b"a", 0), Some((0, false)));
        assert!((0..1000).all(|_| turn(&guesses, b"right", 0) == Some((TURN_MS, true))));
        assert_eq!(turn(&guesses, b"b", 0), Some((TURN_MS, false)));
        assert_eq!(
            turn(&guesses, b"right", 100),
            Some((2 * TURN_MS - 100, true))
        );
    }

    #[test]
    fn flood_tests_two_passwords_a_second_and_locks_out_no_long_password() {
        let short = shared_with_guesser(b"right");
        let long = shared_with_guesser(LONG);
        let mut hits = 0;
        for now_ms in 0..WINDOW_MS {
            // The guesser would find the password if it were this attempt's.
            hits += u64::from(turn(&short, b"right", now_ms).unwrap().1);
            let wrong = format!("guess {now_ms}");
            turn(&short, wrong.as_bytes(), now_ms);
            turn(&long, wrong.as_bytes(), now_ms);
            let (wait_ms, may_verify) = turn(&long, LONG, now_ms).unwrap();
            assert!(may_verify && wait_ms <= WAIT_MS_MAX);
        }
        assert_eq!(hits, (WINDOW_MS + WAIT_MS_MAX) / TURN_MS);
    }

    #[test]
    fn ipv6_network_is_one_source() {
        let guesses = Guesses::default();
        guess(&guesses, "2001:db8::1".parse().unwrap(), GUESSES_MAX, 0);
        let turn = |from: &str| guesses.take_turn((from.parse().unwrap(), "nova", b"x"), 0);
        assert!(turn("2001:db8::2:3:4").is_some());
        assert!(turn("2001:db8:0:1::1").is_none());
    }

    #[test]
    fn table_is_bounded_and_evicts_failures_first() {
        let guesses = Guesses::default();
        guesses.record((HERE, "nova", b"right"), true, 0);
        for n in 0..SOURCES_MAX + 10 {
            guesses.record((HERE, &n.to_string(), b"x"), false, 0);
        }
        assert!(guesses.history.lock().len() <= SOURCES_MAX);
        guess(&guesses, HERE, GUESSES_MAX, 0);
        assert_eq!(turn(&guesses, b"right", 0), Some((0, true)));
    }
}
