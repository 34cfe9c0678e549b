//! `s3`: the leader of a store.
