//! Fuzzes `sim_decoders::proof`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::proof::run(bytes));
