//! Picks members out of a JSON object in one pass, without allocation or recursion.
//!
//! oslo.messaging puts JSON into a JSON string, and an error into a string within that. The scanner
//! reads such text where it lies, which saves a parser's copy for each level. It does not validate
//! the values that it skips, so it also accepts Python's `NaN`.

use std::borrow::Cow;

/// A longer string is not unescaped.
const ESCAPED_BYTES_MAX: usize = 2048;

/// A member's value.
#[derive(Clone, Copy)]
pub(super) enum Value<'a> {
    /// The content of a string, with its escapes.
    Text(&'a [u8]),
    /// The source of any other value.
    Other(&'a [u8]),
}

/// A position in an object. Each method returns `None` if the text is malformed.
#[derive(Clone, Copy)]
pub(super) struct Object<'a> {
    rest: &'a [u8],
    /// The number of strings that enclose the object, at most 2.
    level: usize,
}

impl<'a> Object<'a> {
    pub(super) fn open(text: &'a [u8], level: usize) -> Option<Self> {
        let mut object = Object { rest: text, level };
        object.take(b'{').then_some(object)
    }

    /// The text that is not read yet.
    pub(super) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Continues at this offset in [`Self::rest`], where a member's name must start.
    pub(super) fn skip(self, offset: usize) -> Option<Self> {
        let rest = self.rest.get(offset..)?;
        Some(Object { rest, ..self })
    }

    /// The object that is the current member's value.
    pub(super) fn enter(self) -> Option<Self> {
        Object::open(self.rest, self.level)
    }

    /// The object within the string that is the current member's value.
    pub(super) fn enter_string(mut self) -> Option<Self> {
        self.take_quote()
            .then(|| Object::open(self.rest, self.level + 1))?
    }

    /// The next member's name, or `Some(None)` at the end of the object.
    pub(super) fn name(&mut self) -> Option<Option<&'a [u8]>> {
        if !self.take(b',') && self.take(b'}') {
            return Some(None);
        }
        let name = self.take_quote().then(|| self.rest_of_string())??;
        self.take(b':').then_some(Some(name))
    }

    /// Moves to the value of a later member.
    pub(super) fn seek(mut self, name: &[u8]) -> Option<Self> {
        while self.name()?? != name {
            self.value()?;
        }
        Some(self)
    }

    pub(super) fn value(&mut self) -> Option<Value<'a>> {
        if self.take_quote() {
            return self.rest_of_string().map(Value::Text);
        }
        let (start, mut depth) = (self.rest, 0_usize);
        loop {
            let (byte, after) = self.rest.split_first()?;
            if depth == 0 && matches!(byte, b',' | b'}' | b']') {
                let source = &start[..start.len() - self.rest.len()];
                return Some(Value::Other(source.trim_ascii_end()));
            }
            self.rest = after;
            match byte {
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth -= 1,
                b'"' => _ = self.rest_of_string()?,
                _ => {}
            }
        }
    }

    /// The unescaped content of a value of this object, if it is a string.
    pub(super) fn text(&self, value: Value<'a>) -> Option<Cow<'a, [u8]>> {
        let Value::Text(escaped) = value else {
            return None;
        };
        if escaped.len() > ESCAPED_BYTES_MAX || !escaped.contains(&b'\\') {
            return Some(escaped.into());
        }
        let unescaped = (0..=self.level).try_fold(escaped.to_vec(), |text, _| {
            let quoted = [b"\"", text.as_slice(), b"\""].concat();
            serde_json::from_slice(&quoted).map(String::into_bytes)
        });
        Some(unescaped.map_or(escaped.into(), Cow::Owned))
    }

    fn take(&mut self, byte: u8) -> bool {
        self.rest = self.rest.trim_ascii_start();
        let is_next = self.rest.first() == Some(&byte);
        self.rest = &self.rest[usize::from(is_next)..];
        is_next
    }

    fn take_quote(&mut self) -> bool {
        self.rest = self.rest.trim_ascii_start();
        match (self.level, self.rest) {
            (0, [b'"', after @ ..])
            | (1, [b'\\', b'"', after @ ..])
            | (2, [b'\\', b'\\', b'\\', b'"', after @ ..]) => self.rest = after,
            _ => return false,
        }
        true
    }

    /// Reads to the end of a string whose opening quote is taken.
    fn rest_of_string(&mut self) -> Option<&'a [u8]> {
        // Each level doubles the backslashes, and adds one before a quote. So the closing quote has
        // `own` of them, and `2 * (own + 1)` more for each backslash that ends the content.
        let (text, own) = (self.rest, (1 << self.level) - 1);
        let end = memchr::memchr_iter(b'"', text).find(|at| {
            let backslashes = text[..*at].iter().rev().take_while(|byte| **byte == b'\\');
            backslashes.count() & (2 * own + 1) == own
        })?;
        self.rest = &text[end + 1..];
        Some(&text[..end - own])
    }
}
