//! Fuzzes `sim_decoders::nfs`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::nfs::run(bytes));
