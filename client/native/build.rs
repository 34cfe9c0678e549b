//! Gives `libdrystone.so` its SONAME.

fn main() {
    // The number is `DRYSTONE_ABI_VERSION`; `deploy/package/tree` checks that. Not `rustc-cdylib-link-arg`, which cargo also
    // passes to the libraries that depend on this crate, such as the fio engine.
    println!("cargo::rustc-link-arg=-Wl,-soname,libdrystone.so.1");
    println!("cargo::rerun-if-changed=build.rs");
}
