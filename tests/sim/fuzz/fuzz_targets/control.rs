//! Fuzzes `sim_decoders::control`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::control::run(bytes));
