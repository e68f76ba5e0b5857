//! Tests of the parsers, with random mutations of valid input.

use leveret_amqp10_codec::Value::{self, Encoded};
use leveret_amqp10_codec::descriptor::SQL_FILTER;
use leveret_amqp10_codec::encode::{list, map};
use leveret_amqp10_codec::message::table;

use crate::fuzzing::{TRUE_SQL, check, filter_set, matches, messages, pass_through, samples};
use crate::session::Session;

#[test]
fn sql_has_three_valued_logic_and_refuses_bad_syntax() {
    let stored = pass_through(&messages()[0]).unwrap();
    let result = |sql: &str| matches(&filter_set(SQL_FILTER, sql.into()), &stored).ok();
    for sql in TRUE_SQL {
        assert_eq!(
            (result(sql), result(&format!("NOT ({sql})"))),
            (Some(true), Some(false)),
            "{sql}"
        );
    }
    for sql in [
        "missing = 1",
        "n / 0 = 1",
        "n % 0 = 1",
        "n LIKE '7'",
        "missing IN (1)",
        "s + 1 = 1",
    ] {
        assert_eq!(
            (result(sql), result(&format!("NOT ({sql})"))),
            (Some(false), Some(false)),
            "{sql}"
        );
    }
    for sql in [
        "",
        "n =",
        "n n",
        "'open",
        "p.nothing = 1",
        "s LIKE '!' ESCAPE '!'",
        &"(".repeat(200),
        &"-".repeat(4000),
    ] {
        assert_eq!(result(sql), None, "{sql}");
    }
}

#[test]
fn flat_sql_may_be_long_and_its_nesting_is_bounded() {
    let stored = pass_through(&messages()[0]).unwrap();
    let result = |sql: &str| matches(&filter_set(SQL_FILTER, sql.into()), &stored).ok();
    let any_of = |from: u32| Vec::from_iter((from..from + 2000).map(|n| format!("n = {n}")));
    assert_eq!(result(&any_of(7).join(" OR ")), Some(true));
    assert_eq!(result(&any_of(8).join(" OR ")), Some(false));
    assert_eq!(result(&["n = 7"; 2000].join(" AND ")), Some(true));
    assert_eq!(result("n - 1 - 2 = 4 AND n - (1 - 2) = 8"), Some(true));
    let nested =
        |levels: usize| "n = 0 OR n > 0 AND (".repeat(levels) + "TRUE" + &")".repeat(levels);
    assert_eq!(result(&nested(90)), Some(true));
    // A chain takes its further operands without a check of their height.
    let appended = "FALSE OR FALSE OR TRUE AND TRUE AND (".repeat(199) + "TRUE" + &")".repeat(199);
    assert_eq!(result(&appended), Some(true));
    let alternating = format!("n{}", " + 1 - 1".repeat(4000));
    for sql in [nested(2000), alternating, "NOT ".repeat(9000) + "TRUE"] {
        assert_eq!(result(&sql), None);
    }
}

#[test]
fn nesting_and_claimed_sizes_are_bounded() {
    let check = |mut bytes: &[u8]| Value::read(&mut bytes).and_then(Value::check);
    let nested = |depth| (0..depth).fold(vec![0x40], |inner, _| list([Encoded(&inner)]));
    assert!(check(&nested(32)).is_ok() && check(&nested(33)).is_err());
    let many_nulls = b"\xf0\0\0\0\x05\xff\xff\xff\xff\x40";
    for bytes in [
        &[0; 100_000][..],
        &b"\0\x44".repeat(100_000),
        b"\xb1\xff\xff\xff\xff",
        many_nulls,
    ] {
        assert!(check(bytes).is_err());
    }
    let expanding = map([(
        "key".into(),
        Encoded(&list([Encoded(b"\xe0\x02\xff\x44"); 1000])),
    )]);
    assert_eq!(
        table::to_table(Value::read(&mut &expanding[..]).unwrap()),
        Err(leveret_amqp10_codec::Malformed(
            "properties and annotations exceed 120 KiB"
        ))
    );
}

#[test]
fn disposition_ranges_wrap_around() {
    let end = 1 << 32;
    let unsettled = (end - 2..end + 2).zip((1..).map(|tag| (0, tag))).collect();
    let mut session = Session {
        deliveries: end + 2,
        unsettled,
        ..Session::default()
    };
    assert_eq!(
        (
            session.take_unsettled(1, 0),
            session.take_unsettled(2, 1000)
        ),
        (None, None)
    );
    assert!(std::iter::from_fn(|| session.take_unsettled(u32::MAX, 0)).eq([2, 3]));
}

#[test]
fn mutated_input_is_refused_or_passes_unchanged() {
    assert!(
        messages()
            .iter()
            .all(|message| pass_through(message).is_some())
    );
    let (corpus, rounds) = (samples(), 20_000);
    let (mut random, mut accepted) = (fastrand::Rng::with_seed(1), 0);
    for _ in 0..rounds {
        let mut input = random.choice(&corpus).unwrap().clone();
        for _ in 0..random.usize(1..4) {
            let (at, other) = (
                random.usize(..=input.len()),
                random.choice(&corpus).unwrap(),
            );
            let byte = random
                .choice(other)
                .copied()
                .filter(|_| random.bool())
                .unwrap_or(random.u8(..));
            match random.u8(..10) {
                0 => input.truncate(at),
                1 => input.extend(other),
                3.. if at < input.len() => input[at] = byte,
                _ => input.insert(at, byte),
            }
        }
        check(&input);
        accepted += usize::from(pass_through(&input).is_some());
    }
    assert!(
        accepted > rounds / 50,
        "too few mutations reach the conversion"
    );
}
