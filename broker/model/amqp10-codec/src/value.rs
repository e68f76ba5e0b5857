//! Decodes values.

use crate::descriptor::code_of;

/// The limit on compound and described values inside each other.
const DEPTH_MAX: usize = 32;
/// The limit on the elements of an array whose elements take no bytes.
const EMPTY_ELEMENTS_MAX: usize = 255;

/// The reason why input is not valid AMQP 1.0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

impl std::fmt::Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for Malformed {}

const TRUNCATED: Malformed = Malformed("a value is longer than its container");
const TOO_DEEP: Malformed = Malformed("values are nested more than 32 deep");
const WRONG_TYPE: Malformed = Malformed("a field is missing or has the wrong type");

/// A value that borrows from its encoding. Strings are not checked for UTF-8.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[allow(missing_docs, reason = "the variants are the standard's types")]
pub enum Value<'a> {
    #[default]
    Null,
    Bool(bool),
    Ubyte(u8),
    Ushort(u16),
    Uint(u32),
    Ulong(u64),
    Byte(i8),
    Short(i16),
    Int(i32),
    Long(i64),
    Float(f32),
    Double(f64),
    /// Milliseconds since the Unix epoch.
    Timestamp(i64),
    Uuid(&'a [u8; 16]),
    Binary(&'a [u8]),
    Str(&'a [u8]),
    Symbol(&'a [u8]),
    /// The constructor and bytes of a character or decimal.
    Opaque(u8, &'a [u8]),
    List(Items<'a>),
    /// Keys and values in turn.
    Map(Items<'a>),
    /// The elements, without their descriptor if they have one.
    Array(Items<'a>),
    /// A complete encoding. The decoder returns described values in this form.
    Encoded(&'a [u8]),
}

/// The undecoded elements of a list, map or array. Iteration ends at a malformed one.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Items<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) count: u32,
    /// The constructor that the elements of an array share.
    pub(crate) constructor: Option<u8>,
}

#[inline]
fn fixed<'a, const N: usize>(input: &mut &'a [u8]) -> Result<&'a [u8; N], Malformed> {
    let (bytes, rest) = input.split_first_chunk().ok_or(TRUNCATED)?;
    *input = rest;
    Ok(bytes)
}

#[inline]
fn byte(input: &mut &[u8]) -> Result<u8, Malformed> {
    fixed(input).map(|[byte]| *byte)
}

/// Reads a size or count, whose width the constructor gives.
#[inline]
fn length(constructor: u8, input: &mut &[u8]) -> Result<u32, Malformed> {
    match constructor & 0x10 {
        0 => byte(input).map(u32::from),
        _ => fixed(input).map(|it| u32::from_be_bytes(*it)),
    }
}

#[inline]
fn sized<'a>(constructor: u8, input: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let size = length(constructor, input)? as usize;
    input.split_off(..size).ok_or(TRUNCATED)
}

/// Reads a constructor, and skips its descriptors.
#[inline]
fn constructor(input: &mut &[u8]) -> Result<u8, Malformed> {
    for _ in 0..DEPTH_MAX {
        match byte(input)? {
            0 => match byte(input)? {
                0xc0.. => return Err(Malformed("a descriptor is a compound value")),
                code => primitive(code, input)?,
            },
            code => return Ok(code),
        };
    }
    Err(TOO_DEEP)
}

fn items<'a>(code: u8, input: &mut &'a [u8]) -> Result<Items<'a>, Malformed> {
    let mut bytes = sized(code, input)?;
    let count = length(code, &mut bytes)?;
    let is_array = code >= 0xe0 && !bytes.is_empty();
    let constructor = is_array.then(|| constructor(&mut bytes)).transpose()?;
    let count_max = match constructor {
        Some(0x40..=0x45) => EMPTY_ELEMENTS_MAX,
        _ => bytes.len(),
    };
    if count as usize > count_max || code & 1 == 1 && count % 2 == 1 {
        return Err(Malformed("a compound value has an impossible count"));
    }
    Ok(Items {
        bytes,
        count,
        constructor,
    })
}

#[inline]
fn primitive<'a>(code: u8, input: &mut &'a [u8]) -> Result<Value<'a>, Malformed> {
    Ok(match code {
        0x40 => Value::Null,
        0x41 | 0x42 => Value::Bool(code == 0x41),
        0x43 => Value::Uint(0),
        0x44 => Value::Ulong(0),
        0x45 => Value::List(Items::default()),
        0x50 => Value::Ubyte(byte(input)?),
        0x51 => Value::Byte(byte(input)?.cast_signed()),
        0x52 => Value::Uint(byte(input)?.into()),
        0x53 => Value::Ulong(byte(input)?.into()),
        0x54 => Value::Int(byte(input)?.cast_signed().into()),
        0x55 => Value::Long(byte(input)?.cast_signed().into()),
        0x56 => Value::Bool(byte(input)? != 0),
        0x60 => Value::Ushort(u16::from_be_bytes(*fixed(input)?)),
        0x61 => Value::Short(i16::from_be_bytes(*fixed(input)?)),
        0x70 => Value::Uint(u32::from_be_bytes(*fixed(input)?)),
        0x71 => Value::Int(i32::from_be_bytes(*fixed(input)?)),
        0x72 => Value::Float(f32::from_be_bytes(*fixed(input)?)),
        0x73 | 0x74 => Value::Opaque(code, fixed::<4>(input)?),
        0x80 => Value::Ulong(u64::from_be_bytes(*fixed(input)?)),
        0x81 => Value::Long(i64::from_be_bytes(*fixed(input)?)),
        0x82 => Value::Double(f64::from_be_bytes(*fixed(input)?)),
        0x83 => Value::Timestamp(i64::from_be_bytes(*fixed(input)?)),
        0x84 => Value::Opaque(code, fixed::<8>(input)?),
        0x94 => Value::Opaque(code, fixed::<16>(input)?),
        0x98 => Value::Uuid(fixed(input)?),
        0xa0 | 0xb0 => Value::Binary(sized(code, input)?),
        0xa1 | 0xb1 => Value::Str(sized(code, input)?),
        0xa3 | 0xb3 => Value::Symbol(sized(code, input)?),
        0xc0 | 0xd0 => Value::List(items(code, input)?),
        0xc1 | 0xd1 => Value::Map(items(code, input)?),
        0xe0 | 0xf0 => Value::Array(items(code, input)?),
        _ => return Err(Malformed("a value has an unknown constructor")),
    })
}

impl<'a> Value<'a> {
    /// Takes one value from the front of `input`. Its elements are not checked.
    #[inline]
    pub fn read(input: &mut &'a [u8]) -> Result<Value<'a>, Malformed> {
        let start = *input;
        let value = primitive(constructor(input)?, input)?;
        Ok(match start {
            [0, ..] => Value::Encoded(&start[..start.len() - input.len()]),
            _ => value,
        })
    }

    /// Takes a described value from the front of `input`, and returns its code and content.
    #[inline]
    pub fn read_described(input: &mut &'a [u8]) -> Result<(u64, Value<'a>), Malformed> {
        if byte(input)? != 0 {
            return Err(Malformed("expected a described value"));
        }
        let code = code_of(Value::read(input)?).ok_or(Malformed("unknown descriptor"))?;
        Ok((code, Value::read(input)?))
    }

    /// Checks all nested values, and their depth.
    pub fn check(self) -> Result<(), Malformed> {
        self.check_within(DEPTH_MAX)
    }

    fn check_within(self, depth: usize) -> Result<(), Malformed> {
        let deeper = || depth.checked_sub(1).ok_or(TOO_DEEP);
        match self {
            Value::List(mut items) | Value::Map(mut items) | Value::Array(mut items) => {
                let are_empty = matches!(items.constructor, Some(0x40..=0x45));
                while items.count > 0 && !are_empty {
                    items.read()?.check_within(deeper()?)?;
                }
                match items.bytes {
                    [] => Ok(()),
                    _ => Err(Malformed(
                        "bytes follow the last element of a compound value",
                    )),
                }
            }
            Value::Encoded(_) => self.described().ok_or(TRUNCATED)?.1.check_within(deeper()?),
            _ => Ok(()),
        }
    }

    /// The descriptor and content of a described value.
    #[inline]
    pub fn described(self) -> Option<(Value<'a>, Value<'a>)> {
        let Value::Encoded([0, rest @ ..]) = self else {
            return None;
        };
        let mut rest = rest;
        Some((Value::read(&mut rest).ok()?, Value::read(&mut rest).ok()?))
    }

    /// Like [`Value::described`], with the descriptor's code.
    #[inline]
    pub fn composite(self) -> Option<(u64, Value<'a>)> {
        let (descriptor, content) = self.described()?;
        Some((code_of(descriptor)?, content))
    }

    /// The first `N` elements of a list. Missing ones are null, as are all fields of null.
    #[inline]
    pub fn fields<const N: usize>(self) -> Result<[Value<'a>; N], Malformed> {
        let mut fields = [Value::Null; N];
        match self {
            Value::List(mut items) => {
                for field in fields.iter_mut().take(items.count as usize) {
                    *field = items.read()?;
                }
            }
            Value::Null => {}
            _ => return Err(WRONG_TYPE),
        }
        Ok(fields)
    }

    /// The entries of a map. Other values have none.
    pub fn pairs(self) -> impl Iterator<Item = (Value<'a>, Value<'a>)> {
        let mut items = match self {
            Value::Map(items) => items,
            _ => Items::default(),
        };
        std::iter::from_fn(move || Some((items.next()?, items.next()?)))
    }

    /// The value that a map has for a string or symbol.
    pub fn get(self, key: impl AsRef<[u8]>) -> Option<Value<'a>> {
        self.pairs()
            .find(|(it, _)| it.bytes() == Some(key.as_ref()))
            .map(|(_, value)| value)
    }

    /// The bytes of a string, symbol or binary.
    #[inline]
    pub fn bytes(self) -> Option<&'a [u8]> {
        match self {
            Value::Binary(bytes) | Value::Str(bytes) | Value::Symbol(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// The same, if they are UTF-8.
    pub fn text(self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    /// The value of any integer type.
    #[inline]
    pub fn integer(self) -> Option<i128> {
        Some(match self {
            Value::Ubyte(n) => n.into(),
            Value::Ushort(n) => n.into(),
            Value::Uint(n) => n.into(),
            Value::Ulong(n) => n.into(),
            Value::Byte(n) => n.into(),
            Value::Short(n) => n.into(),
            Value::Int(n) => n.into(),
            Value::Long(n) => n.into(),
            _ => return None,
        })
    }

    /// A mandatory integer field.
    #[inline]
    pub fn number<T: TryFrom<i128>>(self) -> Result<T, Malformed> {
        self.integer()
            .and_then(|n| T::try_from(n).ok())
            .ok_or(WRONG_TYPE)
    }

    /// An integer field that has a default.
    #[inline]
    pub fn number_or<T: TryFrom<i128>>(self, default: T) -> Result<T, Malformed> {
        if self.is_null() {
            Ok(default)
        } else {
            self.number()
        }
    }

    /// A boolean field whose default is false.
    #[inline]
    pub fn flag(self) -> Result<bool, Malformed> {
        match self {
            Value::Bool(flag) => Ok(flag),
            Value::Null => Ok(false),
            _ => Err(WRONG_TYPE),
        }
    }

    /// Whether the value is null.
    #[inline]
    pub fn is_null(self) -> bool {
        matches!(self, Value::Null)
    }
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Value::Str(text.as_bytes())
    }
}

impl<'a> Items<'a> {
    #[inline]
    fn read(&mut self) -> Result<Value<'a>, Malformed> {
        self.count = self.count.checked_sub(1).ok_or(TRUNCATED)?;
        match self.constructor {
            Some(code) => primitive(code, &mut self.bytes),
            None => Value::read(&mut self.bytes),
        }
    }

    /// Takes the next element of a list or map as its encoding.
    pub fn next_encoded(&mut self) -> Option<Value<'a>> {
        let start = self.bytes;
        self.next()?;
        start
            .get(..start.len() - self.bytes.len())
            .map(Value::Encoded)
    }
}

impl<'a> Iterator for Items<'a> {
    type Item = Value<'a>;

    #[inline]
    fn next(&mut self) -> Option<Value<'a>> {
        self.read().ok()
    }
}
