//! Tests of the parsers, with random mutations of valid input.

use leveret_amqp10_codec::Value::{self, Binary, Bool, Encoded, Int, Null, Str, Symbol, Uint};
use leveret_amqp10_codec::descriptor::*;
use leveret_amqp10_codec::encode::{self, composite, list, map, put, put_descriptor, to_vec};
use leveret_amqp10_codec::message::{Sections, inbound, outbound, table};
use leveret_amqp10_codec::{Frame, put_frame};
use leveret_protocol::PropertiesRef;

use crate::address::Address;
use crate::error::Result;
use crate::filter::Filters;
use crate::session::Session;

fn described(code: u64, content: Value<'_>) -> Vec<u8> {
    to_vec(|out| {
        put_descriptor(out, code);
        put(out, content);
    })
}

fn messages() -> Vec<Vec<u8>> {
    let nested = list([Int(1), Encoded(&encode::array(encode::SYMBOL, &["a", "b"]))]);
    let pairs = map([
        (Symbol(b"x-nested"), Encoded(&nested)),
        (Symbol(b"x-death"), Encoded(&nested)),
    ]);
    let application = map([
        ("n".into(), Int(7)),
        ("s".into(), "né_%".into()),
        ("a b".into(), Bool(true)),
    ]);
    let head = [
        composite(HEADER, &[Bool(true), Value::Ubyte(5), Uint(1000)]),
        described(MESSAGE_ANNOTATIONS, Encoded(&pairs)),
        composite(
            PROPERTIES,
            &[
                Value::Uuid(&[7; 16]),
                Null,
                Null,
                "it's".into(),
                "/queues/a%20b".into(),
                Binary(b"\xff"),
            ],
        ),
        described(APPLICATION_PROPERTIES, Encoded(&application)),
    ]
    .concat();
    let (data, sequence) = (
        described(DATA, Binary(b"data")),
        described(AMQP_SEQUENCE, Encoded(&nested)),
    );
    let bodies = [
        data.clone(),
        [
            data.clone(),
            described(DATA, Binary(b"")),
            data,
            described(FOOTER, Encoded(&pairs)),
        ]
        .concat(),
        b"\x00\xa3\x10amqp:data:binary\xb0\0\0\0\x01x".to_vec(),
        described(AMQP_VALUE, Str(b"value")),
        sequence.repeat(2),
        Vec::new(),
    ];
    bodies
        .into_iter()
        .flat_map(|body| [[head.clone(), body.clone()].concat(), body])
        .collect()
}

/// Stores and delivers a message. Returns its stored properties, or `None` if it is refused.
fn pass_through(message: &[u8]) -> Option<Vec<u8>> {
    let (sent, mut stored) = (Sections::parse(message).ok()?, Vec::new());
    let body = inbound::convert(&sent, false, &mut stored).ok()?;
    let plain = PropertiesRef::new(&stored)
        .without_original()
        .unwrap_or(stored.clone());
    PropertiesRef::new(&plain).validate().unwrap();
    let deliver = |stored: &[u8]| {
        let mut out = Vec::new();
        let rest = outbound::convert((b"e", b"k", &plain, &body), stored, false, &mut out);
        assert!(
            rest.first_acquirer_at
                .is_none_or(|at| Value::read(&mut &out[at..]) == Ok(Bool(true)))
        );
        [&out, rest.body, rest.footer].concat()
    };
    Sections::parse(&deliver(&plain)).expect("the conversion from 0-9-1 is valid");
    let delivered = deliver(&stored);
    let got = Sections::parse(&delivered).unwrap();
    assert_eq!(
        (got.bare_head, got.body, got.footer),
        (sent.bare_head, sent.body, sent.footer)
    );
    Some(stored)
}

fn filter_set(code: u64, filter: Value<'_>) -> Vec<u8> {
    map([(Symbol(b"name"), Encoded(&described(code, filter)))])
}

fn matches(mut set: &[u8], stored: &[u8]) -> Result<bool> {
    let set = Value::read(&mut set)?;
    set.check()?;
    Ok(Filters::parse(set)?
        .conditions
        .is_none_or(|it| it.matches(stored)))
}

const TRUE_SQL: [&str; 8] = [
    "n = 7 AND n <> 8 AND n >= 7.0 AND n < 0.8E+1",
    "1 + 2 * 3 = n AND n / 2 = 3.5 AND n % 4 = 3 AND -n - 1 = -8",
    "s LIKE 'n_!_!%' ESCAPE '!' AND s LIKE '%é%' AND s NOT LIKE '%n'",
    "p.subject = 'it''s' AND properties.correlation_id = 0xFF AND h.priority > 4",
    "[a b] AND a.n IN (1, 3 + 4) AND s NOT IN ('x', \"y\")",
    "missing IS NULL AND n IS NOT NULL AND (missing = 1 OR TRUE)",
    "NOT n = 8 AND NOT (missing = 1 AND FALSE) AND UTC() > 1700000000000",
    "TRUE OR TRUE AND FALSE",
];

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

/// `LEVERET_FUZZ_ROUNDS` makes the run longer.
#[test]
fn mutated_input_is_refused_or_passes_unchanged() {
    let mut corpus = messages();
    let stored = Vec::from_iter(corpus.iter().map(|message| pass_through(message).unwrap()));
    corpus.extend(TRUE_SQL.map(|sql| filter_set(SQL_FILTER, sql.into())));
    corpus.push(filter_set(
        PROPERTIES_FILTER,
        Encoded(&map([(Symbol(b"subject"), "&p:it".into())])),
    ));
    corpus.push(to_vec(|out| {
        put_frame(out, 1, ATTACH, &["name".into(), Encoded(&corpus[12])])
    }));
    corpus.extend(["/exchanges/a%2Fb/k", "/amq/queue/q"].map(Vec::from));
    let rounds = std::env::var("LEVERET_FUZZ_ROUNDS").map_or(20_000, |it| it.parse().unwrap());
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
        let own = pass_through(&input);
        accepted += usize::from(own.is_some());
        if let Some(own) = own {
            matches(&corpus[12 + random.usize(..TRUE_SQL.len())], &own).unwrap();
        }
        let _ = matches(&input, &stored[0]);
        let _ = Address::parse(&String::from_utf8_lossy(&input), true);
        if let Ok(Some(frame)) = Frame::parse(&input, 512) {
            assert!((8..=input.len()).contains(&frame.size));
            let _ = frame.performative.check();
        }
    }
    assert!(
        accepted > rounds / 50,
        "too few mutations reach the conversion"
    );
}
