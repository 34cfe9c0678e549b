//! An export is one instant, and a nightly copy heals itself.
