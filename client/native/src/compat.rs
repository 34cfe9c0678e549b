//! The names that three types had before 0.4.0. They are public, so they stay for as long as programs that use them have to build.

pub use client::{FencingToken as Tenure, ImageScan as Survey, ScanResult as Findings};
