//! `meta rebuild` and `meta restore` take the newest state, and report what is gone.
