//! A plan for every operation, also for those that ask no question. These have their transaction planned and dropped, so that a
//! dry run refuses what the real one would.

use super::files::pool_for;
use super::{Request, clone, export, files, image, import, key, scrub, send, snapshot, stores, trash};
use crate::Error;
use crate::access::rights_in_words;
use crate::cluster::{Cluster, layers};
use crate::context::Context;
use crate::data::stream::receive;
use crate::error::StreamError;
use crate::family::Period;
use crate::files::{called, export_flags, image_name, quota_in_words, volume_name};
use crate::plan::Plan;
use crate::units::ByteSize;
use meta::date::date;
use meta::txn::change::{change_settings, reads_settings};
use meta::txn::edit::Edit;
use meta::txn::files::FsChange;
use meta::txn::{AdminError, reads_want_scrub, some_of, want_scrub};
use placement::files::{FsOptions, Kind};
use placement::layers::ImageOptions;
use placement::{Image, Node, ScrubDepth};
use serde::de::IgnoredAny;
use std::cell::Cell;

/// The context of a dry run, which keeps the plan that it is shown.
struct Looking<'a> {
    caller: &'a dyn Context,
    plan: Cell<Option<Plan>>,
}

impl Context for Looking<'_> {
    fn agrees(&self, plan: &Plan) -> Result<bool, Error> {
        self.plan.set(Some(plan.clone()));
        Ok(false)
    }

    fn is_dry_run(&self) -> bool {
        true
    }

    fn note(&self, text: &str) {
        self.caller.note(text);
    }
}

impl Request {
    /// What it would do now, or why it would be refused. Changes nothing. The context only gets notes.
    pub fn foresee(&self, cluster: &mut Cluster, caller: &dyn Context) -> Result<Plan, Error> {
        let context = Looking { caller, plan: Cell::new(None) };
        match (self.run(cluster, &context)?, context.plan.take()) {
            (Some(outcome), _) => said(outcome.text, "nothing has to be done"),
            (None, Some(plan)) => Ok(plan),
            (None, None) => unasked(self, cluster),
        }
    }
}

fn said(what: impl Into<String>, effect: impl Into<String>) -> Result<Plan, Error> {
    Ok(Plan::new(what.into(), effect.into()))
}

fn check(cluster: &mut Cluster, edit: Edit) -> Result<(), Error> {
    cluster.foresee::<IgnoredAny>(edit).map(drop)
}

/// The plan of a request that has passed its own checks without showing one.
fn unasked(request: &Request, cluster: &mut Cluster) -> Result<Plan, Error> {
    match request {
        Request::CreateImage(request @ image::Create { name, pool, size, .. }) => {
            check(cluster, request.edit())?;
            said(
                format!("create image {name} of {} in pool {pool}", size.for_image()),
                "it reads as zeroes, and takes no space until it is written",
            )
        }
        Request::RenameImage(image::Rename { name, new_name, .. }) => {
            let image = cluster.image(name)?;
            let new_name = cluster.name_in_pool_of(&image, new_name)?;
            check(cluster, Edit::Rename { image: image.id, name: new_name.to_owned() })?;
            said(
                format!("rename {} to {new_name}", called(name)),
                "keys have their rights by names, so others may be able to use it",
            )
        }
        Request::LabelImage(image::Label { name, set, remove }) => {
            let edit =
                Edit::Label { image: cluster.image(name)?.id, set: set.clone(), remove: remove.clone() };
            let labels = cluster.foresee::<ImageOptions>(edit)?.labels;
            let labels = Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value}")));
            said(format!("label {}", called(name)), format!("its labels from now on: {}", some_of(&labels)))
        }
        Request::LimitImage(request @ image::Limit { name, .. }) => {
            let edit = request.edit(cluster.image(name)?);
            let limits = image::in_words(&cluster.foresee::<Image>(edit)?.limits);
            said(format!("limit image {name}"), format!("for each client from now on: {limits}"))
        }
        Request::AdmitHost(image::Admit { name, host, minutes }) => said(
            format!("admit host {host} to image {name}"),
            format!(
                "it has the image with its first write within {minutes} minute(s), and the present holder is fenced then"
            ),
        ),
        Request::CloneImage(request) => cloning(request, cluster),
        Request::CancelFlatten(clone::CancelFlatten { name }) => {
            let image = cluster.image(name)?.id;
            let effect = match cluster.foresee(Edit::CancelFlatten { image })? {
                true => "it stays a clone, and what was copied keeps its space",
                false => "it is not being flattened",
            };
            said(format!("stop flattening image {name}"), effect)
        }
        Request::Import(request) => importing(request, cluster),
        Request::AbortImport(import::Abort { name }) => {
            cluster.image_to_change(name)?;
            receive::unfinished(cluster, name)?.ok_or_else(|| StreamError::NotReceiving(name.clone()))?;
            said(format!("give up the import into image {name}"), "the image is as it was before")
        }
        Request::Export(request) => {
            let estimate = export::Export { target: None, ..request.clone() }
                .run(cluster, &crate::context::Unattended)?;
            said(format!("export {}", request.name), estimate.map(|outcome| outcome.text).unwrap_or_default())
        }
        Request::SendImage(request) => {
            let report = send::SendImage { dry_run: true, ..request.clone() }
                .run(cluster, &crate::context::Unattended)?;
            let effects = report.iter().flat_map(|outcome| outcome.text.lines());
            Ok(Plan::with(format!("send {}", request.spec), effects))
        }
        Request::CreateSnapshots(snapshot::Create { snapshots }) => {
            let mut group = Vec::new();
            for spec in snapshots {
                let (image, name) = layers::split(spec)?;
                group.push((cluster.image(image)?.id, name.to_owned()));
            }
            check(cluster, Edit::Snapshots { group })?;
            said(
                format!("take snapshot {}", some_of(snapshots)),
                "it holds what a power cut would leave, and takes space as the image changes",
            )
        }
        Request::RenameSnapshot(snapshot::Rename { snapshot: spec, new_name, .. }) => {
            let (image, snapshot) = cluster.snapshot(spec)?;
            let name = cluster.snapshot_name_in(&image, new_name)?.to_owned();
            check(cluster, Edit::RenameSnapshot { image: image.id, layer: snapshot.lineage.layer, name })?;
            said(format!("rename snapshot {spec} to {new_name}"), "no schedule removes it from then on")
        }
        Request::ProtectSnapshot(snapshot::Protect { snapshot: spec, protected }) => {
            let (image, snapshot) = cluster.snapshot(spec)?;
            check(
                cluster,
                Edit::Protect { image: image.id, layer: snapshot.lineage.layer, protected: *protected },
            )?;
            match protected {
                true => said(format!("protect snapshot {spec}"), "neither it nor its image can be removed"),
                false => said(format!("end the protection of snapshot {spec}"), "it can be removed again"),
            }
        }
        Request::Schedule(snapshot::Schedule { image: name, periods, at, off }) => {
            let (image, periods) = (cluster.image(name)?.id, Vec::from_iter(periods.clone()));
            let options =
                cluster.foresee(Edit::Schedule { image, periods, at_s: at.map(|at| at.0), off: *off })?;
            let schedule = Period::in_words(&Period::all(&options));
            said(format!("change the schedule of {}", called(name)), format!("from now on: {schedule}"))
        }
        Request::MoveToTrash(trash::Move { name, expires, .. }) => {
            let (image, (since_ms, expires_ms)) = (cluster.image(name)?, expires.span(cluster.clock()?)?);
            // The services that hold a volume are sent away first.
            if Kind::of(&image.name).is_none() {
                check(cluster, Edit::Trash { image: image.id, since_ms, expires_ms })?;
            }
            let mut plan = said(
                format!("move {} to the trash", called(name)),
                "its name is free, and it can be restored with its snapshots",
            )?;
            plan.effects.push(
                expires_ms.map_or("it keeps its space until somebody removes it".into(), |ms| {
                    format!("it is destroyed after {}", date(ms))
                }),
            );
            Ok(plan)
        }
        Request::RestoreFromTrash(trash::Restore { entry, name }) => {
            let entry = trash::find(cluster, entry)?;
            let name = cluster
                .name_in_pool_of(&entry.image, name.as_deref().unwrap_or(trash::former_name(&entry)))?;
            check(cluster, Edit::Restore { image: entry.image.id, name: name.to_owned() })?;
            said(
                format!("take {} out of the trash", entry.image.name),
                format!("it is {} again", called(name)),
            )
        }
        _ => of_volumes(request, cluster),
    }
}

fn cloning(
    clone::Create { snapshot: spec, to }: &clone::Create,
    cluster: &mut Cluster,
) -> Result<Plan, Error> {
    let (source, snapshot) = cluster.snapshot(spec)?;
    let pool = to.pool(cluster, &source)?;
    let new = to.of(cluster, &snapshot, pool)?;
    let what = format!("clone {spec} to {} in pool {}", called(&new.name), new.pool);
    check(cluster, to.edit(new, false, false))?;
    said(what, "it is usable at once, and takes space only for what is written to it")
}

/// Whether the source is a disk or a stream is not known before it is read.
fn importing(request: &import::Import, cluster: &mut Cluster) -> Result<Plan, Error> {
    let (name, what) = (&request.name, format!("import {}", request.name));
    match (receive::existing(cluster, name)?, &request.pool) {
        (Some(_), _) if request.raw && !request.again => {
            Err(AdminError::Exists { kind: "image", name: name.clone() }.into())
        }
        (Some(_), _) if request.again => said(what, "what an import of this name has left is removed first"),
        (Some(_), _) => {
            said(what, "the image exists: only a stream that builds on one of its snapshots is taken")
        }
        (None, Some(pool)) if !name.contains('/') => {
            let size_bytes = request.size.or(request.expect).unwrap_or(ByteSize(1)).for_image().0;
            check(cluster, Edit::BeginImport { pool: pool.clone(), name: name.clone(), size_bytes })?;
            said(
                what,
                format!("it is a new image in pool {pool}, which nobody can open until all of it is there"),
            )
        }
        (None, _) => said(what, "it is a new image, which nobody can open until all of it is there"),
    }
}

fn changed(cluster: &mut Cluster, kind: Kind, name: &str, change: FsChange) -> Result<FsOptions, Error> {
    let image = cluster.volume(kind, name)?.id;
    cluster.foresee(Edit::FileSystem { image, change })
}

fn creating(
    cluster: &mut Cluster,
    name: &str,
    pool: Option<&String>,
    edit: impl Fn(String) -> Edit,
) -> Result<Plan, Error> {
    let pool = pool_for(cluster, name, pool)?;
    check(cluster, edit(pool.clone()))?;
    said(format!("create {} in pool {pool}", called(name)), "it takes space only for what is written to it")
}

fn of_volumes(request: &Request, cluster: &mut Cluster) -> Result<Plan, Error> {
    match request {
        Request::CreateFileSystem(it) => {
            creating(cluster, &image_name(&it.name), it.pool.as_ref(), |pool| it.edit(pool))
        }
        Request::CreateStore(it) => {
            creating(cluster, &volume_name(Kind::Store, &it.name), it.pool.as_ref(), |pool| it.edit(pool))
        }
        Request::LimitFileSystem(files::Limit { name, quota_bytes, quota_files }) => {
            let then = changed(
                cluster,
                Kind::FileSystem,
                name,
                FsChange::Quota { bytes: *quota_bytes, files: *quota_files },
            )?;
            said(
                format!("limit file system {name}"),
                format!("its quota from now on: {}", quota_in_words(then.quota_bytes, then.quota_files)),
            )
        }
        Request::AddExports(files::AddExports { name, exports }) => {
            changed(cluster, Kind::FileSystem, name, FsChange::Export(exports.clone()))?;
            let each = exports.iter().map(|export| {
                format!("hosts in {} may mount it: {}", export.to, export_flags(export).join(", "))
            });
            Ok(Plan::with(format!("export file system {name}"), each))
        }
        Request::StartFileSystem(files::Start { name }) => {
            said(format!("start file system {name}"), "a service leads it")
        }
        Request::StartStore(stores::Start { name }) => {
            said(format!("start store {name}"), "a service leads it")
        }
        Request::ChangeStore(stores::Change { name, settings }) => {
            let then = changed(cluster, Kind::Store, name, settings.change(settings.port))?;
            let port = then.port.map_or("no port".into(), |port| format!("port {port}"));
            said(
                format!("change store {name}"),
                format!("from now on it has {port}, and these domains: {}", some_of(&then.domains)),
            )
        }
        _ => of_the_cluster(request, cluster),
    }
}

fn scrubbing(cluster: &mut Cluster, which: &scrub::Which, depth: ScrubDepth) -> Result<Plan, Error> {
    let pgs = which.find(cluster)?;
    if let scrub::Which::Named(named) = which {
        for pg in named {
            want_scrub(&cluster.keys(&reads_want_scrub(*pg))?, *pg, depth)?;
        }
    }
    let effect = match depth {
        ScrubDepth::Deep => "every block of every copy is read; what is bad is repaired from a good copy",
        _ => "their versions are compared; what is bad is repaired from a good copy",
    };
    said(format!("compare the copies of {} placement group(s)", pgs.len()), effect)
}

fn of_the_cluster(request: &Request, cluster: &mut Cluster) -> Result<Plan, Error> {
    match request {
        Request::SplitPool(split) => {
            said(format!("split pool {}", split.pool), "that is in progress already")
        }
        Request::CancelVoters(_) if cluster.voters()?.target.is_empty() => Err(Error::Voters {
            what: "give up the change".into(),
            problem: crate::error::VotersProblem::NothingToCancel,
        }),
        Request::CancelVoters(_) => {
            said("give up the change of the voters", "they stay those that they were")
        }
        Request::IssueToken(_) => {
            said("make a token", "whoever has it can make a host a node of this cluster")
        }
        Request::AdmitNode(admit) => {
            let node = admit.foresee(cluster)?;
            said(format!("admit host {}", admit.0.identity.host), format!("it is node {node}"))
        }
        Request::CreateClientKey(key::Create { name, rights, .. }) => {
            said(format!("create key {name}"), format!("its rights: {}", rights_in_words(rights)))
        }
        Request::ChangeClientKey(key::Change { name, .. }) => {
            said(format!("give key {name} a new secret"), "the older ones hold until the change is finished")
        }
        Request::AddDisk(add) => {
            cluster
                .value::<Node>(&placement::key::node(add.node))?
                .ok_or_else(|| Error::not_found("node", add.node))?;
            said(
                format!("have node {} take {}", add.node, add.path.display()),
                "the disk is filled with its share",
            )
        }
        Request::Scrub(scrub::Scrub { which, deep: false }) => scrubbing(cluster, which, ScrubDepth::Light),
        Request::Scrub(scrub::Scrub { which, .. }) | Request::RepairPgs(scrub::Repair(which)) => {
            scrubbing(cluster, which, ScrubDepth::Deep)
        }
        Request::Set(set) => {
            change_settings(&cluster.keys(&reads_settings())?, |settings: &mut placement::Settings| {
                _ = set.store(settings)
            })?;
            said(format!("set {}", set.name), format!("it is {} from now on", set.value))
        }
        Request::PutKey(put) => {
            let now = cluster.get::<IgnoredAny>(&put.key)?.map_or(0, |(_, revision)| revision.0);
            if put.if_revision.is_some_and(|wanted| wanted != now) {
                return Err(Error::Changed { what: "the key".into() });
            }
            said(
                format!("write {}, without any check", put.key),
                if now == 0 { "it is a new key" } else { "its value is replaced" },
            )
        }
        _ => Err(Error::refused("make a plan", "this operation has none")),
    }
}
