//! Habits from other storage tools work, and errors give advice that helps.
