//! Tells the simulation whether it is optimised, which `cfg!` cannot.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("OPT_LEVEL").is_ok_and(|level| level != "0") {
        println!("cargo::rustc-env=IS_OPTIMISED=1");
    }
}
