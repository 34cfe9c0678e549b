//! The questions that a node answers by itself. A client reads one like a range of keys, but the keys below `/ask/` are in no store.
//!
//! So a node that does not know a query answers without an item, and so does one that declines. Each query says what its caller does then.

/// The prefix of all queries, and of the options of a [subscription](crate::subscription).
pub const QUERIES: &str = "/ask/";

/// A question to a node. An argument follows its [key](Self::key).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Query {
    /// The clients of that node, one item each. Without an answer it shows none.
    Callers,
    /// The number of keys. Without an answer the caller counts their records.
    KeyCount,
    /// The node's secrets, for a host that joins. Without an answer it cannot join.
    Secrets,
    /// With an image's number: what the caller's key may do with it.
    ImageRights,
    /// The bytes that a voter has left for the records of PGs. Without an answer the caller continues unchecked.
    Room,
    /// The node's load since the caller last asked.
    Rates,
    /// The usage of keys and pools. A page is asked for by `/` and its description; without an answer the caller asks for all.
    Usage,
    /// With a revision and an age: the voters' sums. Without an answer the caller reads the reports, and sums them itself.
    Sums,
    /// With a selection: an item with the key of the query, and then the selected keys. Without an answer the caller reads the whole tables.
    Select,
    /// With a search: one page of images. Without an answer the caller searches all images itself.
    ImageSearch,
    /// The number and size of all images. Without an answer the caller adds up their records.
    ImageTotals,
    /// A number that changes whenever an image or a snapshot does. Each node counts by itself. Without an answer nothing is cached.
    ImageChanges,
    /// With a volume's number: the caller waits for its leader. There is never an answer.
    WantLeader,
    /// This one is put, as the only write of a transaction: the value is a change that the node plans and checks for a restricted key.
    Edit,
}

/// Who gets an answer to a query. It shows only what the caller may see.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueryRight {
    /// Whoever may read the metadata.
    Reader,
    /// A caller that has a key.
    Key,
    /// A reader that is not a tenant.
    NonTenant,
    /// A caller whose rights are not restricted.
    Unrestricted,
    /// An administrator.
    Admin,
    /// A join token, which is good for nothing else.
    JoinToken,
}

impl Query {
    const ALL: [Self; 14] = [
        Self::Callers,
        Self::KeyCount,
        Self::Secrets,
        Self::ImageRights,
        Self::Room,
        Self::Rates,
        Self::Usage,
        Self::Sums,
        Self::Select,
        Self::ImageSearch,
        Self::ImageTotals,
        Self::ImageChanges,
        Self::WantLeader,
        Self::Edit,
    ];

    /// The key to read, without the argument.
    pub const fn key(self) -> &'static str {
        match self {
            Self::Callers => "/ask/callers",
            Self::KeyCount => "/ask/key-count",
            Self::Secrets => "/ask/secrets",
            Self::ImageRights => "/ask/image/",
            Self::Room => "/ask/room",
            Self::Rates => "/ask/rates",
            Self::Usage => "/ask/usage",
            Self::Sums => "/ask/sums/",
            Self::Select => "/ask/select/",
            Self::ImageSearch => "/ask/image-search/",
            Self::ImageTotals => "/ask/image-totals",
            Self::ImageChanges => "/ask/image-changes",
            Self::WantLeader => "/ask/leader/",
            Self::Edit => "/ask/edit",
        }
    }

    /// The key to read, with this argument.
    pub fn with(self, argument: impl std::fmt::Display) -> String {
        format!("{}{argument}", self.key())
    }

    /// The query that a range asks, and its argument.
    pub fn parse(prefix: &str) -> Option<(Self, &str)> {
        Self::ALL.into_iter().find_map(|query| Some((query, query.argument_in(prefix)?)))
    }

    /// The argument in a range, if that asks this query.
    pub fn argument_in(self, prefix: &str) -> Option<&str> {
        let argument = prefix.strip_prefix(self.key())?;
        let takes_argument = self.key().ends_with('/') || self == Self::Usage;
        (takes_argument || argument.is_empty()).then_some(argument)
    }

    /// Who gets an answer.
    pub fn right(self) -> QueryRight {
        match self {
            Self::Rates
            | Self::Usage
            | Self::Sums
            | Self::Select
            | Self::ImageSearch
            | Self::ImageChanges
            | Self::WantLeader => QueryRight::Reader,
            Self::ImageRights | Self::Edit => QueryRight::Key,
            Self::Callers | Self::ImageTotals => QueryRight::NonTenant,
            Self::Room => QueryRight::Unrestricted,
            Self::KeyCount => QueryRight::Admin,
            Self::Secrets => QueryRight::JoinToken,
        }
    }

    /// Whether a reader without the right is denied. Otherwise the node declines, and the caller does without.
    pub fn denies(self) -> bool {
        matches!(self, Self::Callers | Self::Secrets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_names_its_own_query() {
        for query in Query::ALL {
            assert!(query.key().starts_with(QUERIES));
            assert_eq!(Query::parse(query.key()), Some((query, "")));
        }
    }

    #[test]
    fn only_a_query_with_an_argument_may_go_on() {
        assert_eq!(Query::parse("/ask/image/7"), Some((Query::ImageRights, "7")));
        assert_eq!(Query::parse("/ask/usage/{}"), Some((Query::Usage, "/{}")));

        for unknown in ["/ask/", "/ask/image", "/ask/rates/1", "/ask/secrets-kept", "/images/"] {
            assert_eq!(Query::parse(unknown), None, "{unknown}");
        }
    }
}
