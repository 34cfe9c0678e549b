//! Fuzzes `sim_decoders::meta`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::meta::run(bytes));
