//! `drystone s3 ls` and `info`.

use crate::cmd::Global;
use crate::output::{self, Table, or_dash};
use admin::Error;
use admin::cluster::Cluster;
use admin::family::Period;
use admin::files::{ShownStore, limits_in_words};
use admin::units::{ByteSize, Seconds};
use placement::files::Kind;

pub(super) fn list(global: &Global, cluster: &mut Cluster) -> Result<(), Error> {
    let all = ShownStore::all(cluster)?;
    let table = Table::of(&all)
        .with("NAME", |line| &line.name)
        .with("POOL", |line| &line.pool_name)
        .with("STATE", |line| line.state)
        .with("LEADER", |line| or_dash(line.leader.as_ref()))
        .with(">USED", |line| line.used_bytes.map_or("?".into(), |bytes| ByteSize(bytes).to_string()))
        .with(">QUOTA", |line| or_dash(line.quota_bytes.map(ByteSize)))
        .with(">OBJECTS", |line| line.objects.map_or("?".into(), |objects| objects.to_string()))
        .with(">PORT", |line| or_dash(line.port))
        .with("ENDPOINT", |line| or_dash(line.endpoint.as_ref()));
    global.either(&all, &table.text())?;
    let offered = all.iter().filter(|line| line.port.is_some() && !global.json);
    offered.filter_map(ShownStore::obstacle).for_each(|why| output::aside(&why));
    Ok(())
}

pub(super) fn info(global: &Global, cluster: &mut Cluster, name: Option<&str>) -> Result<(), Error> {
    let name = cluster.store_name(name)?;
    let id = cluster.volume(Kind::Store, &name)?.id;
    let about = &ShownStore::one(cluster, id)?;
    let mut lines = vec![
        format!("name      {}", about.name),
        format!("image     s3/{} (number {id})", about.name),
        format!("pool      {}", about.pool_name),
        format!("state     {}", about.state),
        format!("created   {}", meta::date::date(about.created_ms)),
        format!("quota     {}", limits_in_words(about.quota_bytes, about.quota_objects, "objects")),
        format!("deleted   data stays for {}", Seconds(about.keep_deleted_s)),
        format!("snapshots {}", about.snapshot_count),
    ];
    let used = about.used_bytes.zip(about.objects);
    lines
        .extend(used.map(|(bytes, objects)| format!("used      {} in {objects} object(s)", ByteSize(bytes))));
    lines.extend(about.leader.iter().map(|host| format!("leader    {host}")));
    lines.extend(about.parent.iter().map(|parent| format!("parent    {parent}")));
    lines.extend(
        (!about.schedule.is_empty()).then(|| format!("schedule  {}", Period::in_words(&about.schedule))),
    );
    lines.extend(about.labels.iter().map(|(key, value)| format!("label     {key}={value}")));
    lines.push(format!("port      {}", or_dash(about.port)));
    lines.extend(about.domains.iter().map(|domain| format!("domain    {domain}")));
    lines.extend(about.endpoint.iter().map(|url| format!("endpoint  {url}")));
    lines.extend(about.endpoints.iter().map(|url| format!("gateway   {url}")));
    lines.extend(about.obstacle().map(|why| format!("\n{why}")));
    global.either(about, &lines.join("\n"))
}
