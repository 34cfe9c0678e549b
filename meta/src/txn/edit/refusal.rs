//! Reads the refusal of an edit. A node of 0.14.0 sends a quota's refusal as a denial. Drop in 0.16.0, and read an [`AdminError`].

use crate::txn::AdminError;
use serde::Deserialize;

/// The beginning of a denial that stands for a quota's refusal.
const OVER_QUOTA: &str = "exceed a quota: ";

/// An [`AdminError`] as a node has sent it.
#[derive(Debug, Deserialize)]
#[serde(from = "AdminError")]
pub struct EditRefusal(pub AdminError);

impl From<AdminError> for EditRefusal {
    fn from(error: AdminError) -> Self {
        if let AdminError::Denied(text) = &error
            && let Some(why) = text.strip_prefix(OVER_QUOTA)
        {
            return Self(AdminError::OverQuota(why.to_owned()));
        }
        Self(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::files::FilesRefusal;
    use serde_json::json;
    use wire::NodeId;

    fn read(sent: serde_json::Value) -> AdminError {
        serde_json::from_value::<EditRefusal>(sent).unwrap().0
    }

    #[test]
    fn refusals_are_sent_in_the_forms_that_the_last_release_reads() {
        for (error, sent) in [
            (AdminError::from(FilesRefusal::HasNoNames), json!({"Files": "HasNoNames"})),
            (AdminError::OverQuota("why".into()), json!({"OverQuota": "why"})),
            (AdminError::Denied("do that".into()), json!({"Denied": "do that"})),
        ] {
            assert_eq!(json!(error), sent);
            assert_eq!(read(sent), error);
        }
    }

    #[test]
    fn the_refusals_of_the_last_release_are_read() {
        assert_eq!(read(json!({"Denied": "exceed a quota: why"})), AdminError::OverQuota("why".into()));

        let node_is_down = AdminError::from(FilesRefusal::MayKnowNoNamesPools(NodeId(3)));
        assert_eq!(read(json!({"Files": {"MayKnowNoNamesPools": 3}})), node_is_down);
    }
}
