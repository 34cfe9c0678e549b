//! Nothing expires early: not by a wrong clock, and not by a guess at what was meant.
