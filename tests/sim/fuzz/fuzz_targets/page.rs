//! Fuzzes `sim_decoders::page`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::page::run(bytes));
