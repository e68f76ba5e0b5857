//! Rate-limits warnings about rejected connections. A rejected node keeps dialling several times a
//! second, but each warning is logged once a minute.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::rejection::REJECTION_MIN;

/// The interval between identical warnings about one address.
const AGAIN: Duration = Duration::from_secs(60);
/// Maximum distinct warnings per interval. An unauthenticated peer can vary the name that it sends.
const COMPLAINTS_MAX: usize = 64;

/// The recent rejections, by address and text.
#[derive(Default)]
pub(super) struct Complaints {
    /// When each warning was last logged, and how often it has been suppressed since.
    said: HashMap<(IpAddr, String), (Instant, u64)>,
    /// The first and the last of the rejections that have followed each other closely.
    series: HashMap<(IpAddr, String), (Instant, Instant)>,
}

impl Complaints {
    /// Records a rejection, and returns whether it has kept recurring for [`REJECTION_MIN`]. Those
    /// beyond the bound count as lasting.
    pub(super) fn has_lasted(&mut self, from: IpAddr, text: &str, now: Instant) -> bool {
        self.series
            .retain(|_, (_, last)| now.duration_since(*last) < REJECTION_MIN);
        if self.series.len() >= COMPLAINTS_MAX {
            return true;
        }
        let series = self.series.entry((from, text.to_owned()));
        let (first, last) = series.or_insert((now, now));
        *last = now;
        now.duration_since(*first) >= REJECTION_MIN
    }

    /// Returns the number of suppressed repeats if the warning should be logged now.
    pub(super) fn say(&mut self, from: IpAddr, text: &str, now: Instant) -> Option<u64> {
        let complaint = (from, text.to_owned());
        let recent = |said: &Instant| now.duration_since(*said) < AGAIN;
        let mut unsaid = 0;
        if let Some((said, times)) = self.said.get_mut(&complaint) {
            if recent(said) {
                *times += 1;
                return None;
            }
            unsaid = *times;
        }
        if self.said.len() >= COMPLAINTS_MAX {
            self.said.retain(|_, (said, _)| recent(said));
        }
        if self.said.len() >= COMPLAINTS_MAX {
            return None;
        }
        self.said.insert(complaint, (now, 0));
        Some(unsaid)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn rejection_lasts_only_while_it_recurs() {
        let (mut complaints, begin) = (Complaints::default(), Instant::now());
        let lasted = [0, 2, 4, 20, 22, 23].map(|seconds| {
            let now = begin + Duration::from_secs(seconds);
            complaints.has_lasted(Ipv4Addr::LOCALHOST.into(), "removed", now)
        });
        assert_eq!(lasted, [false, false, true, false, false, true]);
    }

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
