//! The one way of all transactions about images, and what the caller's key allows.

use super::{Cluster, decode, malformed};
use crate::Error;
use meta::txn::edit::{Ask, Edit, Planned};
use meta::txn::{AdminError, put};
use placement::access::ASK_EDIT;
use placement::{Image, key};
use serde::de::DeserializeOwned;
use serde_json::Value;
use support_os::deadline::wall_ms;
use wire::Revision;
use wire::access::{KeyRole, Rights};
use wire::control::{MetaReply, MetaRequest, Write};

/// How often a question that changes nothing is asked while its answer is lost.
const QUESTION_TRIES: u32 = 5;

/// A node's reply, and the revision of what it has committed for it.
type Told<T> = (Revision, Result<T, AdminError>);

fn typed<T: DeserializeOwned>(result: Value) -> Result<T, Error> {
    serde_json::from_value(result).map_err(|error| AdminError::Unreadable(error.to_string()).into())
}

/// What an edit changes, for errors.
fn changed_by(edit: &Edit) -> &'static str {
    use Edit::*;
    match edit {
        Create { .. } | BeginImport { .. } | Clone { .. } | CreateClaimed { .. } => "the list of images",
        CreateFileSystem { .. } | CreateStore { .. } => "the list of images",
        RemoveSnapshot { .. } | RenameSnapshot { .. } | Protect { .. } | Prune { .. } => "the snapshot",
        FileSystem { .. } => "its options",
        _ => "the image",
    }
}

fn is_lost(error: &Error) -> bool {
    matches!(error, Error::Admin { source: client::AdminError::OutcomeUnknown, .. })
}

impl Cluster {
    /// Whether the caller's key is a user's or a monitor's.
    pub fn is_restricted(&mut self) -> Result<bool, Error> {
        if let Some((_, rights)) = &self.source {
            return Ok(rights.role != KeyRole::Admin);
        }
        if !self.was_answered {
            self.item(key::CLUSTER)?;
        }
        Ok(self.client.is_restricted())
    }

    /// What the caller may do. In an open cluster that is everything.
    pub fn rights(&mut self) -> Result<Rights, Error> {
        if let Some((_, rights)) = &self.source {
            return Ok(rights.clone());
        }
        if self.is_restricted()? { self.question(&Ask::Rights) } else { Ok(Rights::of(KeyRole::Admin)) }
    }

    /// Whether no image of any pool is hidden from the caller.
    pub fn sees_all_images(&mut self) -> Result<bool, Error> {
        let Rights { role, pools, images, .. } = self.rights()?;
        Ok(role != KeyRole::User || pools.is_empty() && images.is_empty())
    }

    /// Makes an edit, and returns the result that [`Edit`] names.
    pub fn edit<T: DeserializeOwned>(&mut self, edit: Edit) -> Result<T, Error> {
        let what = changed_by(&edit);
        typed(match self.is_restricted()? {
            true => self.retry(what, |cluster| cluster.edit_by_node(&edit))?,
            false => self.change(what, &edit.reads(), |keys| edit.plan(keys, wall_ms()))?,
        })
    }

    /// The result or the refusal that an edit would have now. Changes nothing.
    pub fn foresee<T: DeserializeOwned>(&mut self, edit: Edit) -> Result<T, Error> {
        typed(match self.is_restricted()? {
            true => self.plan_by_node(&edit)?.result,
            false => edit.plan(&self.keys(&edit.reads())?, wall_ms())?.0,
        })
    }

    /// Refuses what the key has no right to. Whatever else stands in the way is left to the edit itself.
    pub fn check_right(&mut self, edit: Edit) -> Result<(), Error> {
        match self.is_restricted()?.then(|| self.plan_by_node(&edit)) {
            Some(Err(Error::Plan(refusal))) if !matches!(refusal, AdminError::Denied(_)) => Ok(()),
            planned => planned.transpose().map(drop),
        }
    }

    /// As `image`, of one that the key may change.
    pub fn image_to_change(&mut self, name: &str) -> Result<Image, Error> {
        let image = self.image(name)?;
        self.check_right(Edit::Nothing { image: image.id }).map(|()| image)
    }

    /// One try; `None` if somebody else was faster.
    fn edit_by_node(&mut self, edit: &Edit) -> Result<Option<Value>, Error> {
        let Planned { result, seal, writes } = self.plan_by_node(edit)?;
        match self.tell::<Planned>(&Ask::Commit(edit.clone(), seal)) {
            Ok(Some((revision, Ok(made)))) if made.seal == seal => {
                self.committed = revision;
                Ok(Some(made.result))
            }
            // A refusal comes again with the next plan.
            Ok(_) => Ok(None),
            Err(error) if is_lost(&error) => {
                let writes = writes.into_iter().map(|(key, value)| match value {
                    Some(value) => Write::Put { key, value, lease: None },
                    None => Write::Delete { key },
                });
                Ok(self.was_made(writes.collect())?.then_some(result))
            }
            Err(error) => Err(error),
        }
    }

    /// The node plans from its own copy, which may lag. It answers a read only once that has what was read, so a refusal counts
    /// only after one.
    fn plan_by_node(&mut self, edit: &Edit) -> Result<Planned, Error> {
        let ask = Ask::Plan(edit.clone());
        match self.question(&ask) {
            Err(Error::Plan(refusal)) if !matches!(refusal, AdminError::Denied(_)) => {
                self.keys(&edit.reads()).and_then(|_| self.question(&ask))
            }
            planned => planned,
        }
    }

    fn question<T: DeserializeOwned>(&mut self, ask: &Ask) -> Result<T, Error> {
        let mut told = self.tell(ask);
        for _ in 1..QUESTION_TRIES {
            if told.as_ref().is_err_and(is_lost) {
                told = self.tell(ask);
            }
        }
        Ok(told?.ok_or_else(|| malformed("ask the node", ASK_EDIT))?.1?)
    }

    /// The node's reply, unless a comparison has failed.
    fn tell<T: DeserializeOwned>(&mut self, ask: &Ask) -> Result<Option<Told<T>>, Error> {
        let request = MetaRequest::Txn { compares: Vec::new(), writes: vec![put(ASK_EDIT.to_owned(), ask)?] };
        match self.meta("change metadata", request)? {
            MetaReply::Range { revision, items, .. } if items.len() == 1 => {
                Ok(Some((revision, decode(&items[0])?)))
            }
            MetaReply::CompareFailed { .. } => Ok(None),
            _ => Err(malformed("change metadata", ASK_EDIT)),
        }
    }
}
