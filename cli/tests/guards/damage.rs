//! Damage and stopped work stay in `status` until they are over.
