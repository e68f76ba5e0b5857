//! The *original* of a stored message: the part of another protocol's message that AMQP 0-9-1
//! properties cannot express.
//!
//! Flag bit 0 announces it. After the property list come its length as a big-endian `u32` and its
//! bytes, of which the first names the protocol. [`PropertiesRef::validate`] refuses the flag, so a
//! client cannot forge an original. Edits keep it.

use super::PropertiesRef;
use crate::wire::put_sized;

pub(super) const FLAG_ORIGINAL: u16 = 1;

/// Appends an original, which `write` adds, to encoded properties that have none.
pub fn append_original(properties: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    if let Some(flags) = properties.get_mut(1) {
        *flags |= FLAG_ORIGINAL as u8;
        put_sized(properties, write);
    }
}

impl<'a> PropertiesRef<'a> {
    /// The original, if a protocol other than AMQP 0-9-1 has stored one.
    #[inline]
    pub fn original(&self) -> Option<&'a [u8]> {
        if self.flags() & FLAG_ORIGINAL == 0 {
            return None;
        }
        let mut rest = self.after_list()?;
        rest.long().filter(|_| rest.is_empty())
    }

    /// The properties as a client may see them, or `None` if they have no original.
    #[inline]
    pub fn without_original(&self) -> Option<Vec<u8>> {
        let end = self.as_bytes().len() - self.original()?.len() - size_of::<u32>();
        let mut plain = self.as_bytes().get(..end)?.to_vec();
        *plain.get_mut(1)? &= !(FLAG_ORIGINAL as u8);
        Some(plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::properties::{BasicProperties, NO_PROPERTIES, PropertiesEdit};

    #[test]
    fn original_survives_an_edit_and_is_refused_from_a_client() {
        let persistent = |raw: &[u8]| PropertiesEdit::new(raw).delivery_mode(2).to_bytes();
        let mut stored = NO_PROPERTIES.to_vec();
        append_original(&mut stored, |out| out.extend(b"original"));
        let edited = persistent(&stored);
        let view = PropertiesRef::new(&edited);
        assert_eq!(view.original(), Some(&b"original"[..]));
        assert_eq!(view.without_original(), Some(persistent(&NO_PROPERTIES)));
        assert_eq!(
            BasicProperties::decode(&edited).unwrap().delivery_mode,
            Some(2)
        );
        assert!(view.validate().is_err());
    }
}
