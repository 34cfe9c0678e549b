//! Whoever reconnects gets the image and the past that it had, or is refused.
