//! The forms that this crate exchanges with release 0.7.0. They go when version 10 is not served.
//!
//! Version 10 has a few codes for all queries, and tells them apart by tags in the body. This module
//! translates between those bytes and a query's name and body.

use std::marker::PhantomData;

use bytes::Bytes;
use leveret_bytes::{ByteReader, GroupId, QueueId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::Shape::{Numbers, Open, Same, Tagged, Unit};
use super::query::{Codec, Form, Json, Query, WireQuery, envelope};
use super::{Figure, Figures};

const VERB: u8 = 2;
const VIEWS: u8 = 3;
const REPORT: u8 = 4;
const COMMAND: u8 = 5;
const CHECK: u8 = 6;
const VIEW: u8 = 7;
const BALANCE: u8 = 9;
const MOVE: u8 = 20;

/// The JSON of a query without fields.
const NULL: &[u8] = b"null";
/// The width that stands for `count u32` and that many `u64`.
const LIST: usize = 0;
const SURVEY: &str =
    r#"{"id":{"node":0,"incarnation":0,"number":0},"groups":[],"within_ms":0,"survey":1}"#;

/// How a query's body appears between the prefix and the suffix of its form.
#[derive(Clone, Copy)]
enum Shape {
    /// It is unchanged.
    Same,
    /// It is absent, because the query has no fields.
    Unit,
    /// It lacks its closing brace.
    Open,
    /// The pair `[queue,value]` lacks its closing bracket, and has this tag before the value.
    Tagged(&'static str),
    /// Its numbers are little-endian, with these widths in bytes. `null` has none.
    Numbers(&'static [usize]),
}

/// The name, code, prefix, shape and suffix of each query. The first row that matches a request
/// decides. A query without a row is a variant of a JSON enum: `{"Name":body}` under [`REPORT`].
#[rustfmt::skip]
const FORMS: &[(&str, u8, &str, Shape, &str)] = &[
    ("CommandPart", VERB, "", Same, ""),
    ("CloseAll", VERB, "", Same, ""),
    ("Retries", VIEWS, "\x01", Unit, ""),
    ("Stuck", VIEWS, "stuck", Unit, ""),
    ("ReplicaLengths", VIEWS, "replica lengths", Unit, ""),
    ("OldestAges", VIEWS, "ages", Numbers(&[8]), ""),
    ("NotableKeys", VIEWS, r#"keys{"Listing":"#, Same, "}"),
    ("ProblemKeys", VIEWS, r#"keys{"Problems":"#, Same, "}"),
    ("Views", VIEWS, "", Unit, ""),
    ("View", VIEW, "", Numbers(&[8, 4]), ""),
    ("Length", VIEW, "", Numbers(&[8, 4]), "length"),
    ("SearchStep", COMMAND, "search\n", Same, ""),
    ("QueueJobs", COMMAND, "messages\n", Tagged(r#"{"Jobs":{"cancel":"#), "}}]"),
    ("Unacked", COMMAND, "messages\n", Tagged(r#"{"Unacked":{"limit":"#), "}}]"),
    ("KeyHolders", COMMAND, "messages\n", Tagged(r#"{"Holders":"#), "}]"),
    ("NextPart", COMMAND, "\0", Numbers(&[8]), ""),
    ("RunCommand", COMMAND, "", Same, ""),
    ("SurveyRound", CHECK, SURVEY, Unit, ""),
    ("CheckMirrors", CHECK, "", Same, ""),
    ("BalanceLeaders", BALANCE, "", Unit, ""),
    ("FreeSpace", MOVE, "\x01", Unit, ""),
    ("PauseDeadLetters", MOVE, "\x02", Numbers(&[4, 8]), ""),
    ("CommitStep", MOVE, "\x03", Same, ""),
    ("Stay", MOVE, "\x04", Numbers(&[8]), ""),
    ("Measure", MOVE, "\x05", Numbers(&[4, LIST]), ""),
    ("AppliedStep", MOVE, "\x06", Numbers(&[4, 8]), ""),
    ("CallFeeds", REPORT, r#"{"Calls":{"Feeds":"#, Same, "}}"),
    ("CallReport", REPORT, r#"{"Calls":{"Report":"#, Same, "}}"),
    ("CallStalls", REPORT, r#"{"Calls":{"Stalls":"#, Open, r#","lists_calls":true}}}"#),
    ("DamageReports", REPORT, r#"{"Damage":"#, Same, "}"),
    ("CloseConnection", REPORT, r#"{"Close":"#, Same, "}"),
    ("QueueMeasurements", REPORT, r#"{"QueueDetails":"#, Same, "}"),
    ("NodeStatus", REPORT, r#""Node""#, Unit, ""),
    ("StalledParts", REPORT, r#""WaitingParts""#, Unit, ""),
    ("TotalAccount", REPORT, r#""TotalAccount""#, Unit, ""),
    ("StreamPublishers", REPORT, r#""StreamPublishers""#, Unit, ""),
    ("StreamConsumers", REPORT, r#""StreamConsumers""#, Unit, ""),
    ("Shovels", REPORT, r#""Shovels""#, Unit, ""),
    ("ForgetLogins", REPORT, r#""ForgetLogins""#, Unit, ""),
    ("ForgetSamples", REPORT, r#""ForgetSamples""#, Unit, ""),
    ("FederationLinks", REPORT, r#""FederationLinks""#, Unit, ""),
    ("FederationDrops", REPORT, r#""FederationDrops""#, Unit, ""),
];

/// Splits bytes after the first `separator`.
fn split_after(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    Some(bytes.split_at(bytes.iter().position(|byte| *byte == separator)? + 1))
}

impl Shape {
    fn encode(self, body: &[u8], out: &mut Vec<u8>) -> Option<()> {
        match self {
            Same => out.extend(body),
            Unit => {}
            Open => out.extend(body.strip_suffix(b"}")?),
            Tagged(tag) => {
                let (queue, value) = split_after(body.strip_suffix(b"]")?, b',')?;
                out.extend([queue, tag.as_bytes(), value].concat());
            }
            Numbers(widths) => {
                let fields = match serde_json::from_slice(body).ok()? {
                    Value::Null => Vec::new(),
                    Value::Array(fields) => fields,
                    only => vec![only],
                };
                for (field, width) in fields.iter().zip(widths) {
                    let Value::Array(list) = field else {
                        out.extend(&field.as_u64()?.to_le_bytes()[..*width]);
                        continue;
                    };
                    out.extend((list.len() as u32).to_le_bytes());
                    for number in list {
                        out.extend(number.as_u64()?.to_le_bytes());
                    }
                }
            }
        }
        Some(())
    }

    fn decode(self, bytes: Bytes) -> Option<Bytes> {
        let body = match self {
            Same => return Some(bytes),
            Unit | Numbers(_) if bytes.is_empty() => return Some(NULL.into()),
            Unit => return None,
            Open => [&bytes[..], b"}"].concat(),
            Tagged(tag) => {
                let (queue, value) = split_after(&bytes, b',')?;
                [queue, value.strip_prefix(tag.as_bytes())?, b"]"].concat()
            }
            Numbers(widths) => {
                let mut input = ByteReader::new(&bytes);
                let mut field = |width: &usize| match *width {
                    4 => input.u32().ok().map(Value::from),
                    8 => input.u64().ok().map(Value::from),
                    _ => (0..input.count(8).ok()?)
                        .map(|_| input.u64().ok())
                        .collect(),
                };
                let fields = match widths {
                    [only] => field(only)?,
                    _ => widths.iter().map(field).collect::<Option<_>>()?,
                };
                input.is_empty().then(|| fields.to_string())?.into_bytes()
            }
        };
        Some(body.into())
    }
}

/// The code and the body of a query's request.
pub(super) fn encode(WireQuery { name, body, .. }: &WireQuery) -> Option<(u8, Vec<u8>)> {
    let Some((_, code, prefix, shape, suffix)) = FORMS.iter().find(|form| form.0 == name) else {
        let variant = [b"{\"", name.as_bytes(), b"\":", body, b"}"];
        return Some((REPORT, variant.concat()));
    };
    let mut out = prefix.as_bytes().to_vec();
    shape.encode(body, &mut out)?;
    out.extend(suffix.as_bytes());
    Some((*code, out))
}

/// The query that a request stands for.
pub(super) fn decode(code: u8, bytes: &Bytes) -> Option<WireQuery> {
    let mut forms = FORMS.iter().filter(|form| form.1 == code);
    let listed = forms.find_map(|(name, _, prefix, shape, suffix)| {
        let inner = bytes.strip_prefix(prefix.as_bytes())?;
        let inner = bytes.slice_ref(inner.strip_suffix(suffix.as_bytes())?);
        Some(((*name).into(), shape.decode(inner)?))
    });
    let (name, body) = listed.or_else(|| {
        let variant = bytes.strip_prefix(b"{\"").filter(|_| code == REPORT)?;
        let (name, body) = split_after(variant.strip_suffix(b"}")?, b':')?;
        let name = std::str::from_utf8(name.strip_suffix(b"\":")?).ok()?;
        Some((name.to_owned().into(), bytes.slice_ref(body)))
    })?;
    let form = Form::Version10;
    Some(WireQuery { name, body, form })
}

/// The codec of a list of reports, each of which version 10 has as an `Old`.
pub struct ListOf<Old>(PhantomData<Old>);

impl<Report, Old> Codec<Vec<Report>> for ListOf<Old>
where
    Report: Serialize + DeserializeOwned + From<Old>,
    Old: Serialize + DeserializeOwned + From<Report>,
{
    fn encode(reports: Vec<Report>, form: Form) -> Option<Vec<u8>> {
        if form == Form::Named {
            return Json::encode(reports, form);
        }
        Json::encode(Vec::from_iter(reports.into_iter().map(Old::from)), form)
    }

    fn decode(bytes: Bytes, form: Form) -> Option<Vec<Report>> {
        if form == Form::Named {
            return Json::decode(bytes, form);
        }
        let old: Vec<Old> = Json::decode(bytes, form)?;
        Some(old.into_iter().map(Report::from).collect())
    }
}

/// For tests: checks that a request of release 0.7.0, which is its code and its body, is a `Q` and
/// survives both forms unchanged.
#[doc(hidden)]
#[track_caller]
pub fn assert_released<Q: Query>(code: u8, released: impl AsRef<[u8]>) {
    let mut sent = (code, Bytes::copy_from_slice(released.as_ref()));
    for form in [Form::Named, Form::Version10] {
        let Some(received) = WireQuery::decode(sent.0, &sent.1) else {
            panic!("{} is no query: {sent:?}", Q::NAME);
        };
        assert_eq!(received.name, Q::NAME);
        let query = Q::decode(received.body).expect(Q::NAME);
        let encoded = envelope(&query, form).expect(Q::NAME);
        sent = (
            encoded.code,
            [&encoded.head[..], &encoded.tail].concat().into(),
        );
    }
    assert_eq!(sent, (code, Bytes::copy_from_slice(released.as_ref())));
}

/// A pair with this group has the id of a drained queue of the group before it.
const DRAINED: u32 = u32::MAX;
/// A pair with this group has the overhead of the group before it. It follows that group's drained
/// queues, and is left out while it is 0.
const OVERHEAD: u32 = u32::MAX - 1;

/// The body of a `VHOST_BYTES` frame: `count u32`, then `count` pairs of `group u32, bytes u64`, then
/// the virtual host's name.
pub(super) fn encode_figures(vhost: &str, figures: &Figures) -> Vec<u8> {
    let pairs = figures.iter().flat_map(|(group, figure)| {
        let drained = figure.drained.iter().map(|queue| (DRAINED, queue.0));
        let overhead = (figure.overhead > 0).then_some((OVERHEAD, figure.overhead));
        std::iter::once((group.0, figure.bytes))
            .chain(drained)
            .chain(overhead)
    });
    let mut out = (pairs.clone().count() as u32).to_le_bytes().to_vec();
    for (group, value) in pairs {
        out.extend_from_slice(&group.to_le_bytes());
        out.extend_from_slice(&value.to_le_bytes());
    }
    out.extend_from_slice(vhost.as_bytes());
    out
}

pub(crate) fn decode_figures(body: &[u8]) -> Option<(String, Figures)> {
    let (mut input, mut figures) = (ByteReader::new(body), Figures::new());
    for _ in 0..input.u32().ok()? {
        match (input.u32().ok()?, input.u64().ok()?) {
            (DRAINED, queue) => figures.last_mut()?.1.drained.push(QueueId(queue)),
            (OVERHEAD, bytes) => figures.last_mut()?.1.overhead = bytes,
            (group, bytes) => figures.push((
                GroupId(group),
                Figure {
                    bytes,
                    ..Figure::default()
                },
            )),
        }
    }
    Some((std::str::from_utf8(input.rest()).ok()?.to_owned(), figures))
}

#[cfg(test)]
mod tests {
    use leveret_bytes::QueueId;

    use super::*;

    /// The bytes were printed by a copy of the encoder of f5272a5a. For the drained queue, it was
    /// given a second group, `u32::MAX`.
    #[test]
    fn figures_have_the_bytes_of_release_0_4_0() {
        let plain: &[u8] = b"\x01\0\0\0\0\x01\0\0\x09\0\0\0\0\0\0\0/";
        let with_drained: &[u8] =
            b"\x02\0\0\0\0\x01\0\0\x09\0\0\0\0\0\0\0\xff\xff\xff\xff\x07\0\0\0\0\0\0\0/";
        for (drained, released) in [(vec![], plain), (vec![QueueId(7)], with_drained)] {
            let figures = vec![(
                GroupId(256),
                Figure {
                    bytes: 9,
                    overhead: 0,
                    drained,
                },
            )];
            assert_eq!(encode_figures("/", &figures), released);
            assert_eq!(decode_figures(released), Some(("/".into(), figures)));
            assert_eq!(decode_figures(&released[..15]), None);
        }
    }

    #[test]
    fn overhead_stays_with_its_group() {
        let figure = |overhead| Figure {
            bytes: 9,
            overhead,
            drained: vec![QueueId(7)],
        };
        let figures = vec![(GroupId(256), figure(80)), (GroupId(257), figure(0))];
        assert_eq!(
            decode_figures(&encode_figures("/", &figures)),
            Some(("/".into(), figures))
        );
    }
}
