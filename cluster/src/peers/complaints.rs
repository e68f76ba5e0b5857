//! Rate-limits warnings about rejected connections. A rejected node keeps dialling several times a
//! second, but each warning is logged once a minute.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

/// The interval between identical warnings about one address.
const AGAIN: Duration = Duration::from_secs(60);
/// Maximum distinct warnings per interval. An unauthenticated peer can vary the name that it sends.
const COMPLAINTS_MAX: usize = 64;

/// When each warning was last logged, and how often it has been suppressed since.
#[derive(Default)]
pub(super) struct Complaints(HashMap<(IpAddr, String), (Instant, u64)>);

impl Complaints {
    /// Returns the number of suppressed repeats if the warning should be logged now.
    pub(super) fn say(&mut self, from: IpAddr, text: &str, now: Instant) -> Option<u64> {
        let complaint = (from, text.to_owned());
        let recent = |said: &Instant| now.duration_since(*said) < AGAIN;
        let mut unsaid = 0;
        if let Some((said, times)) = self.0.get_mut(&complaint) {
            if recent(said) {
                *times += 1;
                return None;
            }
            unsaid = *times;
        }
        if self.0.len() >= COMPLAINTS_MAX {
            self.0.retain(|_, (said, _)| recent(said));
        }
        if self.0.len() >= COMPLAINTS_MAX {
            return None;
        }
        self.0.insert(complaint, (now, 0));
        Some(unsaid)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn warning_is_logged_once_a_minute_per_address() {
        let mut complaints = Complaints::default();
        let (first, second) = (Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(10, 0, 0, 2));
        let begin = Instant::now();
        let mut say = |from: Ipv4Addr, text: &str, seconds| {
            complaints.say(from.into(), text, begin + Duration::from_secs(seconds))
        };
        assert_eq!(say(first, "cookie", 0), Some(0));
        assert_eq!(say(first, "cookie", 1), None);
        assert_eq!(say(first, "cookie", 59), None);
        assert_eq!(say(second, "cookie", 59), Some(0));
        assert_eq!(say(first, "disk", 59), Some(0));
        assert_eq!(say(first, "cookie", 60), Some(2));
        assert_eq!(say(first, "cookie", 61), None);
        let said = (0..1000).filter(|n| say(first, &n.to_string(), 62).is_some());
        assert_eq!(said.count(), COMPLAINTS_MAX - 3);
        assert_eq!(say(first, "cookie", 200), Some(1));
    }
}
