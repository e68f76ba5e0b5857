//! Unsigned LEB128 integers: seven bits a byte, low bits first.

/// Appends `value`.
#[inline]
pub fn put(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Reads the integer at `at` and moves `at` past it. Returns `None` if it is cut off or too long.
#[inline]
pub fn take(bytes: &[u8], at: &mut usize) -> Option<u64> {
    let mut value = 0;
    // If one `while` condition tests both bounds, LLVM analyses a caller for ten seconds.
    for shift in (0..64).step_by(7) {
        let byte = *bytes.get(*at)?;
        *at += 1;
        value |= ((byte & 0x7f) as u64) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}
