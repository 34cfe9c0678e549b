//! Clients' keys are made, listed, changed and removed. A secret is shown once, by the operation that draws it.

use super::{Applied, Done, Next, Operation, Outcome, Planned, done};
use crate::Error;
use crate::access::key_file::{Contents, KeyFile, Staged};
use crate::access::{Callers, TAKING_LIMIT, check_administrator, new_secret, rights_in_words, some_clients};
use crate::cluster::{Cluster, decode};
use crate::context::Context;
use crate::plan::{Plan, warning};
use meta::txn::access::{self, AccessRefusal, find_key, reads_keys};
use meta::txn::{AdminError, Keys};
use placement::access::{
    ACCESS, Connected, KEY_SECRETS_MAX, KEY_USES, KEYS, KeyRecord, KeySecret, KeyUse, use_of,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::PathBuf;
use wire::access::{Key, KeyRole, Rights, SecretId};
use wire::control::MetaRequest;

fn read(cluster: &mut Cluster) -> Result<Keys, Error> {
    check_administrator(cluster)?;
    cluster.keys(&reads_keys())
}

/// A secret of a key, by its public name.
#[derive(Serialize, JsonSchema)]
pub struct ListedSecret {
    /// That name.
    pub id: SecretId,
    /// When it was made.
    pub created_ms: u64,
}

/// A key, without what opens anything.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "ListedKey")]
pub struct Listed {
    /// Its name.
    pub name: String,
    /// What it allows.
    #[serde(flatten)]
    pub rights: Rights,
    /// The secrets that hold, the newest last. A record that cannot be read has none.
    pub secrets: Vec<ListedSecret>,
    /// Its last use.
    pub last_use: Option<KeyUse>,
    /// Who is connected with it.
    pub connected: Vec<Connected>,
}

/// All keys. What the list may lack is a note to the context.
pub fn list(cluster: &mut Cluster, context: &dyn Context) -> Result<Vec<Listed>, Error> {
    check_administrator(cluster)?;
    let (keys, items) = (cluster.keys(&[ACCESS, KEY_USES].map(str::to_owned))?, cluster.range(KEYS)?);
    if let Err(open) = access::policy(&keys) {
        context.note(&open.to_string());
        return Ok(Vec::new());
    }
    let callers = Callers::ask(cluster)?;
    callers.gap().inspect(|gap| context.note(gap));
    let listed = items.iter().map(|item| {
        let name = item.key.trim_start_matches(KEYS).to_owned();
        let (rights, secrets) =
            decode::<KeyRecord>(item).map(|key| (key.rights, key.secrets)).unwrap_or_default();
        let shown =
            |secret: &KeySecret| ListedSecret { id: secret.verifier.id, created_ms: secret.created_ms };
        Listed {
            rights,
            secrets: secrets.iter().map(shown).collect(),
            last_use: keys.get(&use_of(&name)).ok().flatten(),
            connected: callers.others(|one| one.key.as_ref() == Some(&name)),
            name,
        }
    });
    Ok(listed.collect())
}

/// The reply with a new secret.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "MadeKey")]
pub struct Made {
    /// The key's name.
    pub name: String,
    /// The key, unless it has gone to a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// That file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The public name of the secret.
    pub id: SecretId,
    /// What the key allows.
    #[serde(flatten)]
    pub rights: Rights,
}

/// A secret that the cluster does not know yet.
pub struct Drawn {
    key: Key,
    record: KeySecret,
    output: Option<(PathBuf, KeyFile)>,
}

impl Drawn {
    fn new(cluster: &mut Cluster, output: Option<&PathBuf>) -> Result<Self, Error> {
        let secret = new_secret()?;
        Ok(Self {
            key: Key::new(cluster.id()?, secret),
            record: KeySecret { verifier: secret.verifier(), created_ms: cluster.clock()?.date_ms },
            output: output.map(|path| KeyFile::at(path).map(|file| (path.clone(), file))).transpose()?,
        })
    }

    /// What its file holds now.
    fn replaces(&self) -> Contents {
        self.output.as_ref().map_or(Contents::Nothing, |(_, file)| file.contents)
    }

    fn occupied(&self, why: &str) -> Error {
        let path = self.output.as_ref().map(|(path, _)| path.display().to_string()).unwrap_or_default();
        Error::refused(
            format!("write the key to {path}"),
            format!("{why}: choose another file, or remove it first"),
        )
    }

    /// Has the cluster know it, and hands it out.
    fn commit(
        self,
        cluster: &mut Cluster,
        plan: impl Fn(&Keys, KeySecret) -> Result<(KeyRecord, MetaRequest), AdminError>,
    ) -> Result<Outcome<Made>, Error> {
        let staged = self.output.as_ref().map(|(_, file)| file.stage(self.key)).transpose()?;
        let KeyRecord { name, rights, .. } =
            cluster.change("the key", &reads_keys(), |keys| plan(keys, self.record))?;
        staged.map(Staged::publish).transpose()?;
        let file = self.output.map(|(path, _)| path.display().to_string());
        let key = file.is_none().then(|| self.key.reveal());
        let text = file.as_ref().map_or_else(|| self.key.reveal(), |file| format!("key {name} is in {file}"));
        let mut notes = vec![format!("key {name}: {}", rights_in_words(&rights))];
        notes.extend(key.is_some().then(|| "it is not shown again".to_owned()));
        Ok(Outcome { reply: Made { name, key, file, id: self.record.verifier.id, rights }, text, notes })
    }
}

/// Makes a key.
#[derive(Debug)]
pub struct Create {
    /// Its name.
    pub name: String,
    /// What it allows.
    pub rights: Rights,
    /// A new or empty file that gets it in place of the reply.
    pub output: Option<PathBuf>,
}

impl Operation for Create {
    type Subject = Drawn;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let drawn = Drawn::new(cluster, self.output.as_ref())?;
        access::create_key(&read(cluster)?, &self.name, &self.rights, drawn.record)?;
        match drawn.replaces() {
            Contents::Nothing => Ok(Next::Apply(drawn)),
            _ => Err(drawn.occupied("it exists")),
        }
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, drawn: Drawn) -> Applied<Self> {
        drawn.commit(cluster, |keys, secret| access::create_key(keys, &self.name, &self.rights, secret))
    }
}

/// Gives a key a new secret beside those that it has.
#[derive(Debug)]
pub struct Change {
    /// Its name.
    pub name: String,
    /// The file that gets it in place of the reply. It may hold an earlier secret of this key.
    pub output: Option<PathBuf>,
}

impl Operation for Change {
    /// With the secrets that may make room.
    type Subject = (Drawn, BTreeSet<SecretId>);

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let keys = read(cluster)?;
        let (record, drawn) = (find_key(&keys, &self.name)?, Drawn::new(cluster, self.output.as_ref())?);
        let in_file = match drawn.replaces() {
            Contents::Nothing => None,
            Contents::Other => return Err(drawn.occupied("it holds something else than a client's key")),
            Contents::Key(old) if old.tag() != drawn.key.tag() => {
                return Err(drawn.occupied("it holds a key of another cluster"));
            }
            Contents::Key(old) => Some(old.secret().id()),
        };
        if let Some(other) =
            in_file.and_then(|id| access::owner_of(&keys, id)).filter(|key| *key != self.name)
        {
            return Err(drawn.occupied(&format!("it holds key {other}")));
        }
        let mut unused = BTreeSet::new();
        if record.secrets.len() >= KEY_SECRETS_MAX {
            let callers = Callers::ask(cluster)?;
            // What the file holds stays, too: this command may be cut off before it has replaced that.
            let used = Vec::from_iter(callers.connected.iter().filter_map(|one| one.secret).chain(in_file));
            let all = record.secrets.iter().map(|secret| secret.verifier.id);
            unused.extend(all.filter(|id| !used.contains(id) && callers.gap().is_none()));
        }
        access::add_secret(&keys, &self.name, drawn.record, &unused)?;
        Ok(Next::Apply((drawn, unused)))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (drawn, unused): Self::Subject) -> Applied<Self> {
        let name = &self.name;
        let mut made =
            drawn.commit(cluster, |keys, secret| access::add_secret(keys, name, secret, &unused))?;
        made.notes.extend((!unused.is_empty()).then(|| {
            format!("a key has {KEY_SECRETS_MAX} secrets at most: the oldest that nobody is connected with was dropped")
        }));
        made.notes
            .push(format!("when all its clients have the new secret: drystone key change {name} --finish"));
        Ok(made)
    }
}

/// Drops all secrets of a key but the newest.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Finish {
    /// Its name.
    pub name: String,
    /// Also while clients use older ones.
    #[serde(default)]
    pub force: bool,
}

impl Finish {
    /// Who would be locked out.
    fn obstacle(&self, cluster: &mut Cluster, newest: SecretId) -> Result<Option<String>, Error> {
        let mut callers = Callers::with_key(cluster, &self.name)?;
        callers.connected.retain(|one| one.secret != Some(newest));
        let (name, users) = (&self.name, some_clients(&callers.connected));
        let used = format!("an older secret of key {name} is still used by {users}");
        Ok((!callers.connected.is_empty()).then_some(used).or(callers.gap()))
    }
}

impl Operation for Finish {
    type Subject = SecretId;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let KeyRecord { name, secrets, .. } = find_key(&read(cluster)?, &self.name)?;
        let [older @ .., _, newest] = secrets.as_slice() else {
            return done(format!("key {name} has only one secret")).map(Next::Nothing);
        };
        let what = format!("drop {} older secret(s) of key {name}", older.len() + 1);
        let made = meta::date::date(newest.created_ms);
        let effect =
            format!("only the secret that was made at {made} holds: whoever has an older one is refused");
        let mut plan = Plan::new(what, effect);
        if self.force {
            plan.extend(self.obstacle(cluster, newest.verifier.id)?.map(warning));
        }
        Ok(Next::Ask(newest.verifier.id, plan))
    }

    fn check(&self, cluster: &mut Cluster, newest: &SecretId) -> Result<(), Error> {
        if self.force {
            return Ok(());
        }
        cluster.wait_until(TAKING_LIMIT, |cluster, is_late| match self.obstacle(cluster, *newest)? {
            Some(why) if is_late => Err(AccessRefusal::InUse(why).into()),
            obstacle => Ok(obstacle.is_none().then_some(())),
        })
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, newest: SecretId) -> Applied<Self> {
        cluster.change("the key", &reads_keys(), |keys| access::keep_newest(keys, &self.name, newest))?;
        done(format!("key {} has only its newest secret", self.name))
    }
}

/// Gives a key other rights in place of all that it has.
#[derive(Debug)]
pub struct Set {
    /// Its name.
    pub name: String,
    /// The new ones.
    pub rights: Rights,
    /// Its role stays, whatever `rights` says.
    pub keeps_role: bool,
}

impl Operation for Set {
    type Subject = Rights;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let (keys, name) = (read(cluster)?, &self.name);
        let before = find_key(&keys, name)?.rights;
        let role: KeyRole = if self.keeps_role { before.role } else { self.rights.role };
        let rights = Rights { role, ..self.rights.clone() };
        access::set_rights(&keys, name, &rights)?;
        if rights == before {
            return done(format!("key {name} has these rights already")).map(Next::Nothing);
        }
        let mut effects = [("until now", &before), ("from now on", &rights)]
            .map(|(when, rights)| format!("{when}: {}", rights_in_words(rights)))
            .to_vec();
        let users = Callers::ask(cluster)?.others(|one| one.key.as_ref() == Some(name));
        effects.extend((!users.is_empty()).then(|| {
            format!(
                "connected with it: {}. An image that is open with a right that the key loses fails until it is opened again",
                some_clients(&users)
            )
        }));
        Ok(Next::Ask(rights, Plan::with(format!("replace the rights of key {name}"), effects)))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, rights: Rights) -> Applied<Self> {
        cluster.change("the key", &reads_keys(), |keys| access::set_rights(keys, &self.name, &rights))?;
        done(format!("key {}: {}", self.name, rights_in_words(&rights)))
    }
}

/// Removes a key. Nodes close its connections.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Remove {
    /// Its name.
    pub name: String,
}

impl Operation for Remove {
    type Subject = ();

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        access::remove_key(&read(cluster)?, &self.name)?;
        let callers = Callers::with_key(cluster, &self.name)?;
        let effect = match callers.connected.as_slice() {
            [] => "nobody is connected with it".into(),
            users => warning(format!("these are cut off, and get errors: {}", some_clients(users))),
        };
        let effects = std::iter::once(effect).chain(callers.gap().map(Into::into));
        Ok(Next::Ask((), Plan::with(format!("remove key {}", self.name), effects)))
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Result<Outcome<Done>, Error> {
        cluster.apply("the key", &reads_keys(), |keys| access::remove_key(keys, &self.name))?;
        done(format!("key {} is removed", self.name))
    }
}
