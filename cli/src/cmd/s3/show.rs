//! `drystone s3 ls` and `info`.

use crate::cmd::{Global, volume};
use crate::output::{or_dash, or_unknown};
use admin::Error;
use admin::cluster::Cluster;
use admin::files::{ShownStore, limits_in_words};
use admin::units::{ByteSize, Seconds};
use placement::files::Kind;

pub(super) fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let all = ShownStore::all(cluster)?;
    let table = volume::columns(&all, |it| (&it.name, &it.status, it.used_bytes, it.quota_bytes))
        .with(">OBJECTS", |line| or_unknown(line.objects))
        .with(">PORT", |line| or_dash(line.port))
        .with("ENDPOINT", |line| or_dash(line.endpoint.as_ref()));
    global.either(&all, &table.text())?;
    global.remark(all.iter().filter(|line| line.port.is_some()).filter_map(ShownStore::obstacle));
    Ok(())
}

pub(super) fn info(global: &Global, cluster: &mut Cluster, name: Option<&str>) -> Result<(), Error> {
    let name = cluster.store_name(name)?;
    let id = cluster.volume(Kind::Store, &name)?.id;
    let about @ ShownStore { name, status, of_image, .. } = &ShownStore::one(cluster, id)?;
    let settings = [
        format!("quota     {}", limits_in_words(about.quota_bytes, about.quota_objects, "objects")),
        format!("deleted   data stays for {}", Seconds(about.keep_deleted_s)),
    ];
    let used = about.used_bytes.zip(about.objects);
    let used = used.map(|(bytes, objects)| format!("{} in {objects} object(s)", ByteSize(bytes)));
    let mut lines = volume::info_lines((Kind::Store, name), (status, of_image), "", &settings, used);
    lines.push(format!("port      {}", or_dash(about.port)));
    lines.extend(about.domains.iter().map(|domain| format!("domain    {domain}")));
    lines.extend(about.endpoint.iter().map(|url| format!("endpoint  {url}")));
    lines.extend(about.endpoints.iter().map(|url| format!("gateway   {url}")));
    lines.extend(about.obstacle().map(|why| format!("\n{why}")));
    global.either(about, &lines.join("\n"))
}
