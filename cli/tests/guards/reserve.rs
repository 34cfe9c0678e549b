//! Discards free everything, and never use up the reserve of a full pool.
