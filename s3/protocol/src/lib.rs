//! `s3_protocol`: what can be asked of a store.
