//! The protocol's field types: big-endian integers, strings, bytes and arrays.

use bytes::BufMut;

/// Limit on the items of an array, other than messages and publishing ids. A parsed item can take
/// many times its encoded size.
const ITEMS_MAX: usize = 1 << 16;

/// Why a frame cannot be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(pub &'static str);

const TRUNCATED: Malformed = Malformed("a field is longer than the rest of its frame");

/// The unread part of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    pub fn read<T: Field<'a>>(&mut self) -> Result<T, Malformed> {
        T::read(self)
    }

    #[inline]
    pub fn take(&mut self, length: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or(TRUNCATED)?;
        self.0 = rest;
        Ok(taken)
    }

    /// Reads a string that may be null, without checking its encoding.
    #[inline]
    pub fn raw_string(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        match self.read()? {
            u16::MAX => Ok(None),
            length => self.take(usize::from(length)).map(Some),
        }
    }

    /// Reads an array whose length only the frame bounds.
    pub fn long_array<T: Field<'a>>(&mut self) -> Result<Vec<T>, Malformed> {
        (0..self.read::<u32>()?).map(|_| self.read()).collect()
    }

    pub fn finish(self) -> Result<(), Malformed> {
        match self.0 {
            [] => Ok(()),
            _ => Err(Malformed("a frame has bytes after its last field")),
        }
    }
}

/// A value with a wire format.
pub(crate) trait Field<'a>: Sized {
    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed>;
    fn put(&self, out: &mut Vec<u8>);
}

macro_rules! integer_fields {
    ($($type:ty),*) => {$(
        impl Field<'_> for $type {
            #[inline]
            fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
                let (bytes, rest) = reader.0.split_first_chunk().ok_or(TRUNCATED)?;
                reader.0 = rest;
                Ok(<$type>::from_be_bytes(*bytes))
            }

            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_be_bytes());
            }
        }
    )*};
}
integer_fields!(u8, u16, u32, u64, i64);

/// Writes a string that may be null. The protocol's limit of 32,767 bytes truncates it.
pub(crate) fn put_raw_string(out: &mut Vec<u8>, text: Option<&[u8]>) {
    let Some(text) = text else {
        return out.put_i16(-1);
    };
    let length = text.len().min(i16::MAX as usize);
    out.put_u16(length as u16);
    out.extend_from_slice(&text[..length]);
}

/// A null string is read as an empty one.
impl<'a> Field<'a> for &'a str {
    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let bytes = reader.raw_string()?.unwrap_or_default();
        if bytes.len() > i16::MAX as usize {
            return Err(Malformed("a string has a negative length"));
        }
        str::from_utf8(bytes).map_err(|_| Malformed("a string is not UTF-8"))
    }

    fn put(&self, out: &mut Vec<u8>) {
        put_raw_string(out, Some(self.as_bytes()));
    }
}

impl Field<'_> for String {
    fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        reader.read::<&str>().map(str::to_owned)
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.as_str().put(out);
    }
}

/// Null bytes are read as empty ones.
impl<'a> Field<'a> for &'a [u8] {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        match reader.read()? {
            u32::MAX => Ok(&[]),
            length => reader.take(length as usize),
        }
    }

    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u32).put(out);
        out.extend_from_slice(self);
    }
}

impl<'a, A: Field<'a>, B: Field<'a>> Field<'a> for (A, B) {
    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        Ok((reader.read()?, reader.read()?))
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }
}

/// As in RabbitMQ, an array ends with its frame at the latest. Both sides leave out an empty array
/// that is the last field.
impl<'a, T: Field<'a>> Field<'a> for Vec<T> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let mut items = Vec::new();
        if reader.0.is_empty() {
            return Ok(items);
        }
        let count = reader.read::<u32>()? as usize;
        while items.len() < count && !reader.0.is_empty() {
            if items.len() == ITEMS_MAX {
                return Err(Malformed("an array has more than 65,536 items"));
            }
            items.push(reader.read()?);
        }
        Ok(items)
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(self.len() as u32);
        self.iter().for_each(|item| item.put(out));
    }
}

/// Defines a struct whose wire format is its fields in order.
macro_rules! wire_struct {
    ($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $type,)*
        }

        impl Field<'_> for $name {
            fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
                Ok($name { $($field: reader.read()?,)* })
            }

            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }
        }
    };
}
pub(crate) use wire_struct;

/// Writes fields in order.
macro_rules! put_fields {
    ($out:expr, $($field:expr),+) => {{ $($field.put($out);)+ }};
}
pub(crate) use put_fields;
