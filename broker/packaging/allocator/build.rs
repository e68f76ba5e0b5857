//! Compiles the sources of `libmimalloc-sys` with small pages. `src/lib.rs` gives the reason.

use std::env::{VarError, var};
use std::path::PathBuf;

fn main() -> Result<(), VarError> {
    println!("cargo::rerun-if-changed=build.rs");
    // A slice must not be smaller than a page of the system. Only x86-64 guarantees that.
    if var("CARGO_CFG_TARGET_ARCH")? != "x86_64" || var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Ok(());
    }
    let include = PathBuf::from(var("DEP_MIMALLOC_INCLUDE")?);
    let mut build = cc::Build::new();
    build
        .file(include.join("../src/static.c"))
        .include(include)
        // Slices of 16 KiB.
        .define("MI_ARENA_SLICE_SHIFT", "14")
        // The default bitmap size, which lets the arenas hold several hundred GiB.
        .define("MI_BCHUNK_BITS_SHIFT", "9")
        // The rest is as in `libmimalloc-sys` with the feature `no_thp`.
        .define("MI_DEFAULT_ALLOW_THP", "0")
        .define("MI_NO_CXX_NEW_HANDLER", "1")
        .define("MI_DEBUG", "0")
        .define("NDEBUG", "1")
        .flag("-fvisibility=hidden")
        .warnings(false);
    match var("CARGO_CFG_TARGET_ENV")?.as_str() {
        "musl" => build
            .define("MI_LIBC_MUSL", "1")
            .flag("-ftls-model=local-dynamic"),
        _ => build.flag("-ftls-model=initial-exec"),
    };
    build
        .link_lib_modifier("+whole-archive")
        .compile("mimalloc_small_pages");
    Ok(())
}
