//! Cases that share a cluster. They are one test, because cargo-nextest gives each test a process of its own.

/// `run_cases!(&rig, first, second)` calls each function with the rig, in this order. One that fails does not keep the others from running.
#[macro_export]
macro_rules! run_cases {
    ($rig:expr, $($case:ident),+ $(,)?) => {{
        let mut failed = Vec::new();
        $(
            if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| $case($rig))).is_err() {
                failed.push(stringify!($case));
            }
        )+
        assert!(failed.is_empty(), "these cases failed: {failed:?}");
    }};
}
