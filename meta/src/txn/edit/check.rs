//! Whether a key may make an edit. That is checked twice: by what the edit says that it needs, before anything is planned, and by
//! the keys that its transaction writes, whatever the edit is.

use super::{Edit, REPAIR_TARGET, SENDING, SnapshotPurpose, sending_key};
use crate::backup::PULLERS;
use crate::flushes::FlushRequester;
use crate::key::SEND_HISTORY;
use crate::rights::{CLIENT_DENIED, image_of_key, reads_ancestors};
use crate::s3_endpoint::{TenantPorts, includes};
use crate::txn::files::{FsChange, Port, USER_PORT_MIN, check_image_name, split_volume_name};
use crate::txn::images::options_of;
use crate::txn::snapshots::{GROUP_MAX, LayerError};
use crate::txn::store_addresses::{self, RELEASED_PORTS};
use crate::txn::{AdminError, Keys, Source, image_of, listed};
use crate::view::View;
use placement::files::{FsOptions, Kind};
use placement::key;
use placement::layers::{self, Snapshot, key_of};
use placement::losses::KnownLosses;
use placement::tenants::{SEPARATOR, patterns, tenant_in};
use std::collections::BTreeSet;
use std::num::NonZeroU16;
use wire::access::{KeyRole, Right, Rights};
use wire::control::{MetaRequest, Write};
use wire::{ImageId, Layer};

/// Snapshots that commands have taken for their own use, of one image: beyond this a key that only reads it takes no more.
pub(super) const READERS_SNAPSHOTS_MAX: usize = 64;
/// Targets to which one image is being sent.
const TURNS_MAX: usize = 64;
/// All that a key may write of an image that it only reads.
const READERS_KEYS: [&str; 5] =
    [layers::LAYERS, layers::SNAPSHOTS, layers::SNAPSHOT_NAMES, SENDING, SEND_HISTORY];

fn denied<T>(what: impl Into<String>) -> Result<T, AdminError> {
    Err(AdminError::Denied(what.into()))
}

fn foreign_write() -> AdminError {
    AdminError::Denied("write the metadata of anything but its own images".to_owned())
}

/// The names that rights go by.
struct ImageNames<'a> {
    pool: &'a str,
    name: &'a str,
}

pub(super) struct RightsChecker<'a, S> {
    source: &'a S,
    view: &'a View,
    rights: &'a Rights,
    /// The image whose `READERS_KEYS` the edit may write.
    read_only_image: Option<ImageId>,
}

impl<'a, S: Source> RightsChecker<'a, S> {
    pub(super) fn new(source: &'a S, view: &'a View, rights: &'a Rights) -> Self {
        Self { source, view, rights, read_only_image: None }
    }

    /// An image that the key does not see is reported as missing, so that the key learns nothing of it.
    fn names(&self, image: ImageId) -> Result<ImageNames<'a>, AdminError> {
        match self.view.names_of(image) {
            Some((_, pool, name)) if self.view.right(self.rights, image) >= Right::See => {
                Ok(ImageNames { pool, name })
            }
            _ => Err(AdminError::not_found("image", format!("number {image}"))),
        }
    }

    fn require(&self, image: ImageId, right: Right) -> Result<(), AdminError> {
        let ImageNames { pool, name } = self.names(image)?;
        self.require_not_suspended(name)?;
        let is_standby = self.view.image_records().get(&image).is_some_and(|record| record.standby);
        if is_standby && right == Right::Write && self.rights.role != KeyRole::Admin {
            return denied(format!("change image {name:?}: it is a standby"));
        }

        match self.rights.to_image(pool, name) {
            granted if granted >= right => Ok(()),
            Right::Read => denied(format!("change image {name:?}: it may only read it")),
            _ => denied(format!("read image {name:?}")),
        }
    }

    fn require_not_suspended(&self, name: &str) -> Result<(), AdminError> {
        if !self.rights.role.ignores_suspensions() && self.view.access.suspended.owns(name) {
            return denied(format!("use image {name:?}: its tenant is suspended or removed"));
        }
        Ok(())
    }

    fn require_ancestors(&self, image: ImageId) -> Result<(), AdminError> {
        if reads_ancestors(self.view, self.rights, image) {
            return Ok(());
        }

        let name = self.names(image)?.name;
        denied(format!("read an image that {name:?} was cloned from: it needs --also-read for that"))
    }

    fn require_name(&self, pool: &str, name: &str) -> Result<(), AdminError> {
        check_image_name(name)?;
        if self.rights.to_image(pool, name) > Right::None {
            self.require_not_suspended(name)?;
        }

        match self.rights.to_image(pool, name) {
            Right::Write => Ok(()),
            _ if self.rights.read_only => denied(format!("make image {name:?}: it is read-only")),
            _ => denied(format!("have an image {name:?} in pool {pool:?}: {}", self.why_not_own(name))),
        }
    }

    /// Why the key may not have an image of this name in some pool. A tenant is told which of the two is wrong.
    fn why_not_own(&self, name: &str) -> String {
        let Rights { pools, images, .. } = self.rights;
        let tenant = images.first().and_then(|pattern| tenant_in(pattern));
        let Some(tenant) = tenant.filter(|tenant| *images == patterns(tenant)) else {
            return "that is outside its pools and patterns".to_owned();
        };

        if tenant_in(name) == Some(tenant) {
            return format!("it has only {}", listed(pools, "pool", "pools"));
        }
        let short_name = split_volume_name(name).map_or(name, |(_, short_name)| short_name);
        format!(
            "its names begin with \"{tenant}{SEPARATOR}\", as in {:?}",
            format!("{tenant}{SEPARATOR}{short_name}")
        )
    }

    /// A clone has its names where its parent has them. That must not open a pool to a key which only reads the parent.
    fn require_inherited_names_pool(&self, parent: ImageId, name: &str) -> Result<(), AdminError> {
        match self.view.names_pools().get(&parent).and_then(|pool| self.view.pools().get(pool)) {
            Some(pool) if self.view.right(self.rights, parent) < Right::Write => {
                self.require_name(&pool.name, name)
            }
            _ => Ok(()),
        }
    }

    /// Checks that the key may send an image. `also_read` is not enough: what a run leaves behind is the base of the next one.
    fn require_send(&self, image: ImageId) -> Result<(), AdminError> {
        let ImageNames { pool, name } = self.names(image)?;
        let own_rights = Rights { also_read: Vec::new(), ..self.rights.clone() };
        if own_rights.to_image(pool, name) < Right::Read {
            return denied(format!("send image {name:?}: it has it only by --also-read"));
        }
        Ok(())
    }

    /// A key that only reads an image may still take the snapshots that exporting, copying and sending need.
    fn require_take_snapshot(
        &mut self,
        image: ImageId,
        name: &str,
        purpose: &SnapshotPurpose,
    ) -> Result<(), AdminError> {
        if let SnapshotPurpose::Send { target, exempt, .. } = purpose
            && (*exempt || target.starts_with(layers::JOB_TARGET))
            && self.rights.role.is_tenant()
        {
            self.names(image)?;
            return denied("take a snapshot in the provider's name");
        }

        self.require_no_other_exemption(image, purpose)?;
        if *purpose == SnapshotPurpose::Access {
            self.require_first_kept_access(image)?;
        }

        let Err(write_denied) = self.require(image, Right::Write) else { return Ok(()) };
        self.require(image, Right::Read)?;

        // A reader gets no name that a person or a schedule may want.
        let has_reserved_name = match purpose {
            SnapshotPurpose::Temporary => name.starts_with("export-") || name.starts_with("copy-"),
            SnapshotPurpose::ExemptExport => name.starts_with("export-"),
            SnapshotPurpose::Repair | SnapshotPurpose::Access => false,
            SnapshotPurpose::Send { .. } => {
                self.require_send(image)?;
                name.starts_with("send-")
            }
        };

        self.allow_readers_snapshot(image)?;
        if has_reserved_name { Ok(()) } else { Err(write_denied) }
    }

    /// One at a time, an export's snapshot can at most double what a tenant stores, and only while it is read.
    fn require_no_other_exemption(
        &self,
        image: ImageId,
        purpose: &SnapshotPurpose,
    ) -> Result<(), AdminError> {
        let is_exempt = |snapshot: &Snapshot| snapshot.temporary && snapshot.exempt && !snapshot.hidden;
        if *purpose == SnapshotPurpose::ExemptExport && self.view.layers.snapshots_of(image).any(is_exempt) {
            self.names(image)?;
            return denied("export an image twice at a time while it is at a quota");
        }
        Ok(())
    }

    /// Such a snapshot counts for no quota, so only a store gets one, and one at a time.
    fn require_first_kept_access(&self, image: ImageId) -> Result<(), AdminError> {
        let ImageNames { name, .. } = self.names(image)?;
        if Kind::of(name) != Some(Kind::Store) {
            return denied(format!("keep the access keys of {name:?}: it is not a store"));
        }

        match self.view.layers.snapshots_of(image).find(|snapshot| snapshot.keeps_access()) {
            Some(kept) => {
                denied(format!("go back again before snapshot {:?} is removed or renamed", kept.name))
            }
            None => Ok(()),
        }
    }

    fn allow_readers_snapshot(&mut self, image: ImageId) -> Result<(), AdminError> {
        let is_of_command =
            |snapshot: &&Snapshot| !snapshot.hidden && (snapshot.temporary || snapshot.sent_to.is_some());
        if self.view.layers.snapshots_of(image).filter(is_of_command).count() >= READERS_SNAPSHOTS_MAX {
            return denied(format!(
                "take more than {READERS_SNAPSHOTS_MAX} snapshots of an image that it only reads"
            ));
        }

        self.read_only_image = Some(image);
        Ok(())
    }

    /// The next backup builds on a job's snapshot, and a failback on a point, so the image's owner cannot change either.
    fn require_not_of_job(&self, image: ImageId, layer: Layer) -> Result<(), AdminError> {
        self.names(image)?;
        match self.view.layers.snapshot((image, layer)) {
            Some(snapshot)
                if (snapshot.is_of_job() || snapshot.is_point()) && self.rights.role.is_tenant() =>
            {
                denied(format!("change snapshot {:?}: it belongs to a backup job", snapshot.name))
            }
            _ => Ok(()),
        }
    }

    fn require_remove_snapshot(&mut self, image: ImageId, layer: Layer) -> Result<(), AdminError> {
        self.require_not_of_job(image, layer)?;
        let Err(write_denied) = self.require(image, Right::Write) else { return Ok(()) };
        self.require(image, Right::Read)?;

        self.read_only_image = Some(image);
        match self.view.layers.snapshots.get(&(image, layer)) {
            Some(snapshot) if snapshot.temporary => Ok(()),
            Some(snapshot) if snapshot.sent_to.is_some() => self.require_send(image),
            Some(_) => Err(write_denied),
            None => Err(AdminError::not_found("snapshot", format!("number {layer}"))),
        }
    }

    /// Refuses the changes of a volume that take an administrator. `present` is `None` for a volume without options.
    fn check_volume_change(&self, change: &FsChange, present: Option<&FsOptions>) -> Result<(), AdminError> {
        match change {
            _ if self.rights.role == KeyRole::Admin => Ok(()),
            // Whoever starts the store would copy the other one's secrets into it.
            FsChange::AccessFrom(Some(placement::files::AccessSource::Store(other))) => {
                self.require(*other, Right::Write)
            }
            FsChange::Store { port: Some(Port::Number(port)), .. }
                if port.get() < USER_PORT_MIN
                    && present.and_then(|options| options.port) != Some(port.get()) =>
            {
                denied(format!(
                    "give a store port {port}: a port below {USER_PORT_MIN} takes an administrator's key"
                ))
            }
            _ => Ok(()),
        }
    }

    /// Refuses to apply a dormant port that the key could not have set.
    fn check_dormant_port(&self, image: ImageId) -> Result<(), AdminError> {
        let Some(options) = self.view.layers.options.get(&image) else { return Ok(()) };
        let dormant_port = options.dormant.as_ref().and_then(|dormant| dormant.fs.port);
        let port = options.fs.port.or(dormant_port).and_then(NonZeroU16::new).map(Port::Number);

        let change = FsChange::Store { port, domains: None, keep_deleted_s: None };
        self.check_volume_change(&change, Some(&options.fs))
    }

    /// Refuses the ports and domains that take an administrator. Only the plan tells which port `auto` stands for.
    pub(super) fn check_store_addresses(
        &self,
        edit: &Edit,
        before: &Keys,
        txn: &MetaRequest,
        now_ms: u64,
    ) -> Result<(), AdminError> {
        let sets_address = match edit {
            Edit::CreateStore { .. } => true,
            Edit::ApplySettings { name, .. } => Kind::of(name) == Some(Kind::Store),
            Edit::FileSystem { change, .. } => change.changes_address(),
            _ => false,
        };
        let MetaRequest::Txn { writes, .. } = txn else { return Ok(()) };
        if !sets_address || self.rights.role == KeyRole::Admin {
            return Ok(());
        }

        let Some(store) = writes.iter().find_map(|write| match write {
            Write::Put { key, .. } if key.starts_with(layers::OPTIONS) => image_of_key(key),
            _ => None,
        }) else {
            return Ok(());
        };
        let after = before.after(txn);
        let old = options_of(before, store)?.fs;
        let new = options_of(&after, store)?.fs;
        let settings = store_addresses::settings(before)?;

        let is_providers =
            |domain: &&String| settings.domain.as_ref().is_some_and(|base| includes(base, domain));
        if let Some(domain) =
            new.domains.iter().filter(|domain| !old.domains.contains(domain)).find(is_providers)
        {
            return denied(format!(
                "give a store domain {domain}: a name below the base domain takes an administrator's key"
            ));
        }

        let Some(port) = new.port.filter(|_| new.port != old.port) else { return Ok(()) };
        match settings.tenant_ports {
            TenantPorts::None => {
                denied("give a store a port: that takes an administrator's key, so use `--port none`")
            }
            ports if !ports.allows(port) => denied(format!(
                "give a store port {port}: a port outside {ports} takes an administrator's key"
            )),
            _ if store_addresses::held_back_ports(before, &image_of(&after, store)?.name, now_ms)?
                .contains(&port) =>
            {
                denied(format!("give a store port {port}: another tenant has had it recently"))
            }
            _ => Ok(()),
        }
    }

    /// A client's key makes only the edits that using an image involves: a live migration, an export, and the audit trail's
    /// note of what a leader has done. Any edit that is not listed here is denied.
    fn check_client_edit(&mut self, edit: &Edit) -> Result<(), AdminError> {
        let is_of_export = |image: ImageId, layer: Layer| {
            let snapshot = self.view.layers.snapshots.get(&(image, layer));
            snapshot.is_none_or(|snapshot| snapshot.temporary)
        };

        match edit {
            Edit::Nothing { image }
            | Edit::Admit { image, .. }
            | Edit::FileSystem { image, change: FsChange::Note(_) } => self.require(*image, Right::Write),
            Edit::FindDamage { image } | Edit::FindUndecided { image } | Edit::RequestFlush { image } => {
                self.require(*image, Right::Read)
            }
            Edit::SnapshotFor {
                image,
                name,
                purpose: purpose @ (SnapshotPurpose::Temporary | SnapshotPurpose::ExemptExport),
                ..
            } if name.starts_with("export-") => {
                self.require(*image, Right::Read)?;
                self.require_no_other_exemption(*image, purpose)?;
                self.allow_readers_snapshot(*image)
            }
            Edit::RemoveSnapshot { image, layer }
                if self.names(*image).is_err() || is_of_export(*image, *layer) =>
            {
                self.require_remove_snapshot(*image, *layer)
            }
            _ => denied(format!("do that: {CLIENT_DENIED}")),
        }
    }

    /// A backup job's key makes only the edits that pulling involves. Any edit that is not listed here is denied.
    fn check_backup_edit(&self, edit: &Edit) -> Result<(), AdminError> {
        match edit {
            Edit::Pull(edit) => edit.check(),
            Edit::FindDamage { image } | Edit::FindUndecided { image } | Edit::RequestFlush { image } => {
                self.require(*image, Right::Read)
            }
            _ => denied("do that: the role backup only pulls snapshots"),
        }
    }

    /// The first check: the key has the rights that the edit declares.
    pub(super) fn check_edit(&mut self, edit: &Edit) -> Result<(), AdminError> {
        if self.rights.role == KeyRole::Monitor {
            return denied("change anything: it is a monitor's");
        }
        if self.rights.role == KeyRole::Client {
            return self.check_client_edit(edit);
        }
        if self.rights.role == KeyRole::Backup {
            return self.check_backup_edit(edit);
        }

        if let Some((name, pool)) = edit.names_pool() {
            self.require_name(pool, name)?;
        }

        match edit {
            Edit::Pull(edit) if self.rights.role == KeyRole::Admin => edit.check(),
            Edit::Pull(_) => denied("act as a backup job"),
            Edit::CreateClaimed { arrival, .. }
                if arrival.upstream().is_some() && self.rights.role != KeyRole::Admin =>
            {
                denied("make a standby: that takes an administrator's key")
            }
            Edit::CreateClaimed { pool, name, parent: Some((parent, _)), .. } => {
                self.require(*parent, Right::Read)?;
                self.require_ancestors(*parent)?;
                self.require_name(pool, name)
            }
            Edit::ApplySettings { image, .. } => {
                self.require(*image, Right::Write)?;
                self.check_dormant_port(*image)
            }
            Edit::RenameSnapshot { image, layer, .. } | Edit::Protect { image, layer, .. } => {
                self.require(*image, Right::Write)?;
                self.require_not_of_job(*image, *layer)
            }
            Edit::Create { pool, name, .. }
            | Edit::BeginImport { pool, name, .. }
            | Edit::CreateFileSystem { pool, name, .. }
            | Edit::CreateClaimed { pool, name, .. } => self.require_name(pool, name),
            Edit::CreateStore { pool, name, changes, .. } => {
                self.require_name(pool, name)?;
                changes.iter().try_for_each(|change| self.check_volume_change(change, None))
            }
            Edit::FileSystem { image, change } => {
                self.require(*image, Right::Write)?;
                let present = self.view.layers.options.get(image).map(|options| &options.fs);
                self.check_volume_change(change, present)
            }
            Edit::Rename { image, name } | Edit::Restore { image, name } => {
                self.require(*image, Right::Write)?;
                self.require_name(self.names(*image)?.pool, name)
            }
            Edit::Limit { image, .. } | Edit::Flatten { image, done_bytes: 1.. }
                if self.rights.role != KeyRole::Admin =>
            {
                self.names(*image)?;
                denied("set an image's limits or its progress: that takes an administrator's key")
            }
            // The cluster copies what the ancestors hold.
            Edit::Flatten { image, .. } => {
                self.require(*image, Right::Write)?;
                self.require_ancestors(*image)
            }
            Edit::Clone { new, remove_snapshot, .. } => {
                // The owner of a store's clone could read the secrets of its access keys.
                let is_store = placement::files::Kind::of(&new.name) == Some(placement::files::Kind::Store);
                self.require(new.image, if is_store { Right::Write } else { Right::Read })?;
                self.require_ancestors(new.image)?;
                self.require_name(&new.pool, &new.name)?;
                if new.names_pool.is_none() {
                    self.require_inherited_names_pool(new.image, &new.name)?;
                }
                if *remove_snapshot { self.require_remove_snapshot(new.image, new.layer) } else { Ok(()) }
            }
            Edit::Snapshots { group } if group.len() > GROUP_MAX => Err(LayerError::Group.into()),
            Edit::Snapshots { group } => {
                for (image, _) in group {
                    self.require(*image, Right::Write)?;
                }
                Ok(())
            }
            Edit::SnapshotFor { image, name, purpose, .. } => {
                self.require_take_snapshot(*image, name, purpose)
            }
            Edit::RemoveSnapshot { image, layer } => self.require_remove_snapshot(*image, *layer),
            Edit::TakeTurn { image, target, .. } => {
                self.require_send(*image)?;
                if sending_key(*image, target) == sending_key(*image, REPAIR_TARGET) {
                    return denied("repair a volume".to_owned());
                }

                self.read_only_image = Some(*image);
                if self.source.below(&key_of(SENDING, *image)).count() >= TURNS_MAX {
                    return denied(format!("send an image to more than {TURNS_MAX} targets at once"));
                }
                Ok(())
            }
            Edit::RecordSend { image, .. } => {
                self.read_only_image = Some(*image);
                self.require_send(*image)
            }
            Edit::FindDamage { image } | Edit::FindUndecided { image } | Edit::RequestFlush { image } => {
                self.require(*image, Right::Read)
            }
            Edit::BeginMove { image, pool, name, .. } => {
                self.require(*image, Right::Write)?;
                self.require_ancestors(*image)?;
                self.require_name(pool, self.names(*image)?.name)?;
                self.require_name(pool, name)
            }
            Edit::FinishMove { image, staging, .. } => {
                self.require(*image, Right::Write)?;
                self.require(*staging, Right::Write)
            }
            Edit::GrowImport { image, .. } | Edit::FinishImport { image, .. } => {
                self.require(image.id, Right::Write)
            }
            Edit::Nothing { image }
            | Edit::Resize { image, .. }
            | Edit::FinishShrink { image, .. }
            | Edit::Limit { image, .. }
            | Edit::Label { image, .. }
            | Edit::Schedule { image, .. }
            | Edit::Admit { image, .. }
            | Edit::Trash { image, .. }
            | Edit::Remove { image, .. }
            | Edit::StoreSettings { image, .. }
            | Edit::RollBack { image, .. }
            | Edit::Prune { image, .. }
            | Edit::ForgetSends { image }
            | Edit::MarkLosses { image }
            | Edit::ReportLosses { image, .. }
            | Edit::CancelFlatten { image }
            | Edit::Claim { image, .. }
            | Edit::ClaimStandby { image, .. }
            | Edit::Receive { image, .. }
            | Edit::RemoveClaimed { image, .. } => self.require(*image, Right::Write),
        }
    }

    /// The second check: each key is of an image that the key may change, before and afterwards. The transaction then holds only
    /// while those images keep their names. Returns its writes.
    pub(super) fn check_writes<'t>(&self, txn: &'t mut MetaRequest) -> Result<&'t [Write], AdminError> {
        let MetaRequest::Txn { writes, .. } = &*txn else { return Err(foreign_write()) };
        let touched = self.touched_images(writes)?;

        let mut reads = Vec::new();
        for (image, _) in &touched {
            reads.extend([key::IMAGES, layers::OPTIONS, layers::LAYERS].map(|prefix| key_of(prefix, *image)));
        }
        reads.push(key::POOLS.to_owned());
        let keys = Keys::of(self.source, &reads);
        let after = keys.after(txn).view()?;

        let MetaRequest::Txn { compares, writes } = txn else { return Err(foreign_write()) };
        for (image, right) in touched {
            // A run that fails because its tenant is suspended has to show in `status`.
            let is_history = writes
                .iter()
                .all(|write| matches!(write, Write::Put { key, .. } if *key == key_of(SEND_HISTORY, image)));
            let records_run = is_history && self.view.granted_right(self.rights, image) >= right;
            if !records_run && !self.has_right_throughout(&after, image, right) {
                return Err(foreign_write());
            }

            let unchanged = keys.unchanged(key::image(image));
            if !compares.contains(&unchanged) {
                compares.push(unchanged);
            }
        }
        Ok(writes)
    }

    /// The images that these writes change, with the right that each write needs. Refuses a write that belongs to no image.
    fn touched_images(&self, writes: &[Write]) -> Result<BTreeSet<(ImageId, Right)>, AdminError> {
        let mut touched = BTreeSet::new();
        for write in writes {
            let (Write::Put { key, .. } | Write::Delete { key } | Write::DeletePrefix { prefix: key }) =
                write;
            let image = match write {
                Write::Put { .. } if key == key::NEXT_ID || key == RELEASED_PORTS => continue,
                _ if key.starts_with(PULLERS) && !self.rights.role.is_tenant() => continue,
                // Edits change only the entries of their own image in these.
                Write::Put { .. } if KnownLosses::KEYS.contains(&key.as_str()) => continue,
                Write::Put { value, .. } if key.starts_with(key::IMAGE_NAMES) => {
                    // Taking a name changes the image that had it, too.
                    if let Some(old) = self.view.image_at(key) {
                        touched.insert((old, Right::Write));
                    }
                    value.parse().ok()
                }
                Write::Delete { .. } if key.starts_with(key::IMAGE_NAMES) => self.view.image_at(key),
                _ => image_of_key(key),
            };
            let image = image.ok_or_else(foreign_write)?;

            let is_open_to_readers = (self.read_only_image == Some(image)
                || self.rights.role == KeyRole::Backup)
                && READERS_KEYS.iter().any(|prefix| key.starts_with(prefix));
            let is_flush_request = *key == FlushRequester::Command.key(image);
            let right = if is_open_to_readers || is_flush_request { Right::Read } else { Right::Write };
            touched.insert((image, right));
        }
        Ok(touched)
    }

    /// Whether the key has a right to an image before and after the transaction, as far as the image exists then.
    fn has_right_throughout(&self, after: &View, image: ImageId, right: Right) -> bool {
        let has_right_in = |view: &View| view.right(self.rights, image) >= right;
        let exists_after = after.names_of(image).is_some();

        if self.view.names_of(image).is_some() {
            return has_right_in(self.view) && (!exists_after || has_right_in(after));
        }

        let is_new = self.source.item(&key::image(image)).is_none() && self.view.layers.of(image).is_none();
        is_new && exists_after && has_right_in(after)
    }
}
