//! The checks and the samples that the fuzz target and the tests share.

use std::sync::LazyLock;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp10_codec::Value::{self, Binary, Bool, Encoded, Int, Null, Str, Symbol, Uint};
use leveret_amqp10_codec::descriptor::*;
use leveret_amqp10_codec::encode::{self, composite, list, map, put, put_descriptor, to_vec};
use leveret_amqp10_codec::message::{Sections, inbound, outbound};
use leveret_amqp10_codec::{Frame, put_frame};
use leveret_topology::Budget;

use crate::address::Address;
use crate::error::Result;
use crate::filter::Filters;

fn described(code: u64, content: Value<'_>) -> Vec<u8> {
    to_vec(|out| {
        put_descriptor(out, code);
        put(out, content);
    })
}

pub(crate) fn messages() -> Vec<Vec<u8>> {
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
pub(crate) fn pass_through(message: &[u8]) -> Option<Vec<u8>> {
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

pub(crate) fn filter_set(code: u64, filter: Value<'_>) -> Vec<u8> {
    map([(Symbol(b"name"), Encoded(&described(code, filter)))])
}

pub(crate) fn matches(mut set: &[u8], stored: &[u8]) -> Result<bool> {
    let set = Value::read(&mut set)?;
    set.check()?;
    Ok(Filters::parse(set)?.conditions.is_none_or(|conditions| {
        matches!(
            conditions.matches(stored, Budget::UNIT_STEPS_MAX),
            Some((true, _))
        )
    }))
}

pub(crate) const TRUE_SQL: [&str; 8] = [
    "n = 7 AND n <> 8 AND n >= 7.0 AND n < 0.8E+1",
    "1 + 2 * 3 = n AND n / 2 = 3.5 AND n % 4 = 3 AND -n - 1 = -8",
    "s LIKE 'n_!_!%' ESCAPE '!' AND s LIKE '%é%' AND s NOT LIKE '%n'",
    "p.subject = 'it''s' AND properties.correlation_id = 0xFF AND h.priority > 4",
    "[a b] AND a.n IN (1, 3 + 4) AND s NOT IN ('x', \"y\")",
    "missing IS NULL AND n IS NOT NULL AND (missing = 1 OR TRUE)",
    "NOT n = 8 AND NOT (missing = 1 AND FALSE) AND UTC() > 1700000000000",
    "TRUE OR TRUE AND FALSE",
];

/// Valid inputs of [`check`].
pub fn samples() -> Vec<Vec<u8>> {
    let mut corpus = messages();
    corpus.extend(TRUE_SQL.map(|sql| filter_set(SQL_FILTER, sql.into())));
    corpus.push(filter_set(
        PROPERTIES_FILTER,
        Encoded(&map([(Symbol(b"subject"), "&p:it".into())])),
    ));
    corpus.push(to_vec(|out| {
        put_frame(out, 1, ATTACH, &["name".into(), Encoded(&corpus[12])])
    }));
    corpus.extend(["/exchanges/a%2Fb/k", "/amq/queue/q"].map(Vec::from));
    corpus
}

/// Reads the input as a message, a filter, an address and a frame. Panics if a message that is
/// accepted does not reach a consumer unchanged.
pub fn check(input: &[u8]) {
    static STORED: LazyLock<Vec<u8>> = LazyLock::new(|| pass_through(&messages()[0]).unwrap());
    if let Some(stored) = pass_through(input) {
        let sql = TRUE_SQL[input.len() % TRUE_SQL.len()];
        matches(&filter_set(SQL_FILTER, sql.into()), &stored).unwrap();
    }
    let _ = matches(input, &STORED);
    let _ = Address::parse(&String::from_utf8_lossy(input), true);
    if let Ok(Some(frame)) = Frame::parse(input, 512) {
        assert!((8..=input.len()).contains(&frame.size));
        let _ = frame.performative.check();
    }
}
