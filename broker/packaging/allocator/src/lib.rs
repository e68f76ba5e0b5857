//! Gives a binary that names this crate a copy of mimalloc with small pages.
//!
//! mimalloc cannot return a page that holds one live object. Pages of a quarter of the default size
//! let a node return more memory after a load; `tests/abuse/test_soak.py` checks the result.
//!
//! `libmimalloc-sys` takes that size only from the environment, and `cargo install --git` reads no
//! `.cargo/config.toml` that could set it. The build script therefore compiles the same sources
//! again. The linker sees this copy first, and takes nothing from the other.

use libmimalloc_sys as _;
