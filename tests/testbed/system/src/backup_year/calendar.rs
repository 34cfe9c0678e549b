//! The wall clock that all programs of both sites share. The machine's own clock is left alone.

use crate::{TestDir, libfaketime, temp_dir};
use std::ffi::OsString;
use std::path::PathBuf;
use support_os::deadline::wall_ms;

/// It runs like the true clock, and can be put forward.
pub struct Calendar {
    dir: TestDir,
    ahead_s: i64,
}

impl Calendar {
    pub fn starting_at(date_ms: u64) -> Self {
        let ahead_s = (date_ms as i64 - wall_ms() as i64) / 1000;
        let calendar = Self { dir: temp_dir(), ahead_s };
        calendar.publish();
        calendar
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("offset")
    }

    /// The variables that make a program follow this clock. Its monotonic clock stays true, so no lease ends by a jump.
    pub fn variables(&self) -> [(&'static str, OsString); 4] {
        [
            ("LD_PRELOAD", libfaketime().into()),
            ("FAKETIME_TIMESTAMP_FILE", self.file().into()),
            ("FAKETIME_NO_CACHE", "1".into()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
        ]
    }

    pub fn now_ms(&self) -> u64 {
        wall_ms().saturating_add_signed(self.ahead_s * 1000)
    }

    /// Puts the clock forward by this much, or by less than a second more.
    pub fn advance_by(&mut self, ms: u64) {
        self.ahead_s += ms.div_ceil(1000) as i64;
        self.publish();
    }

    pub fn advance_to(&mut self, date_ms: u64) {
        self.advance_by(date_ms.checked_sub(self.now_ms()).expect("the clock never to go back"));
    }

    fn publish(&self) {
        // A program must never find half of the file.
        let next = self.dir.path().join("next");
        std::fs::write(&next, format!("{:+}", self.ahead_s)).unwrap();
        std::fs::rename(next, self.file()).unwrap();
    }
}
