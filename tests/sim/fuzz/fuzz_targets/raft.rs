//! Fuzzes `sim_decoders::raft`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::raft::run(bytes));
