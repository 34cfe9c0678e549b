//! Fuzzes `sim_decoders::rbd`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::rbd::run(bytes));
