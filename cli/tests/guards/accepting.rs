//! `disk accept` gives up only what no disk within reach has.
