//! `drystone fs ls`, `info`, `exports` and `address`.

use crate::cmd::{Global, Table, or_dash, or_unknown, volume, yes_no};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::error::DisplayUser;
use admin_cluster::files::{FsDetails, Services, describe_export, describe_fs_quota, export_flags};
use admin_cluster::units::ByteSize;
use meta::txn::{counted, some_of};
use placement::files::{Export, ExportPath, Kind};
use serde::Serialize;
use std::collections::BTreeSet;

fn networks(shown: &FsDetails) -> Option<String> {
    let all = Vec::from_iter(shown.all_exports().map(describe_export));
    (!all.is_empty()).then(|| some_of(&all))
}

pub(super) fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let all = FsDetails::read_all(cluster)?;
    let table = volume::columns(&all, |fs| (&fs.name, &fs.status, fs.used_bytes, fs.quota_bytes))
        .with(">FILES", |line| or_unknown(line.files))
        .with("EXPORTED TO", |line| or_dash(networks(line)));
    global.either(&all, &table.text())?;
    global.remark(BTreeSet::from_iter(all.iter().filter_map(|line| line.status.unserved_because.as_ref())));
    Ok(())
}

pub(super) fn info(global: &Global, cluster: &mut Cluster, name: &str) -> Result<(), Error> {
    let info = admin_reports::listings::file_system(cluster, name)?;
    let about @ FsDetails { name, status, attributes: of_image, .. } = &info.details;
    let why = status.unserved_because.as_ref().map_or_else(String::new, |why| format!(": {why}"));
    let quota = format!("quota     {}", describe_fs_quota(about.quota_bytes, about.quota_files));
    let used = about
        .used_bytes
        .zip(about.files)
        .map(|(bytes, files)| format!("{} in {}", ByteSize(bytes), counted(files, "file", "files")));
    let expired =
        format!("expired   clients are kept for {}", admin_cluster::units::Seconds(about.keep_expired_s));
    let settings = [quota, expired];
    let mut lines = volume::info_lines((Kind::FileSystem, name), (status, of_image), &why, &settings, used);
    for (path, export) in about.all_exports() {
        lines.push(format!(
            "export    {} ({})",
            describe_export((path, export)),
            export_flags(export).join(", ")
        ));
    }
    lines.extend(about.all_mounts().map(|mount| format!("mount     {}", mount.nfs4)));
    lines.extend(info.users.iter().map(|user| format!("open      {}", DisplayUser(user))));
    global.either(&info, &lines.join("\n"))
}

#[derive(Serialize)]
struct ShownExport<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    directory: Option<&'a ExportPath>,
    #[serde(flatten)]
    export: &'a Export,
}

pub(super) fn exports(global: &Global, cluster: &mut Cluster, name: Option<&str>) -> Result<(), Error> {
    let all = match name.map(|name| cluster.file_system(name)).transpose()? {
        Some(image) => vec![FsDetails::read(cluster, image.id)?],
        None => FsDetails::read_all(cluster)?,
    };

    let each = all.iter().flat_map(|fs| {
        fs.all_exports().map(|(directory, export)| ShownExport { name: &fs.name, directory, export })
    });
    let lines = Vec::from_iter(each);

    let table = Table::of(&lines)
        .with("NAME", |line| format!("{}{}", line.name, line.directory.map_or("", ExportPath::as_str)))
        .with("TO", |line| line.export.to)
        .with("OPTIONS", |line| export_flags(line.export).join(", "));
    let mut text = table.text();
    for mount in name.and(all.first()).into_iter().flat_map(FsDetails::all_mounts) {
        text += &format!("\n\n{}\n{}", mount.nfs4, mount.nfs3);
    }
    global.either(&lines, &text)
}

pub fn address(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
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
