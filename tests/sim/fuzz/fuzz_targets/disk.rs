//! Fuzzes `sim_decoders::disk`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::disk::run(bytes));
