//! Fuzzes `sim_decoders::frame`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::frame::run(bytes));
