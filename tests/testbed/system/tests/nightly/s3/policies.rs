//! Generated policies and requests go to a store and to a real MinIO, which `deploy/install-tools s3-clients` installs.
//!
//! MinIO judges anonymous clients by the bucket's policy, and users by policies of their own. So a user's statements are its own
//! policy there, and name it in the bucket's policy here. `POLICY_SEED` repeats a run, and `POLICY_ROUNDS` sets its length.

mod generator;

use generator::{DIRECTORIES, Generator, Statement, USER};
use s3_protocol::AccessKey;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use testbed_system::s3::http_client::{Request, S3, base64, escape, small_cluster};
use testbed_system::s3::rig::S3Rig;
use testbed_system::s3::user::User;
use testbed_system::{binary, said, wait_until};

const MANUAL: &str = include_str!("../../../../../../docs/start/s3-minio.md");
const ROUNDS: u64 = 200;
const REQUESTS_PER_POLICY: usize = 40;
const TAGGING: &str = "<Tagging><TagSet><Tag><Key>team</Key><Value>red</Value></Tag></TagSet></Tagging>";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    Get,
    Head,
    Attributes,
    GetTags,
    PutTags,
    CopyFrom,
    Put,
    Delete,
    DeleteMany,
    List,
    ListVersions,
    ListUploads,
    Location,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Version {
    Unnamed,
    Current,
    Old,
}

/// A request, in words that fit both servers.
#[derive(Clone, Copy, Debug)]
struct Probe {
    operation: Operation,
    directory: &'static str,
    version: Version,
    client: &'static str,
    referer: Option<&'static str>,
}

impl Probe {
    fn draw(generator: &mut Generator) -> Self {
        use Operation::*;
        let operation = generator.pick(&[
            Get,
            Get,
            Head,
            Attributes,
            GetTags,
            PutTags,
            CopyFrom,
            Put,
            Delete,
            DeleteMany,
            List,
            ListVersions,
            ListUploads,
            Location,
        ]);
        let version = match operation {
            Put | List | ListVersions | ListUploads | Location => Version::Unnamed,
            Delete | DeleteMany => generator.pick(&[Version::Unnamed, Version::Old]),
            _ => generator.pick(&[Version::Unnamed, Version::Current, Version::Old]),
        };

        Self {
            operation,
            directory: generator.pick(&DIRECTORIES),
            version,
            client: generator.pick(&["10.1.2.3", "10.2.0.1"]),
            referer: generator.pick(&[None, Some("https://a.test/page"), Some("https://b.test/")]),
        }
    }
}

/// In each directory the object `read` has two versions and never changes. Puts and deletions go to `write`.
struct Server {
    owner: S3,
    user: S3,
    /// The ids of each directory's old and current version.
    versions: BTreeMap<&'static str, [String; 2]>,
}

impl Server {
    fn fill(address: SocketAddr, owner: AccessKey, user: AccessKey) -> Self {
        let owner = S3 { address, key: Some(owner) };
        owner.put("/box").ok();
        let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        owner.put("/box?versioning").body(versioning).ok();

        let mut versions = BTreeMap::new();
        for directory in DIRECTORIES {
            let put = owner
                .put(&format!("/box/{}/read", escape(directory, "")))
                .with("x-amz-tagging", "team=red")
                .body("x");
            versions.insert(directory, [(); 2].map(|()| put.ok().header("x-amz-version-id").to_owned()));
        }
        Self { owner, user: S3 { address, key: Some(user) }, versions }
    }

    fn request(&self, sender: &S3, probe: Probe) -> Request {
        let directory = escape(probe.directory, "");
        let [old, current] = &self.versions[probe.directory];
        let (version, deleted) = match probe.version {
            Version::Unnamed => (String::new(), None),
            Version::Current => (format!("versionId={current}"), None),
            // No version has the id `null`, so that deletion changes nothing.
            Version::Old => (format!("versionId={old}"), Some("null")),
        };
        let read = |subresource: &str| {
            let query = format!("{subresource}&{version}");
            format!("/box/{directory}/read?{}", query.trim_matches('&')).trim_end_matches('?').to_owned()
        };
        let write = format!("/box/{directory}/write");

        match probe.operation {
            Operation::Get => sender.get(&read("")),
            Operation::Head => sender.request("HEAD", &read("")),
            Operation::Attributes => sender.get(&read("attributes")).with("x-amz-object-attributes", "ETag"),
            Operation::GetTags => sender.get(&read("tagging")),
            Operation::PutTags => sender.put(&read("tagging")).body(TAGGING),
            Operation::CopyFrom => sender.copy(&read(""), &write).with("x-amz-tagging-directive", "REPLACE"),
            Operation::Put => sender.put(&write).body("x"),
            Operation::Delete => {
                sender.delete(&deleted.map_or(write.clone(), |id| format!("{write}?versionId={id}")))
            }
            Operation::DeleteMany => {
                let version = deleted.map_or(String::new(), |id| format!("<VersionId>{id}</VersionId>"));
                let body = format!(
                    "<Delete><Object><Key>{}/write</Key>{version}</Object></Delete>",
                    probe.directory
                );
                sender.post("/box?delete").with("content-md5", md5(&body)).body(body)
            }
            Operation::List => sender.get(&format!("/box?max-keys=1&prefix={directory}%2F")),
            Operation::ListVersions => sender.get(&format!("/box?max-keys=1&prefix={directory}%2F&versions")),
            Operation::ListUploads => sender.get("/box?uploads"),
            Operation::Location => sender.get("/box?location"),
        }
    }

    fn allows(&self, is_signed: bool, probe: Probe) -> bool {
        let sender = S3 { address: self.user.address, key: self.user.key.clone().filter(|_| is_signed) };
        let referer = Vec::from_iter(probe.referer.map(|page| ("referer", page)));
        let response =
            self.request(&sender, probe).with("x-forwarded-for", probe.client).with_all(&referer).send();

        match response.code().as_str() {
            "200" | "204" => true,
            "403" | "AccessDenied" => false,
            _ => panic!("{probe:?} at {}: {response:?}", sender.address),
        }
    }

    fn accepts_bucket_policy(&self, policy: &Value) -> bool {
        let response = self.owner.put("/box?policy").body(policy.to_string()).send();
        assert!(matches!(response.status, 200 | 204 | 400), "{policy}: {response:?}");
        response.status != 400
    }
}

/// MinIO wants this header on a batch of deletions.
fn md5(text: &str) -> String {
    use md5::Digest;
    base64(md5::Md5::digest(text))
}

/// MinIO's own client, for the users and their policies.
struct MinioAdmin {
    address: SocketAddr,
    home: PathBuf,
}

impl MinioAdmin {
    fn run(&self, arguments: &str) -> std::process::Output {
        let mut command = Command::new(binary().parent().unwrap().with_file_name("s3-tools/mc/conda/bin/mc"));
        command.current_dir(&self.home).env_clear().env("HOME", &self.home).env("MC_UPDATE", "off");
        command.env("MC_HOST_minio", format!("http://OLDKEY:old-secret@{}", self.address));
        command.args(["--config-dir", "mc", "admin"]).args(arguments.split(' ')).output().unwrap()
    }

    fn ok(&self, arguments: &str) {
        let output = self.run(arguments);
        assert!(output.status.success(), "{arguments}: {}", said(&output));
    }

    fn accepts_user_policy(&self, policy: &Value) -> bool {
        std::fs::write(self.home.join("policy.json"), policy.to_string()).unwrap();
        self.run("policy create minio generated policy.json").status.success()
    }
}

/// A request that only MinIO allows.
struct Refusal<'a> {
    statements: &'a [Statement],
    is_signed: bool,
    probe: Probe,
}

impl Refusal<'_> {
    fn has_action(&self, action: &str) -> bool {
        self.statements.iter().any(|statement| statement.actions.contains(&action))
    }

    fn has_resource(&self, resource: &str) -> bool {
        self.statements.iter().any(|statement| statement.resources.contains(&resource))
    }

    fn has_operator(&self, operator: &str) -> bool {
        let mut conditions = self.statements.iter().filter_map(|statement| statement.condition.as_ref());
        conditions.any(|condition| condition.get(operator).is_some())
    }

    /// The subject of the row in the manual's table that explains it.
    fn subject(&self) -> Option<&'static str> {
        use Operation::*;
        let Probe { operation, version, directory, referer, .. } = self.probe;
        let is_download = matches!(operation, Get | Head | CopyFrom | Attributes);
        let is_on_bucket = matches!(operation, List | ListVersions | ListUploads | Location);
        let needs_own_action = version == Version::Old
            || (matches!(operation, PutTags | Attributes) && version == Version::Current);

        let rows = [
            ("A request with a version id", needs_own_action),
            ("Listing versions", operation == ListVersions),
            ("`s3:GetObjectVersion`", is_download && self.has_action("s3:GetObjectVersion")),
            ("`BUCKET/*` in a user's policy", is_on_bucket && self.is_signed && self.has_resource("box/*")),
            (
                "Escapes such as `${$}`",
                !is_on_bucket && directory == "$x" && self.has_resource("box/${$}x/*"),
            ),
            ("`Null` on `aws:Referer`", referer.is_none() && self.has_operator("Null")),
        ];
        rows.into_iter().find_map(|(subject, applies)| applies.then_some(subject))
    }
}

fn document(statements: &[Statement], principal: Option<&str>) -> Value {
    let statements = Vec::from_iter(statements.iter().map(|statement| statement.to_json(principal)));
    json!({"Version": "2012-10-17", "Statement": statements})
}

fn setting(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect(name))
}

#[test]
#[allow(clippy::disallowed_methods, reason = "as a client would")]
fn policies_allow_nothing_that_minio_denies_and_deny_more_only_where_the_manual_says() {
    let mut rig = S3Rig::on(small_cluster(), 1, false);
    rig.cluster.ok(&["s3", "set", "main", "--policy-dialect", "minio"]);
    // MinIO believes X-Forwarded-For from everybody.
    rig.restart_with(0, "--s3-trusted-proxy", Path::new("127.0.0.0/8"));
    let key = rig.add_key(USER);
    let here = Server::fill(rig.address(0), rig.key.clone(), key.clone());

    let user = User::of(&rig);
    let address = support_os::ports::free_ports(1).unwrap()[0];
    let mut process = user.start(&format!("be_minio {address}"));
    wait_until("MinIO", || {
        assert!(!process.passes_within(Duration::ZERO));
        TcpStream::connect(address).is_ok()
            && S3 { address, key: None }.get("/minio/health/cluster").send().status == 200
    });

    let admin = MinioAdmin { address, home: user.home.path().to_owned() };
    admin.ok(&format!("user add minio {USER} {}", key.secret));
    assert!(admin.accepts_user_policy(&document(&[Statement::allow_all()], None)));
    admin.ok(&format!("policy attach minio generated --user {USER}"));
    let root = AccessKey { id: "OLDKEY".into(), secret: "old-secret".into(), ..AccessKey::default() };
    let minio = Server::fill(address, root, AccessKey { id: USER.into(), ..key });

    let seed = setting("POLICY_SEED").unwrap_or_else(|| support_os::random_u128().unwrap() as u64);
    let rounds = setting("POLICY_ROUNDS").unwrap_or(ROUNDS);
    let mut generator = Generator::new(seed);
    let mut counts = BTreeMap::<&str, u64>::new();
    let mut unexplained = Vec::new();

    for round in 0..rounds {
        let is_signed = round % 4 == 0;
        let statements = generator.statements(is_signed);
        let policy = document(&statements, Some(if is_signed { USER } else { "*" }));
        let is_accepted_there = if is_signed {
            minio.owner.delete("/box?policy").ok();
            admin.accepts_user_policy(&document(&statements, None))
        } else {
            minio.accepts_bucket_policy(&policy)
        };

        if !is_accepted_there {
            *counts.entry("policies that MinIO refuses").or_default() += 1;
            continue;
        }
        if !here.accepts_bucket_policy(&policy) {
            unexplained.push(format!("refused here: {policy}"));
            continue;
        }

        for _ in 0..REQUESTS_PER_POLICY {
            let probe = Probe::draw(&mut generator);
            let is_allowed_here = here.allows(is_signed, probe);
            let outcome = match (is_allowed_here, minio.allows(is_signed, probe)) {
                (true, true) => Some("allowed by both"),
                (false, false) => Some("denied by both"),
                (true, false) => None,
                (false, true) => {
                    let subject = Refusal { statements: &statements, is_signed, probe }.subject();
                    subject.filter(|subject| MANUAL.contains(&format!("\n| {subject} |")))
                }
            };

            match outcome {
                Some(outcome) => *counts.entry(outcome).or_default() += 1,
                None => unexplained.push(format!("allowed here: {is_allowed_here}, {probe:?}, {policy}")),
            }
        }
    }

    println!("POLICY_SEED={seed}: {counts:#?}");
    assert!(unexplained.is_empty(), "POLICY_SEED={seed}:\n{}", unexplained.join("\n"));
    for outcome in ["allowed by both", "denied by both"] {
        assert!(counts[outcome] > 4 * rounds, "too few requests are {outcome}");
    }
}
