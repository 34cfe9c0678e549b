//! Keys, tokens, and who is let in.

use crate::route::{NoFields, Route};
use admin::Error;
use admin::operations::secure::{ChangeSecret, Secure, SetPolicy};
use admin::operations::{join, key};
use meta::txn::AdminError;
use meta::txn::join::{Applicant, Identity};
use schemars::JsonSchema;
use serde::Deserialize;
use std::net::SocketAddr;
use std::time::Duration;
use wire::NodeId;
use wire::access::{KeyRole, Rights};

/// How long the nodes may take for a secret, unless the request says it.
const WAIT_S: u32 = 60;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct KeyRights {
    /// The key's name.
    name: String,
    /// A new key is a user's by default, and another keeps its role.
    role: Option<KeyRole>,
    /// The pools that its images are in; none means any.
    #[serde(default)]
    pools: Vec<String>,
    /// Patterns of their names, with `*` and `?`; none means any.
    #[serde(default)]
    images: Vec<String>,
    /// It only reads them.
    #[serde(default)]
    read_only: bool,
    /// Further images that it may read, as `[POOL/]PATTERN`.
    #[serde(default)]
    also_read: Vec<String>,
}

impl KeyRights {
    fn parts(self) -> (String, Rights) {
        let Self { name, role, pools, images, read_only, also_read } = self;
        (name, Rights { role: role.unwrap_or_default(), pools, images, read_only, also_read })
    }
}

/// Gives a key a new secret beside those that it has.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ChangeKey {
    name: String,
}

/// Lists the clients without a key. A cluster that is open has to get its secret by the command.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Wait {
    /// Seconds that the nodes may take.
    wait: Option<u32>,
}

/// Lets only clients with a key in.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Close {
    /// Also while some have none.
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize, JsonSchema, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Switch {
    On,
    Off,
}

/// Has data connections encrypted, or not.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Encrypt {
    encrypt: Switch,
}

/// Replaces the secret that the nodes share.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewSecret {
    /// Do not wait for nodes that are down: they have to join again.
    #[serde(default)]
    without_missing: bool,
    /// Seconds that the nodes may take.
    wait: Option<u32>,
}

/// Gives a host its node's number, and counts that as a use of its token.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Admit {
    /// Its name as a failure domain.
    host: String,
    /// Its control address, as `IP:PORT`.
    control: SocketAddr,
    token: String,
    /// The number that it asks for.
    id: Option<NodeId>,
}

fn wait(seconds: Option<u32>) -> Duration {
    Duration::from_secs(seconds.unwrap_or(WAIT_S).into())
}

fn admit(Admit { host, control, token, id }: Admit) -> Result<join::Admit, Error> {
    let token = token.parse().map_err(|why: meta::txn::join::JoinError| AdminError::from(why))?;
    Ok(join::Admit(Applicant {
        identity: Identity { host, control },
        token,
        number: id,
        disk_owners: Vec::new(),
        labels: Default::default(),
    }))
}

fn set_rights(given: KeyRights) -> Result<key::Set, Error> {
    let (keeps_role, (name, rights)) = (given.role.is_none(), given.parts());
    // A request that has lost its fields would give a user everything.
    admin::operations::require(
        !keeps_role || rights != Rights::default(),
        "replace a key's rights",
        "give some, or a role",
    )?;
    Ok(key::Set { name, rights, keeps_role })
}

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::change("key/create", "key create <name>", |given: KeyRights| {
            let (name, rights) = given.parts();
            Ok(key::Create { name, rights, output: None })
        })
        .saying("Makes a key. It is not shown again."),
        Route::change("key/change", "key change <name>", |ChangeKey { name }| {
            Ok(key::Change { name, output: None })
        }),
        Route::plain::<key::Finish>("key/finish", "key change --finish <name>"),
        Route::change("key/set", "key set <name>", set_rights).saying("Replaces all rights of a key."),
        Route::plain::<key::Remove>("key/rm", "key rm <name>"),
        Route::change("cluster/secure", "cluster secure", |it: Wait| Ok(Secure { wait: wait(it.wait) })),
        Route::change("cluster/finish-secure", "cluster secure --finish", |Close { force }| {
            Ok(SetPolicy::Close { force })
        }),
        Route::change("cluster/allow-keyless", "cluster secure --allow-keyless", |NoFields {}| {
            Ok(SetPolicy::AllowKeyless)
        })
        .saying("Lets clients without a key in again. The API goes on refusing them."),
        Route::change("cluster/encrypt", "cluster secure", |it: Encrypt| {
            Ok(SetPolicy::Encrypt(it.encrypt == Switch::On))
        }),
        Route::change("cluster/new-secret", "cluster secure --new-secret", |it: NewSecret| {
            Ok(ChangeSecret { without_missing: it.without_missing, wait: wait(it.wait) })
        }),
        Route::plain::<join::IssueToken>("cluster/token", "cluster token")
            .saying("Makes a token with which a host joins."),
        Route::change("cluster/admit", "cluster join HOST control= token=", admit),
    ]
}
