//! Random values.

/// Fills `bytes` from the secure source.
///
/// # Errors
/// The system has no random source.
pub fn fill(bytes: &mut [u8]) -> std::io::Result<()> {
    match crate::current() {
        Some(host) => fastrand::Rng::with_seed(host.random()).fill(bytes),
        None => getrandom::fill(bytes)?,
    }
    Ok(())
}

/// 64 random bits that cost no system call. Do not use them for secrets.
pub fn fast() -> u64 {
    crate::current().map_or_else(|| fastrand::u64(..), |host| host.random())
}
