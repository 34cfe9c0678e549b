//! A new store gets its first user and buckets in the command that creates it.

use crate::access_keys::{self, NewKey, check_user_name};
use crate::buckets::{self, check_bucket_name};
use crate::leader::wait_for_service;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::files::StoreDetails;
use admin_cluster::operation::{ApplyResult, Operation, Outcome, PlanResult, Planned, RequiredRole};
use admin_cluster::words::START_SERVE;
use admin_operations::stores::{self, NewStore};
use serde::Serialize;
use std::collections::BTreeSet;

/// Creates a store, an access key for a user, and buckets of that user. The API has a route for each step instead.
#[derive(Debug)]
pub struct CreateWithUser {
    pub store: stores::Create,
    pub user: String,
    pub buckets: BTreeSet<String>,
}

/// The new store, and what a client needs for it.
#[derive(Serialize, schemars::JsonSchema)]
pub struct StoreWithKey {
    #[serde(flatten)]
    store: StoreDetails,
    key: NewKey,
}

impl CreateWithUser {
    fn populate(
        &self,
        cluster: &mut Cluster,
        context: &dyn Context,
        store: &str,
    ) -> Result<Outcome<NewKey>, Error> {
        let request = access_keys::Create {
            user: self.user.clone(),
            store: Some(store.to_owned()),
            no_buckets: false,
            access_key: None,
            secret_key: None,
        };
        let mut key = request.run(cluster, context)?.ok_or(Error::Interrupted)?;

        let mut created = Vec::new();
        for name in &self.buckets {
            let request = buckets::Create {
                name: name.clone(),
                owner: self.user.clone(),
                lock: false,
                store: Some(store.to_owned()),
            };
            created.push(request.run(cluster, context)?.ok_or(Error::Interrupted)?.text);
        }

        key.notes.splice(..0, created);
        Ok(key)
    }
}

impl Operation for CreateWithUser {
    const ROLE: RequiredRole = RequiredRole::User;
    type Subject = NewStore;
    type Reply = StoreWithKey;

    fn plan(&self, cluster: &mut Cluster, context: &dyn Context) -> PlanResult<Self> {
        // The steps are not one transaction, so whatever can be foreseen is refused before the first.
        check_user_name(&self.user)?;
        for name in &self.buckets {
            check_bucket_name(name)?;
        }

        let (new_store, mut plan) = self.store.prepare(cluster, context)?;
        if !wait_for_service(cluster)? {
            let what = format!("create store {} with a user", self.store.name);
            return Err(Error::NoLeader {
                what,
                why: format!("no service runs; `{START_SERVE}` starts one"),
            });
        }

        plan.extend([format!("user {} gets an access key", self.user)]);
        plan.extend(self.buckets.iter().map(|name| format!("bucket {name} is created for that user")));
        Ok(Planned::Proceed(new_store, plan))
    }

    fn apply(&self, cluster: &mut Cluster, context: &dyn Context, new_store: NewStore) -> ApplyResult<Self> {
        let store = self.store.apply(cluster, context, new_store)?;
        let mut key = self.populate(cluster, context, &store.reply.name).inspect_err(|_| {
            context.note("the store was created: continue with `drystone s3 key create` and `drystone s3 bucket create`");
        })?;

        // The text stays that of the key alone, so that a shell can read it.
        key.notes.insert(0, store.text);
        Ok(Outcome {
            reply: StoreWithKey { store: store.reply, key: key.reply },
            text: key.text,
            notes: key.notes,
        })
    }
}
