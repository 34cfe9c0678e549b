//! The single path of all transactions on images. An unrestricted caller plans and commits an edit itself. A caller with a
//! restricted key has a node do both, and the node checks its rights.

use super::Cluster;
use super::metadata::{decode, malformed};
use crate::Error;
use meta::txn::edit::{Edit, EditPlan, EditRefusal, EditRequest, Purpose};
use meta::txn::{AdminError, put};
use placement::{Image, key};
use serde::de::DeserializeOwned;
use serde_json::Value;
use support_os::deadline::wall_ms;
use wire::Revision;
use wire::access::{KeyRole, Rights};
use wire::control::{MetaReply, MetaRequest, Write};
use wire::query::Query;

/// How often a read-only query is sent while its reply keeps getting lost.
const QUERY_TRIES: u32 = 5;

struct NodeReply<T> {
    /// The revision of what the node has committed for the request.
    revision: Revision,
    result: Result<T, AdminError>,
}

fn decode_result<T: DeserializeOwned>(result: Value) -> Result<T, Error> {
    serde_json::from_value(result).map_err(|error| AdminError::Unreadable(error.to_string()).into())
}

fn is_reply_lost(error: &Error) -> bool {
    matches!(error, Error::Admin { source: client::AdminError::OutcomeUnknown, .. })
}

impl Cluster {
    /// Whether the caller's key is a user's or a monitor's.
    pub fn is_restricted(&mut self) -> Result<bool, Error> {
        if let Some(source) = &self.mirror_source {
            return Ok(source.rights.role != KeyRole::Admin);
        }

        // The client learns this when it connects, which any request makes it do.
        if !self.was_answered {
            self.item(key::CLUSTER)?;
        }
        Ok(self.client.is_restricted())
    }

    /// What the caller may do. In an open cluster that is everything.
    pub fn rights(&mut self) -> Result<Rights, Error> {
        if let Some(source) = &self.mirror_source {
            return Ok(source.rights.clone());
        }

        if self.is_restricted()? {
            self.query_node(&EditRequest::Rights)
        } else {
            Ok(Rights::of(KeyRole::Admin))
        }
    }

    /// Whether no image of any pool is hidden from the caller.
    pub fn sees_all_images(&mut self) -> Result<bool, Error> {
        let Rights { role, pools, images, .. } = self.rights()?;
        Ok(!role.is_tenant() || (pools.is_empty() && images.is_empty()))
    }

    /// Commits an edit. The documentation of each [`Edit`] gives the type of its result.
    pub fn edit<T: DeserializeOwned>(&mut self, edit: Edit) -> Result<T, Error> {
        self.edit_if(edit, |_| Ok(()))
    }

    /// Like `edit`, but `check` runs between the plan and its commit. What it finds in the keys that the edit compares therefore
    /// still holds when the edit is made.
    pub fn edit_if<T: DeserializeOwned>(
        &mut self,
        edit: Edit,
        check: impl Fn(&mut Self) -> Result<(), Error>,
    ) -> Result<T, Error> {
        let is_restricted = self.is_restricted()?;
        let result = self.retry(edit.subject(), |cluster| {
            if is_restricted {
                let plan = cluster.plan_by_node(&edit)?;
                check(cluster)?;
                return cluster.commit_by_node(&edit, plan);
            }

            let (result, mut request) = edit.plan(&cluster.keys(&edit.reads())?, wall_ms())?;
            Purpose::of(&edit).claim_reserve(&mut request);
            check(cluster)?;
            Ok(cluster.commit(request)?.then_some(result))
        })?;
        decode_result(result)
    }

    /// Returns the result or the refusal that an edit would have now, without changing anything.
    pub fn dry_run<T: DeserializeOwned>(&mut self, edit: Edit) -> Result<T, Error> {
        if self.is_restricted()? {
            return decode_result(self.plan_by_node(&edit)?.result);
        }

        let keys = self.keys(&edit.reads())?;
        let (result, _request) = edit.plan(&keys, wall_ms())?;
        decode_result(result)
    }

    /// Fails if the key has no right to an edit. Any other refusal is left to the edit itself.
    pub fn check_right(&mut self, edit: Edit) -> Result<(), Error> {
        if !self.is_restricted()? {
            return Ok(());
        }

        match self.plan_by_node(&edit) {
            Ok(_) => Ok(()),
            Err(Error::Plan(refusal)) if !matches!(refusal, AdminError::Denied(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Looks an image up, and checks that the key may change it.
    pub fn image_to_change(&mut self, name: &str) -> Result<Image, Error> {
        let image = self.image(name)?;
        self.check_right(Edit::Nothing { image: image.id })?;
        Ok(image)
    }

    /// Has a node commit an edit that it has planned. Returns `None` after a conflict with another change.
    fn commit_by_node(&mut self, edit: &Edit, plan: EditPlan) -> Result<Option<Value>, Error> {
        let EditPlan { result, seal, writes } = plan;
        support_os::overrides::begin_step();

        match self.call_node::<EditPlan>(&EditRequest::Commit(edit.clone(), seal)) {
            Ok(Some(NodeReply { revision, result: Ok(committed) })) if committed.seal == seal => {
                self.committed = revision;
                Ok(Some(committed.result))
            }
            // If this was a refusal, the next plan is refused too, and reports it.
            Ok(_) => Ok(None),
            Err(error) if is_reply_lost(&error) => {
                let writes = writes.into_iter().map(|(key, value)| match value {
                    Some(value) => Write::Put { key, value, lease: None },
                    None => Write::Delete { key },
                });
                if self.confirm_applied(writes.collect())? { Ok(Some(result)) } else { Ok(None) }
            }
            Err(error) => Err(error),
        }
    }

    fn plan_by_node(&mut self, edit: &Edit) -> Result<EditPlan, Error> {
        let request = EditRequest::Plan(edit.clone());
        match self.query_node(&request) {
            Err(Error::Plan(refusal)) if !matches!(refusal, AdminError::Denied(_)) => {
                // The node plans from its own copy of the metadata, which may lag. It answers a read only once that copy has
                // caught up, so a refusal is final only after a read.
                self.keys(&edit.reads())?;
                self.query_node(&request)
            }
            planned => planned,
        }
    }

    /// Sends a request that changes nothing, and may therefore be repeated if its reply is lost.
    fn query_node<T: DeserializeOwned>(&mut self, request: &EditRequest) -> Result<T, Error> {
        let mut tries = 1;
        loop {
            match self.call_node(request) {
                Ok(Some(reply)) => return Ok(reply.result?),
                Ok(None) => return Err(malformed("ask the node", Query::Edit.key())),
                Err(error) if is_reply_lost(&error) && tries < QUERY_TRIES => tries += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends a request to the node as a write to `Query::Edit`. Returns `None` if a comparison has failed.
    fn call_node<T: DeserializeOwned>(
        &mut self,
        request: &EditRequest,
    ) -> Result<Option<NodeReply<T>>, Error> {
        let writes = vec![put(Query::Edit.key().to_owned(), request)?];

        match self.request("change metadata", MetaRequest::Txn { compares: Vec::new(), writes })? {
            MetaReply::Range { revision, items, .. } if items.len() == 1 => {
                let result: Result<T, EditRefusal> = decode(&items[0])?;
                Ok(Some(NodeReply { revision, result: result.map_err(|refusal| refusal.0) }))
            }
            MetaReply::CompareFailed { .. } => Ok(None),
            _ => Err(malformed("change metadata", Query::Edit.key())),
        }
    }
}
