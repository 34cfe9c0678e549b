//! Fuzzes `sim_decoders::s3`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::s3::run(bytes));
