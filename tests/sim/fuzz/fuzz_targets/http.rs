//! Fuzzes `sim_decoders::http`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::http::run(bytes));
