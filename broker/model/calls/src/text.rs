//! Bounds and hashes the texts that clients supply.

use std::hash::Hasher;

use fnv::FnvHasher;

/// The longest text that the view keeps. No queue name or correlation id is longer.
pub(crate) const TEXT_BYTES_MAX: usize = 255;

/// The start of `bytes`, as text.
pub(crate) fn bounded(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(prefix(bytes, TEXT_BYTES_MAX));
    let mut end = text.len().min(TEXT_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

pub(crate) fn prefix(bytes: &[u8], length_max: usize) -> &[u8] {
    bytes.get(..length_max).unwrap_or(bytes)
}

/// FNV-1a of the start of `bytes`, with `seed` mixed into the offset basis. Nodes exchange the
/// results, so the function must not change.
pub(crate) fn hash(seed: u64, bytes: &[u8]) -> u64 {
    let offset_basis = FnvHasher::default().finish();
    let mut hasher = FnvHasher::with_key(seed ^ offset_basis);
    hasher.write(prefix(bytes, TEXT_BYTES_MAX));
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_between_nodes_do_not_change() {
        assert_eq!(hash(0, b"reply_1"), 0x8477_2873_6094_825b);
        assert_eq!(hash(7, b"reply_1"), 0xddab_4ea9_719f_ce06);
        assert_eq!(hash(7, &[b'x'; 300]), 0xa2e8_a606_651e_0b2e);
    }
}
