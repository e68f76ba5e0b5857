use std::net::{Ipv4Addr, SocketAddr};

use super::*;

fn missing(name: &str, host: u32, port: u16) -> Refused {
    let peer = SocketAddr::from((Ipv4Addr::from(host), port));
    Refused {
        user: Some("app".to_owned()),
        ..Refused::of_peer(Ending::Channel, peer, format!("no exchange '{name}'"))
    }
}

fn written(sources: &mut Sources, now: Instant, all: impl Iterator<Item = Refused>) -> usize {
    all.filter_map(|refused| sources.admit(refused, now))
        .count()
}

#[test]
fn repeats_are_summed_up_early_and_at_the_end_of_the_period() {
    let mut sources = Sources::default();
    let start = Instant::now();
    let repeats = || (0..100).map(|port| missing("x", 1, port));
    let counts = |sources: &mut Sources, now| {
        Vec::from_iter(sources.take_due(now).into_iter().map(|(_, count)| count))
    };
    assert_eq!(written(&mut sources, start, repeats()), 1);
    assert!(counts(&mut sources, start).is_empty());
    assert_eq!(counts(&mut sources, start + SUMMARY_DELAY), [99]);
    assert_eq!(written(&mut sources, start + SUMMARY_DELAY, repeats()), 0);
    assert!(counts(&mut sources, start + SUMMARY_DELAY * 3).is_empty());
    assert_eq!(counts(&mut sources, start + PERIOD), [100]);
    assert_eq!(written(&mut sources, start + PERIOD, repeats()), 1);
}

#[test]
fn flood_of_names_and_connections_hides_no_other_client() {
    let mut sources = Sources::default();
    let now = Instant::now();
    let names = (0..1000).map(|number| missing(&format!("a'{number}'b"), 1, 1));
    assert_eq!(written(&mut sources, now, names), 1 + CLIENT_VARIANTS_MAX);
    assert!(sources.admit(missing("neighbour", 1, 2), now).is_some());
    let connections = (3..1000).map(|port| missing(&port.to_string(), 1, port));
    assert!(written(&mut sources, now, connections) < VARIANTS_MAX);
    let changes: [fn(&mut Refused); 5] = [
        |refused| refused.host = Some([10, 0, 0, 1].into()),
        |refused| refused.user = Some("other".to_owned()),
        |refused| refused.age = Duration::from_secs(1),
        |refused| refused.reason = "unknown delivery tag 7".to_owned(),
        |refused| refused.is_routine = true,
    ];
    for change in changes {
        let mut refused = missing("victim", 1, 2000);
        assert!(sources.admit(refused.clone(), now).is_none());
        change(&mut refused);
        assert!(sources.admit(refused, now).is_some());
    }
}

#[test]
fn kinds_hosts_and_users_are_bounded_and_every_refusal_is_counted() {
    type Change = fn(&mut Refused, u32);
    let changes: [(Change, usize); 3] = [
        (
            |refused, number| refused.reason = number.to_string().bytes().map(letter).collect(),
            KINDS_MAX + CLIENT_VARIANTS_MAX,
        ),
        (
            |refused, number| refused.host = Some(Ipv4Addr::from(number).into()),
            HOSTS_MAX + 1,
        ),
        (
            |refused, number| refused.user = Some(number.to_string()),
            SOURCES_MAX + 1,
        ),
    ];
    for (change, lines) in changes {
        let mut sources = Sources::default();
        let now = Instant::now();
        let all = (0..5000).map(|number| {
            let mut refused = missing("x", 1, 1);
            change(&mut refused, number);
            refused
        });
        assert_eq!(written(&mut sources, now, all), lines);
        let summaries = sources.take_due(now + PERIOD);
        let omitted: u64 = summaries.iter().map(|(_, count)| count).sum();
        assert_eq!((summaries.len(), omitted), (1, 5000 - lines as u64));
        assert!(sources.0.is_empty());
    }
}

fn letter(digit: u8) -> char {
    char::from(digit - b'0' + b'a')
}

#[test]
fn long_reason_is_cut() {
    let refused = missing(&"é".repeat(100_000), 1, 1);
    let admitted = Sources::default().admit(refused, Instant::now()).unwrap();
    assert_eq!(admitted.reason.chars().count(), 1001);
}
