//! The states of slices and placement groups. Nodes of all versions publish them as text, so the words never change. They are
//! written and parsed here; everybody else matches on the enums.

use std::fmt;

/// The state of a slice, as its owner publishes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SliceCondition<'a> {
    /// Its store is being opened.
    Opening,
    /// It serves.
    Open,
    /// It serves, but for this reason will soon take no more changes: its copies are to be made elsewhere.
    Failing(&'a str),
    /// It does not serve, for this reason.
    Failed(&'a str),
    /// Its node is stopping.
    Closed,
    /// A state that this version does not know.
    Other(&'a str),
}

impl fmt::Display for SliceCondition<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Opening => f.write_str("opening"),
            Self::Open => f.write_str("open"),
            Self::Failing(why) => write!(f, "failing: {why}"),
            Self::Failed(why) => write!(f, "failed: {why}"),
            Self::Closed => f.write_str("closed"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

impl<'a> SliceCondition<'a> {
    /// Reads what `Display` writes.
    pub fn parse(text: &'a str) -> Self {
        match text.split_once(": ").unwrap_or((text, "")) {
            ("opening", "") => Self::Opening,
            ("open", "") => Self::Open,
            ("failing", why) => Self::Failing(why),
            ("failed", why) => Self::Failed(why),
            ("closed", "") => Self::Closed,
            _ => Self::Other(text),
        }
    }

    /// Why it has failed, if it has.
    pub fn failure(self) -> Option<&'a str> {
        match self {
            Self::Failed(why) => Some(why),
            _ => None,
        }
    }
}

/// One word of a placement group's state, such as `active+clean+inconsistent`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PgWord {
    /// It serves.
    Active,
    /// Every copy that the pool asks for is there, in sync and complete.
    Clean,
    /// It has fewer copies, or some are not yet known to be in sync.
    Degraded,
    /// Copies are being made equal.
    Recovering,
    /// A slice is too full for recovery.
    TooFull,
    /// All copies are there, and some move.
    Misplaced,
    /// A scrub has found damage that is not repaired yet.
    Inconsistent,
    /// No copy of some block is good.
    Unfound,
    /// Members are being asked and compared.
    Peering,
    /// It has fewer copies than the pool's minimum.
    Incomplete,
    /// The lease of its primary's node is over.
    Down,
    /// Its primary has given it away, and there is no other yet.
    Stopping,
    /// A primary is named and has not reported yet.
    Starting,
    /// It has no primary.
    Inactive,
    /// A word that this version does not know.
    Other,
}

impl PgWord {
    /// The state of a placement group to which nothing else applies.
    pub const HEALTHY: [Self; 2] = [Self::Active, Self::Clean];

    const NAMES: [(Self, &'static str); 14] = [
        (Self::Active, "active"),
        (Self::Clean, "clean"),
        (Self::Degraded, "degraded"),
        (Self::Recovering, "recovering"),
        (Self::TooFull, "toofull"),
        (Self::Misplaced, "misplaced"),
        (Self::Inconsistent, "inconsistent"),
        (Self::Unfound, "unfound"),
        (Self::Peering, "peering"),
        (Self::Incomplete, "incomplete"),
        (Self::Down, "down"),
        (Self::Stopping, "stopping"),
        (Self::Starting, "starting"),
        (Self::Inactive, "inactive"),
    ];

    /// The word itself.
    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(word, _)| *word == self).map_or("unknown", |(_, name)| name)
    }

    /// The state that consists of these words.
    pub fn join(words: impl IntoIterator<Item = Self>) -> String {
        words.into_iter().map(Self::name).collect::<Vec<_>>().join("+")
    }

    /// Reads what `join` writes.
    pub fn parse(state: &str) -> impl Iterator<Item = Self> {
        let word =
            |part| Self::NAMES.iter().find(|(_, name)| *name == part).map_or(Self::Other, |(word, _)| *word);
        state.split('+').map(word)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_states_keep_their_words() {
        for (state, text) in [
            (SliceCondition::Opening, "opening"),
            (SliceCondition::Open, "open"),
            (SliceCondition::Failing("a page"), "failing: a page"),
            (SliceCondition::Failed("read: errno 5"), "failed: read: errno 5"),
            (SliceCondition::Closed, "closed"),
            (SliceCondition::Other("resting: a while"), "resting: a while"),
        ] {
            assert_eq!((state.to_string().as_str(), SliceCondition::parse(text)), (text, state));
        }
    }

    #[test]
    fn pg_states_keep_their_words() {
        assert_eq!(PgWord::join(PgWord::HEALTHY), "active+clean");
        let all = PgWord::NAMES.map(|(word, _)| word);
        assert!(PgWord::parse(&PgWord::join(all)).eq(all));
        assert!(PgWord::parse("inactive+new").eq([PgWord::Inactive, PgWord::Other]));
    }
}
