//! The `leveret` binary.

#![forbid(unsafe_code)]

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: leveret_node::Allocator = leveret_node::Allocator;

fn main() -> ExitCode {
    leveret::cli::main()
}
