//! `drystone fs ls`, `info`, `exports` and `address`.

use crate::cmd::Global;
use crate::output::{self, Table, or_dash, yes_no};
use admin::Error;
use admin::cluster::Cluster;
use admin::error::Described;
use admin::family::Period;
use admin::files::{Services, ShownFs, export_flags, quota_in_words};
use admin::units::ByteSize;
use meta::admin::some_of;
use placement::files::Export;
use serde::Serialize;
use std::collections::BTreeSet;

fn networks(shown: &ShownFs) -> Option<String> {
    let all = Vec::from_iter(shown.exports.iter().map(|export| export.to));
    (!all.is_empty()).then(|| some_of(&all))
}

pub(super) fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let all = ShownFs::all(cluster)?;
    let table = Table::of(&all)
        .with("NAME", |line| &line.name)
        .with("POOL", |line| &line.pool_name)
        .with("STATE", |line| line.state)
        .with("LEADER", |line| or_dash(line.leader.as_ref()))
        .with(">USED", |line| line.used_bytes.map_or("?".into(), |bytes| ByteSize(bytes).to_string()))
        .with(">QUOTA", |line| or_dash(line.quota_bytes.map(ByteSize)))
        .with(">FILES", |line| line.files.map_or("?".into(), |files| files.to_string()))
        .with("EXPORTED TO", |line| or_dash(networks(line)));
    global.either(&all, &table.text())?;
    let reasons = BTreeSet::from_iter(all.iter().filter_map(|line| line.unserved_because.as_ref()));
    reasons.iter().filter(|_| !global.json).for_each(|why| output::aside(why));
    Ok(())
}

pub(super) fn info(global: &Global, cluster: &mut Cluster, name: &str) -> Result<(), Error> {
    let info = admin::listings::file_system(cluster, name)?;
    let (about, id) = (&info.about, info.about.id);
    let why = about.unserved_because.as_ref().map_or_else(String::new, |why| format!(": {why}"));
    let mut lines = vec![
        format!("name      {}", about.name),
        format!("image     fs/{} (number {id})", about.name),
        format!("pool      {}", about.pool_name),
        format!("state     {}{why}", about.state),
        format!("created   {}", meta::date::date(about.created_ms)),
        format!("quota     {}", quota_in_words(about.quota_bytes, about.quota_files)),
        format!("snapshots {}", about.snapshot_count),
    ];
    let used = about.used_bytes.zip(about.files);
    lines.extend(used.map(|(bytes, files)| format!("used      {} in {files} file(s)", ByteSize(bytes))));
    lines.extend(about.leader.iter().map(|host| format!("leader    {host}")));
    lines.extend(about.parent.iter().map(|parent| format!("parent    {parent}")));
    lines.extend(
        (!about.schedule.is_empty()).then(|| format!("schedule  {}", Period::in_words(&about.schedule))),
    );
    lines.extend(about.labels.iter().map(|(key, value)| format!("label     {key}={value}")));
    lines.extend(
        about.exports.iter().map(|it| format!("export    {} ({})", it.to, export_flags(it).join(", "))),
    );
    lines.extend(about.mount.iter().map(|mount| format!("mount     {}", mount.nfs4)));
    lines.extend(info.users.iter().map(|user| format!("open      {}", Described(user))));
    global.either(&info, &lines.join("\n"))
}

#[derive(Serialize)]
struct ShownExport<'a> {
    name: &'a str,
    #[serde(flatten)]
    export: &'a Export,
}

pub(super) fn exports(global: &Global, cluster: &mut Cluster, name: Option<&str>) -> Result<(), Error> {
    let all = match name.map(|name| cluster.file_system(name)).transpose()? {
        Some(image) => vec![ShownFs::one(cluster, image.id)?],
        None => ShownFs::all(cluster)?,
    };
    let each =
        all.iter().flat_map(|fs| fs.exports.iter().map(|export| ShownExport { name: &fs.name, export }));
    let lines = Vec::from_iter(each);
    let table = Table::of(&lines)
        .with("NAME", |line| line.name)
        .with("TO", |line| line.export.to)
        .with("OPTIONS", |line| export_flags(line.export).join(", "));
    let mount = name.and(all.first()).and_then(|only| only.mount.as_ref());
    let how = mount.map_or_else(String::new, |mount| format!("\n\n{}\n{}", mount.nfs4, mount.nfs3));
    global.either(&lines, &(table.text() + &how))
}

pub(super) fn address(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let shown = Services::read(cluster)?;
    let table = Table::of(&shown.services)
        .with("SERVICE", |line| &line.host)
        .with("VERSION", |line| &line.version)
        .with("NFS", |line| or_dash(line.nfs))
        .with("S3", |line| or_dash(line.s3))
        .with("MAY LEAD", |line| yes_no(line.may_lead))
        .with(">LEADS", |line| line.leads)
        .with("ADDRESS", |line| {
            or_dash(line.has_address.then_some("here").or(line.address_failure.as_deref()))
        });
    let address = shown.address.map_or("none".into(), |address| address.to_string());
    global.either(&shown, &format!("service address: {address}\n\n{}", table.text()))
}
