//! The `leveret` binary.

#![forbid(unsafe_code)]

use std::process::ExitCode;

use leveret_allocator as _;

#[global_allocator]
static ALLOCATOR: leveret_node::Allocator = leveret_node::Allocator;

fn main() -> ExitCode {
    // `LEVERET_COMMIT` names the commit for a build without git.
    leveret::set_commit(option_env!("LEVERET_COMMIT").unwrap_or(leveret_commit::commit!()));
    leveret::cli::main()
}
