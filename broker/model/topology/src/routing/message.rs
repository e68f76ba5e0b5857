//! A message that is being routed, with what the routing tables derive from it.
//!
//! Each derived value is computed at its first use, in time linear in the message's size. A route
//! through many exchanges, or in many slices, therefore pays for it once.

use std::cell::OnceCell;

use leveret_amqp_codec::{FieldValue, ShortStr};

use super::Publication;

pub(super) type Field = (ShortStr, FieldValue);

pub(crate) struct Message<'a> {
    pub publication: Publication<'a>,
    sorted_headers: OnceCell<Vec<&'a Field>>,
    /// The text of each sorted header, if it is a string in UTF-8.
    texts: OnceCell<Vec<Option<&'a str>>>,
    header_keys: OnceCell<Vec<u64>>,
    is_delayed: OnceCell<bool>,
    is_kept_in_history: OnceCell<bool>,
}

impl<'a> Message<'a> {
    #[inline]
    pub fn new(publication: Publication<'a>) -> Message<'a> {
        Message {
            publication,
            sorted_headers: OnceCell::new(),
            texts: OnceCell::new(),
            header_keys: OnceCell::new(),
            is_delayed: OnceCell::new(),
            is_kept_in_history: OnceCell::new(),
        }
    }

    /// The headers by name. Those with the same name keep their order.
    pub(super) fn sorted_headers(&self) -> &[&'a Field] {
        self.sorted_headers.get_or_init(|| {
            let headers = self.publication.attributes.headers();
            let mut sorted: Vec<_> = headers.into_iter().flatten().collect();
            sorted.sort_by(|a, b| a.0.as_bytes().cmp(b.0.as_bytes()));
            sorted
        })
    }

    /// The steps of one search in the sorted headers.
    pub(super) fn lookup_steps(&self) -> usize {
        1 + (self.sorted_headers().len() + 1).ilog2() as usize
    }

    fn position(&self, name: &[u8]) -> Option<usize> {
        let sorted = self.sorted_headers();
        let at = sorted.partition_point(|header| header.0.as_bytes() < name);
        (sorted.get(at)?.0.as_bytes() == name).then_some(at)
    }

    /// The first header with this name.
    pub(super) fn header(&self, name: &[u8]) -> Option<&'a FieldValue> {
        let header: &'a Field = self.sorted_headers()[self.position(name)?];
        Some(&header.1)
    }

    /// The first header with this name, if it is a string in UTF-8.
    pub(super) fn text(&self, name: &[u8]) -> Option<&'a str> {
        let at = self.position(name)?;
        let text_of = |header: &'a Field| match &header.1 {
            FieldValue::LongStr(bytes) => std::str::from_utf8(bytes).ok(),
            _ => None,
        };
        let all = || self.sorted_headers().iter().copied().map(text_of).collect();
        self.texts.get_or_init(all)[at]
    }

    /// The keys under which a headers exchange looks for bindings, each once.
    pub(super) fn header_keys(&self) -> &[u64] {
        self.header_keys
            .get_or_init(|| super::headers::keys_of(self.sorted_headers()))
    }

    pub(super) fn is_delayed(&self) -> bool {
        let is_delayed = || self.publication.attributes.delay_ms().is_some();
        *self.is_delayed.get_or_init(is_delayed)
    }

    /// Has the message count as due.
    pub(super) fn end_delay(&mut self) {
        self.is_delayed = false.into();
    }

    pub(super) fn is_kept_in_history(&self) -> bool {
        let is_kept = || crate::history::keeps(self.publication.attributes);
        *self.is_kept_in_history.get_or_init(is_kept)
    }
}
