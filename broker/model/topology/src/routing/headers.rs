//! Headers exchanges (AMQP 0-9-1 section 3.1.3.4), with RabbitMQ's four `x-match` modes and its
//! value comparison.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use leveret_amqp_codec::{FieldTable, FieldValue, ShortStr};
use rustc_hash::{FxHashMap, FxHasher};

use super::message::{Field, Message};
use super::targets::{TARGET_STEPS, Targets};
use super::{Cursor, Target};
use crate::budget::{BYTES_PER_STEP, Budget, Interruption};

/// Whether all or any fields of a binding must match, and whether `x-` fields are included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Match {
    All,
    Any,
    AllWithX,
    AnyWithX,
}

impl Match {
    /// Reads `x-match`. As in RabbitMQ, a missing or unknown value means `all`.
    fn of(arguments: &FieldTable) -> Match {
        match arguments.get("x-match").and_then(FieldValue::as_longstr) {
            Some(b"any") => Match::Any,
            Some(b"all-with-x") => Match::AllWithX,
            Some(b"any-with-x") => Match::AnyWithX,
            _ => Match::All,
        }
    }

    fn counts(self, name: &[u8]) -> bool {
        name != b"x-match"
            && (matches!(self, Match::AllWithX | Match::AnyWithX) || !name.starts_with(b"x-"))
    }

    fn is_any(self) -> bool {
        matches!(self, Match::Any | Match::AnyWithX)
    }
}

/// An inverted index of bindings by field. A message is tested only against the bindings that one
/// of its headers may satisfy.
#[derive(Debug, Default)]
pub(crate) struct Headers {
    /// Bindings by the [`key`] of a field. An `any` binding is indexed under each of its fields,
    /// and an `all` binding under only one. Bindings that match alike are counted.
    by_field: FxHashMap<u64, FxHashMap<Arc<Spec>, u32>>,
    /// The targets of `all` bindings without fields, which match every message.
    always: Targets,
}

#[derive(Debug, PartialEq, Eq)]
struct Spec {
    target: Target,
    mode: Match,
    /// The fields to match, sorted by name.
    fields: Box<[(ShortStr, FieldValue)]>,
}

impl Hash for Spec {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.target.hash(state);
        self.keys().for_each(|key| key.hash(state));
    }
}

impl Spec {
    fn new(arguments: &FieldTable, target: Target) -> Spec {
        let mode = Match::of(arguments);
        let mut fields: Vec<_> = arguments
            .iter()
            .filter(|(name, _)| mode.counts(name.as_bytes()))
            .cloned()
            .collect();
        fields.sort_by(|a, b| a.0.as_bytes().cmp(b.0.as_bytes()));
        Spec {
            target,
            mode,
            fields: fields.into(),
        }
    }

    /// The index keys of the binding's fields.
    fn keys(&self) -> impl Iterator<Item = u64> + '_ {
        self.fields.iter().map(|(name, value)| key(name, value))
    }

    /// Matches the sorted headers with a merge join. Each header is consumed by the first binding
    /// field of the same name.
    fn matches(&self, message: &Message<'_>, budget: &mut Budget) -> Result<bool, Interruption> {
        let any = self.mode.is_any();
        let mut headers = message.sorted_headers();
        for (name, wanted) in &self.fields {
            budget.spend(message.lookup_steps() + value_steps(wanted))?;
            let at = headers.partition_point(|header| header.0.as_bytes() < name.as_bytes());
            let header = headers.get(at).filter(|header| header.0 == *name);
            let matched = header.is_some_and(|(_, value)| {
                matches!(wanted, FieldValue::Void) || same_value(wanted, value)
            });
            if matched == any {
                return Ok(any);
            }
            headers = &headers[at + usize::from(header.is_some())..];
        }
        Ok(!any)
    }
}

/// The most steps that a comparison with `value` takes.
pub(super) fn value_steps(value: &FieldValue) -> usize {
    1 + match value {
        FieldValue::LongStr(text) | FieldValue::Binary(text) => text.len() / BYTES_PER_STEP,
        FieldValue::Array(values) => values.iter().map(value_steps).sum(),
        FieldValue::Table(table) => table.iter().map(|(_, value)| value_steps(value)).sum(),
        _ => 0,
    }
}

/// The index keys of the bindings that these headers may satisfy, each once. A void value in a
/// binding matches any value.
pub(super) fn keys_of(headers: &[&Field]) -> Vec<u64> {
    let both = |(name, value): &Field| [key(name, value), key(name, &FieldValue::Void)];
    let mut keys: Vec<u64> = headers.iter().copied().flat_map(both).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

/// Hashes a field's name and value.
fn key(name: &ShortStr, value: &FieldValue) -> u64 {
    let mut hasher = FxHasher::default();
    name.as_bytes().hash(&mut hasher);
    hash_value(value, &mut hasher);
    hasher.finish()
}

/// Hashes a value consistently with `==` and with [`same_value`].
pub(crate) fn hash_value(value: &FieldValue, hasher: &mut impl Hasher) {
    match value {
        FieldValue::LongStr(text) | FieldValue::Binary(text) => text.hash(hasher),
        FieldValue::Bool(value) => value.hash(hasher),
        FieldValue::Decimal { scale, value } => (scale, value).hash(hasher),
        FieldValue::Array(values) => values.iter().for_each(|value| hash_value(value, hasher)),
        FieldValue::Table(table) => table
            .iter()
            .for_each(|(name, value)| key(name, value).hash(hasher)),
        value => match Number::of(value) {
            Some(Number::Integer(value)) => value.hash(hasher),
            Some(Number::Float(value)) if value.fract() == 0.0 => (value as i128).hash(hasher),
            Some(Number::Float(value)) => value.to_bits().hash(hasher),
            None => {}
        },
    }
}

/// Whether RabbitMQ considers two values equal. Numbers compare across numeric types, and strings
/// across string types. Inside tables and arrays the types must match too.
fn same_value(a: &FieldValue, b: &FieldValue) -> bool {
    use FieldValue::*;
    match (a, b) {
        (LongStr(a) | Binary(a), LongStr(b) | Binary(b)) => a == b,
        (Bool(a), Bool(b)) => a == b,
        (Void, Void) => true,
        (Decimal { scale: s, value: a }, Decimal { scale: t, value: b }) => (s, a) == (t, b),
        (Array(a), Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same_typed_value(a, b))
        }
        (Table(a), Table(b)) => {
            let same = |(a, b): (&(ShortStr, FieldValue), &(ShortStr, FieldValue))| {
                a.0 == b.0 && same_typed_value(&a.1, &b.1)
            };
            a.len() == b.len() && a.iter().zip(b).all(same)
        }
        // RabbitMQ represents both an empty array and an empty table as the empty list.
        (Array(a), Table(b)) => a.is_empty() && b.is_empty(),
        (Table(a), Array(b)) => a.is_empty() && b.is_empty(),
        (a, b) => match (Number::of(a), Number::of(b)) {
            (Some(a), Some(b)) => a.cmp(b) == Some(Ordering::Equal),
            _ => false,
        },
    }
}

fn same_typed_value(a: &FieldValue, b: &FieldValue) -> bool {
    a.type_name() == b.type_name() && same_value(a, b)
}

/// A value of any numeric type.
#[derive(Clone, Copy)]
enum Number {
    Integer(i128),
    Float(f64),
}

impl Number {
    fn of(value: &FieldValue) -> Option<Number> {
        match value {
            FieldValue::Timestamp(value) => Some(Number::Integer(i128::from(*value))),
            FieldValue::Float(value) => Some(Number::Float(f64::from(*value))),
            FieldValue::Double(value) => Some(Number::Float(*value)),
            value => value
                .as_integer()
                .map(|value| Number::Integer(i128::from(value))),
        }
    }

    /// An integer and a float are equal when the float is exactly that integer.
    fn cmp(self, other: Number) -> Option<Ordering> {
        match (self, other) {
            (Number::Integer(a), Number::Integer(b)) => Some(a.cmp(&b)),
            (Number::Float(a), Number::Float(b)) => a.partial_cmp(&b),
            (Number::Float(_), Number::Integer(_)) => other.cmp(self).map(Ordering::reverse),
            (Number::Integer(a), Number::Float(b)) => {
                let whole = b.is_finite() && b.fract() == 0.0;
                whole.then(|| a.cmp(&(b as i128)))
            }
        }
    }
}

impl Headers {
    pub fn add(&mut self, arguments: &FieldTable, target: Target) {
        let spec = Arc::new(Spec::new(arguments, target));
        if spec.mode.is_any() {
            for key in spec.keys() {
                self.index(key, spec.clone());
            }
            return;
        }
        // A matching message has all fields, so index only the one with the fewest bindings.
        let found_by = |key: &u64| self.by_field.get(key).map_or(0, FxHashMap::len);
        match spec.keys().min_by_key(found_by) {
            Some(key) => self.index(key, spec),
            None => self.always.add(target),
        }
    }

    fn index(&mut self, key: u64, spec: Arc<Spec>) {
        let specs = self.by_field.entry(key).or_default();
        *specs.entry(spec).or_default() += 1;
    }

    pub fn remove(&mut self, arguments: &FieldTable, target: Target) {
        let spec = Spec::new(arguments, target);
        let any = spec.mode.is_any();
        for key in spec.keys() {
            let Some(specs) = self.by_field.get_mut(&key) else {
                continue;
            };
            match specs.get_mut(&spec) {
                None => continue,
                Some(1) => drop(specs.remove(&spec)),
                Some(count) => *count -= 1,
            }
            if specs.is_empty() {
                self.by_field.remove(&key);
            } else if specs.capacity() > 8 * specs.len() {
                // Routing iterates over the capacity.
                specs.shrink_to_fit();
            }
            if !any {
                return;
            }
        }
        if !any && spec.fields.is_empty() {
            self.always.remove(target);
        }
    }

    pub(super) fn route(
        &self,
        message: &Message<'_>,
        cursor: &mut Cursor,
        budget: &mut Budget,
        found: &mut impl FnMut(Target),
    ) -> Result<(), Interruption> {
        cursor.for_each(message.header_keys(), budget, |key, budget| {
            let specs = self.by_field.get(&key);
            for spec in specs.into_iter().flat_map(FxHashMap::keys) {
                if spec.matches(message, budget)? {
                    budget.spend(TARGET_STEPS)?;
                    found(spec.target);
                }
            }
            Ok(())
        })?;
        self.always.report(budget, found)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::routing::Publication;
    use crate::testing::WithHeaders;

    fn with_message<R>(headers: &FieldTable, run: impl FnOnce(&Message<'_>) -> R) -> R {
        run(&Message::new(Publication {
            routing_keys: &[],
            attributes: &WithHeaders(headers.clone()),
        }))
    }

    fn targets(table: &Headers, headers: &FieldTable) -> Vec<Target> {
        let mut found = Vec::new();
        let (cursor, budget) = (&mut Cursor::default(), &mut Budget::default());
        with_message(headers, |message| {
            table.route(message, cursor, budget, &mut |target| found.push(target))
        })
        .unwrap();
        found
    }

    fn table(fields: &[(&str, FieldValue)]) -> FieldTable {
        fields
            .iter()
            .map(|(name, value)| (ShortStr::truncated(name.as_bytes()), value.clone()))
            .collect()
    }

    fn matches(binding: &[(&str, FieldValue)], message: &[(&str, FieldValue)]) -> bool {
        let mut headers = Headers::default();
        headers.add(&table(binding), Target::Queue(0));
        !targets(&headers, &table(message)).is_empty()
    }

    fn text(text: &str) -> FieldValue {
        FieldValue::from(text)
    }

    /// Like `matches`, for string fields written as `a=1 b=2`.
    fn texts_match(binding: &str, message: &str) -> bool {
        let parse = |spec: &str| -> FieldTable {
            let pairs = spec.split(' ').filter_map(|pair| pair.split_once('='));
            pairs
                .map(|(k, v)| (ShortStr::truncated(k.as_bytes()), text(v)))
                .collect()
        };
        let mut headers = Headers::default();
        headers.add(&parse(binding), Target::Queue(0));
        !targets(&headers, &parse(message)).is_empty()
    }

    #[test]
    fn all_and_any() {
        assert!(texts_match("a=1 b=2", "b=2 a=1 c=3"));
        assert!(!texts_match("a=1 b=2", "a=1"));
        assert!(texts_match("x-match=any a=1 b=2", "b=2"));
        assert!(!texts_match("x-match=any a=1", "b=2"));
        assert!(texts_match("", "a=1"));
        assert!(texts_match("", ""));
        assert!(!texts_match("x-match=any", "a=1"));
    }

    #[test]
    fn x_fields_count_only_when_asked_for() {
        assert!(texts_match("x-a=1 a=1", "a=1"));
        assert!(!texts_match("x-match=all-with-x x-a=1 a=1", "a=1"));
        assert!(texts_match("x-match=all-with-x x-a=1 a=1", "a=1 x-a=1"));
        assert!(!texts_match("x-match=any x-a=1", "x-a=1"));
        assert!(texts_match("x-match=any-with-x x-a=1 a=1", "x-a=1"));
    }

    #[test]
    fn values_are_compared_across_types() {
        let equal = [
            (FieldValue::Int(5), FieldValue::Long(5)),
            (FieldValue::Int(5), FieldValue::Double(5.0)),
            (FieldValue::Timestamp(5), FieldValue::Byte(5)),
            (text("a"), FieldValue::Binary(b"a".to_vec())),
            (FieldValue::Void, text("anything")),
            (
                FieldValue::Array(vec![]),
                FieldValue::Table(FieldTable::new()),
            ),
        ];
        for (wanted, value) in equal {
            assert!(
                matches(&[("k", wanted.clone())], &[("k", value)]),
                "{wanted:?}"
            );
        }
        let different = [
            (FieldValue::Int(5), text("5")),
            (FieldValue::Int(1), FieldValue::Bool(true)),
            (FieldValue::Int(5), FieldValue::Double(5.5)),
            (
                FieldValue::Long((1 << 53) + 1),
                FieldValue::Double(9007199254740992.0),
            ),
            (text("a"), FieldValue::Void),
            (
                FieldValue::Array(vec![FieldValue::Int(5)]),
                FieldValue::Array(vec![FieldValue::Long(5)]),
            ),
        ];
        for (wanted, value) in different {
            assert!(
                !matches(&[("k", wanted.clone())], &[("k", value)]),
                "{wanted:?}"
            );
        }
    }

    /// Generates tables with duplicate names, and with values that are equal across types.
    fn any_table() -> impl Strategy<Value = FieldTable> {
        let value = prop_oneof![
            Just(FieldValue::Void),
            Just(text("a")),
            Just(FieldValue::Binary(b"a".to_vec())),
            Just(FieldValue::Bool(true)),
            Just(FieldValue::Int(0)),
            Just(FieldValue::Double(-0.0)),
            Just(FieldValue::Float(1.5)),
            Just(FieldValue::Double(f64::INFINITY)),
            Just(FieldValue::Array(vec![])),
            Just(FieldValue::Table(FieldTable::new())),
        ];
        let name = prop::sample::select(vec!["a", "b", "x-c"]);
        let mode = prop::sample::select(vec!["all", "any", "all-with-x", "any-with-x"]);
        (mode, prop::collection::vec((name, value), 0..4)).prop_map(|(mode, mut fields)| {
            fields.push(("x-match", text(mode)));
            table(&fields)
        })
    }

    proptest! {
        /// The index finds the same targets as a test of every binding.
        #[test]
        fn index_agrees_with_a_linear_scan(
            bindings in prop::collection::vec((any_table(), any::<bool>()), 0..12),
            messages in prop::collection::vec(any_table(), 1..8),
        ) {
            let mut headers = Headers::default();
            let target = |at| Target::Queue(at as u32);
            for (at, (arguments, _)) in bindings.iter().enumerate() {
                headers.add(arguments, target(at));
            }
            let removed = |(_, (_, stays)): &(usize, &(FieldTable, bool))| !stays;
            for (at, (arguments, _)) in bindings.iter().enumerate().filter(removed) {
                headers.remove(arguments, target(at));
            }
            for message in &messages {
                let wanted: BTreeSet<Target> = bindings.iter().enumerate()
                    .filter(|(at, (arguments, stays))| {
                        let spec = Spec::new(arguments, target(*at));
                        let budget = &mut Budget::default();
                        *stays && with_message(message, |sorted| spec.matches(sorted, budget)).unwrap()
                    })
                    .map(|(at, _)| target(at))
                    .collect();
                prop_assert_eq!(BTreeSet::from_iter(targets(&headers, message)), wanted);
            }
            for (at, (arguments, _)) in bindings.iter().enumerate().filter(|(_, (_, stays))| *stays) {
                headers.remove(arguments, target(at));
            }
            prop_assert!(headers.by_field.is_empty() && headers.always.is_empty());
        }
    }

    #[test]
    fn removal_takes_one_of_two_equal_bindings() {
        for arguments in [table(&[("a", text("1"))]), FieldTable::new()] {
            let mut headers = Headers::default();
            headers.add(&arguments, Target::Queue(0));
            headers.add(&arguments, Target::Queue(0));
            for left in [1, 0] {
                headers.remove(&arguments, Target::Queue(0));
                assert_eq!(targets(&headers, &arguments).len(), left);
            }
        }
    }
}
