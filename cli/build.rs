//! Links the development build of the program at a fixed address. Tests start it thousands of times, and relocating that build takes
//! a third of a short command's time. A release build stays position-independent.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
