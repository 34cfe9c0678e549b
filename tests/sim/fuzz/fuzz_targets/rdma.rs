//! Fuzzes `sim_decoders::rdma`.
#![no_main]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| sim_decoders::rdma::run(bytes));
