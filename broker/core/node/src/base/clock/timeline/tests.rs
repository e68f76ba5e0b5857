use super::*;

const START_MS: u64 = 1_800_000_000_000;
const HOUR_MS: i64 = 3_600_000;
const SETTLE_MS: u64 = 60_000;

/// A node on a host whose clock is wrong by `error_ms`. The methods take the true time.
struct Host {
    error_ms: i64,
    /// The error when the process started, which its steady time keeps.
    steady_error_ms: i64,
    boot: u64,
    timeline: Timeline,
}

impl Host {
    fn start(saved: Option<Saved>, boot: u64, error_ms: i64, at_ms: u64) -> Host {
        let wall_ms = at_ms.saturating_add_signed(error_ms);
        let now = Reading {
            steady_ms: wall_ms,
            wall_ms,
            monotonic_ms: at_ms,
            boot,
        };
        Host {
            error_ms,
            steady_error_ms: error_ms,
            boot,
            timeline: Timeline::start(saved, now, SETTLE_MS),
        }
    }

    fn read(&self, at_ms: u64) -> Reading {
        Reading {
            steady_ms: at_ms.saturating_add_signed(self.steady_error_ms),
            wall_ms: at_ms.saturating_add_signed(self.error_ms),
            monotonic_ms: at_ms,
            boot: self.boot,
        }
    }

    fn restart(&mut self, reboots: bool, error_ms: i64, (from_ms, to_ms): (u64, u64)) {
        let saved = self.timeline.saved(self.read(from_ms));
        *self = Host::start(saved, self.boot + u64::from(reboots), error_ms, to_ms);
    }

    fn date(&self, at_ms: u64) -> u64 {
        self.timeline.clock.to_queue(self.read(at_ms).steady_ms)
    }

    fn age_ms(&self, time_ms: u64, at_ms: u64) -> u64 {
        let now_ms = self.read(at_ms).steady_ms;
        now_ms.saturating_sub(self.timeline.clock.published_ms(time_ms, now_ms))
    }
}

/// Each node reads its host's clock and then the other nodes' times, twice.
fn poll(hosts: &mut [Host], voters: usize, at_ms: u64) {
    for own in (0..hosts.len()).chain(0..hosts.len()) {
        let now = hosts[own].read(at_ms);
        let time = |peer: usize| {
            let shift_ms = difference(hosts[peer].date(at_ms), now.steady_ms);
            PeerTime {
                shift_ms: (shift_ms, shift_ms + 2),
                doubt_ms: hosts[peer].timeline.clock.doubt_ms,
                basis: hosts[peer].timeline.basis,
            }
        };
        let peers: Vec<_> = (0..hosts.len()).filter(|n| *n != own).map(time).collect();
        hosts[own].timeline.follow_host(now);
        (hosts[own].timeline).agree(&peers, true, voters, now.steady_ms);
    }
}

fn cluster(errors_ms: &[i64]) -> Vec<Host> {
    let start = |error_ms: &i64| Host::start(None, 1, *error_ms, START_MS);
    let mut hosts: Vec<Host> = errors_ms.iter().map(start).collect();
    poll(&mut hosts, errors_ms.len(), START_MS);
    hosts
}

#[test]
fn downtime_of_a_reboot_counts_once_the_clock_has_settled() {
    let mut hosts = cluster(&[0]);
    let up_ms = START_MS + 500_000;
    hosts[0].restart(true, 0, (START_MS + 1000, up_ms));
    poll(&mut hosts, 1, up_ms);
    assert_eq!(hosts[0].age_ms(START_MS, up_ms), 1000);
    assert_eq!(hosts[0].age_ms(hosts[0].date(up_ms), up_ms + 7), 7);
    poll(&mut hosts, 1, up_ms + SETTLE_MS);
    assert_eq!(hosts[0].age_ms(START_MS, up_ms + SETTLE_MS), 560_000);
}

#[test]
fn message_dated_before_a_correction_ages_from_the_correction() {
    let mut hosts = cluster(&[0]);
    hosts[0].restart(true, 2 * HOUR_MS, (START_MS, START_MS + 1000));
    poll(&mut hosts, 1, START_MS + 1000);
    let time_ms = hosts[0].date(START_MS + 2000);
    hosts[0].error_ms = 0;
    poll(&mut hosts, 1, START_MS + 3000);
    assert_eq!(hosts[0].age_ms(time_ms, START_MS + 9000), 6000);
    // New messages reach the same queue time two hours later.
    assert_eq!(hosts[0].age_ms(time_ms, time_ms + 5), 5);
}

#[test]
fn member_without_a_majority_never_trusts_its_host() {
    let mut hosts = cluster(&[0, 0, 0]);
    hosts[0].restart(true, 2 * HOUR_MS, (START_MS, START_MS));
    poll(&mut hosts[..1], 3, START_MS);
    poll(&mut hosts[..1], 3, START_MS + 600_000);
    assert_eq!(hosts[0].age_ms(START_MS, START_MS + 600_000), 600_000);
}

#[test]
fn new_members_do_not_outvote_the_node_that_has_the_data() {
    let mut hosts = cluster(&[-2 * HOUR_MS]);
    let time_ms = hosts[0].date(START_MS);
    hosts[0].restart(false, 0, (START_MS, START_MS + 10));
    hosts.extend([2, 3].map(|boot| Host::start(None, boot, 0, START_MS + 10)));
    hosts.reverse();
    poll(&mut hosts, 3, START_MS + 10);
    assert!(hosts.iter().all(|h| h.age_ms(time_ms, START_MS + 10) == 10));
}

#[test]
fn node_whose_clocks_stopped_catches_up_with_the_majority() {
    let mut hosts = cluster(&[0, 0, 0]);
    hosts[2].steady_error_ms = -HOUR_MS;
    let at_ms = START_MS + 2 * HOUR_MS.unsigned_abs();
    poll(&mut hosts, 3, at_ms);
    assert!(hosts.iter().all(|host| host.date(at_ms) == at_ms));
}

/// Clocks step and hosts restart at random. After a reboot of all hosts the clocks return to their
/// previous errors before they count as settled.
#[test]
fn no_message_is_ever_older_than_it_is() {
    for seed in 0..600 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut errors = random.fork();
        let mut error_ms = || errors.i64(-2..=2) * HOUR_MS;
        let count = random.usize(1..=5);
        let mut hosts = cluster(&Vec::from_iter((0..count).map(|_| error_ms())));
        let (mut at_ms, mut messages, mut exact_from_ms) = (START_MS, Vec::new(), 0);
        let mut check = |hosts: &mut [Host], at_ms: u64, exact_from_ms: u64| {
            poll(hosts, count, at_ms);
            messages.push((at_ms, hosts[messages.len() % count].date(at_ms)));
            for (published_ms, time_ms) in &messages {
                for age_ms in hosts.iter().map(|host| host.age_ms(*time_ms, at_ms)) {
                    assert!(age_ms <= at_ms - published_ms, "early with seed {seed}");
                    let is_exact = age_ms == at_ms - published_ms;
                    assert!(
                        is_exact || *published_ms < exact_from_ms,
                        "late with seed {seed}"
                    );
                }
            }
        };
        for _ in 0..12 {
            check(&mut hosts, at_ms, exact_from_ms);
            let down = (at_ms, at_ms + random.u64(1..900) * 1000);
            at_ms = down.1;
            let host = &mut hosts[random.usize(..count)];
            match random.u8(..4) {
                0 => host.error_ms = error_ms(),
                1 | 2 => host.restart(count > 1 && random.bool(), error_ms(), down),
                _ => {
                    let before: Vec<i64> = hosts.iter().map(|host| host.error_ms).collect();
                    for host in &mut hosts {
                        host.restart(true, error_ms(), down);
                    }
                    for (n, error_ms) in before.into_iter().enumerate() {
                        check(&mut hosts, at_ms, u64::MAX);
                        hosts[n].error_ms = error_ms;
                        at_ms += 1000;
                    }
                    check(&mut hosts, at_ms, u64::MAX);
                    at_ms += SETTLE_MS;
                    exact_from_ms = at_ms;
                }
            }
        }
    }
}
