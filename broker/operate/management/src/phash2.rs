//! The value of `erlang:phash2(Arguments, 1 bsl 32)` for a field table in RabbitMQ's form, a list
//! of `{Name, Type, Value}`.
//!
//! RabbitMQ names bindings by this hash, and Terraform stores those names. Erlang keeps the
//! function stable across releases. It is Bob Jenkins' `lookup2`, with a constant for each type of
//! term.

use leveret_amqp_codec::{FieldTable, FieldValue};

const GOLDEN_RATIO: u32 = 0x9e37_79b9;

/// The types of terms. Each one's constant is this multiple of [`GOLDEN_RATIO`].
#[derive(Clone, Copy)]
enum Tag {
    SmallInteger = 1,
    Nil = 2,
    Atom = 3,
    Tuple = 9,
    NegativeBignum = 10,
    PositiveBignum = 11,
    Float = 12,
    Binary = 13,
}

impl Tag {
    fn constant(self) -> u32 {
        GOLDEN_RATIO.wrapping_mul(self as u32)
    }
}

/// Hashes a table that is not empty. The decoder of tables bounds the depth of the recursion.
pub(crate) fn of_table(table: &FieldTable) -> u32 {
    let mut hash = Hash(0);
    hash.table(table);
    hash.0
}

struct Hash(u32);

impl Hash {
    fn words(&mut self, tag: Tag, first: u32, second: u32) {
        let [a, b] = [first, second].map(|word| tag.constant().wrapping_add(word));
        [_, _, self.0] = mix([a, b, self.0]);
    }

    fn tuple(&mut self, arity: u32) {
        self.words(Tag::Tuple, arity, 0);
    }

    fn end_of_list(&mut self) {
        self.words(Tag::Nil, 2, 0);
    }

    /// An atom counts with the PJW hash of its name.
    fn atom(&mut self, name: &str) {
        let value = name.bytes().fold(0, |hash: u32, byte| {
            let hash = (hash << 4).wrapping_add(byte.into());
            let top = hash & 0xf000_0000;
            hash ^ (top >> 24) ^ top
        });
        self.words(Tag::Atom, value, 0);
    }

    /// An integer of up to 28 bits is small, on every platform.
    fn integer(&mut self, value: impl Into<i128>) {
        let value = value.into();
        let size = value.unsigned_abs();
        let (low, high) = (size as u32, (size >> 32) as u32);
        match value {
            0..0x800_0000 => self.words(Tag::SmallInteger, low, 0),
            -0x800_0000..0 => {
                self.words(Tag::SmallInteger, low, 0);
                self.words(Tag::SmallInteger, low.wrapping_neg(), 0);
            }
            0x800_0000.. => self.words(Tag::PositiveBignum, low, high),
            _ => self.words(Tag::NegativeBignum, low, high),
        }
    }

    fn float(&mut self, value: f64) {
        // The addition turns -0.0 into 0.0.
        let bits = (value + 0.0).to_bits();
        self.words(Tag::Float, (bits >> 32) as u32, bits as u32);
    }

    fn binary(&mut self, bytes: &[u8]) {
        self.0 = Tag::Binary.constant().wrapping_add(self.0);
        if bytes.is_empty() {
            return;
        }
        let word = |bytes: &[u8]| {
            bytes
                .iter()
                .rfold(0, |word, byte| (word << 8) | u32::from(*byte))
        };
        let add = |[a, b, c]: [u32; 3], block: &[u8], shift: u32| {
            let mut words = block.chunks(4).map(word);
            let mut next = || words.next().unwrap_or(0);
            [
                a.wrapping_add(next()),
                b.wrapping_add(next()),
                c.wrapping_add(next() << shift),
            ]
        };
        let (blocks, rest) = bytes.as_chunks::<12>();
        let start = [GOLDEN_RATIO, GOLDEN_RATIO, self.0];
        let [a, b, c] = blocks
            .iter()
            .fold(start, |state, block| mix(add(state, block, 0)));
        // In the last block, the lowest byte of `c` is reserved for the length.
        [_, _, self.0] = mix(add([a, b, c.wrapping_add(bytes.len() as u32)], rest, 8));
    }

    fn table(&mut self, table: &FieldTable) {
        for (name, value) in table.iter() {
            self.tuple(3);
            self.binary(name.as_bytes());
            self.typed(value);
        }
        self.end_of_list();
    }

    /// Adds the name of a value's type, and the value.
    fn typed(&mut self, value: &FieldValue) {
        self.atom(value.type_name());
        match value {
            FieldValue::Bool(on) => self.atom(if *on { "true" } else { "false" }),
            FieldValue::Byte(n) => self.integer(*n),
            FieldValue::UnsignedByte(n) => self.integer(*n),
            FieldValue::Short(n) => self.integer(*n),
            FieldValue::UnsignedShort(n) => self.integer(*n),
            FieldValue::Int(n) => self.integer(*n),
            FieldValue::UnsignedInt(n) => self.integer(*n),
            FieldValue::Long(n) => self.integer(*n),
            FieldValue::Timestamp(n) => self.integer(*n),
            FieldValue::Float(x) => self.float((*x).into()),
            FieldValue::Double(x) => self.float(*x),
            FieldValue::Decimal { scale, value } => {
                self.tuple(2);
                self.integer(*scale);
                self.integer(*value);
            }
            FieldValue::LongStr(bytes) | FieldValue::Binary(bytes) => self.binary(bytes),
            FieldValue::Array(items) => {
                for item in items {
                    self.tuple(2);
                    self.typed(item);
                }
                self.end_of_list();
            }
            FieldValue::Table(table) => self.table(table),
            FieldValue::Void => self.atom("undefined"),
        }
    }
}

fn mix([mut a, mut b, mut c]: [u32; 3]) -> [u32; 3] {
    for (first, second, third) in [(13, 8, 13), (12, 16, 5), (3, 10, 15)] {
        a = a.wrapping_sub(b).wrapping_sub(c) ^ (c >> first);
        b = b.wrapping_sub(c).wrapping_sub(a) ^ (a << second);
        c = c.wrapping_sub(a).wrapping_sub(b) ^ (b >> third);
    }
    [a, b, c]
}
