//! `drystone report`: what it has, what it never has, and that it ends.

use base64::Engine;
use base64::prelude::{BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD};
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use testbed_system::api::{ApiServer, Client};
use testbed_system::hosts::{Host, assert_says, isolated, run};
use testbed_system::{said, use_short_leases, wait_until};

/// A `journalctl` whose node has logged the file `journal`.
const JOURNAL: &str = r#"[ "$2" != drystone ] || exec tac journal"#;

/// Returns the report and the titles of the sections that it lacks. `journalctl` is that script.
fn report(host: &Host, journalctl: &str, flags: &str) -> (String, Vec<String>) {
    std::fs::write(host.path("journalctl"), format!("#!/bin/sh\n{journalctl}\n")).unwrap();
    run(&format!("chmod +x {}", host.path("journalctl").display()));

    let mut command = host.command(&format!("--json report report.txt --overwrite {flags}"));
    let output = command.env("PATH", format!("{}:/usr/bin:/bin", host.path("").display())).output().unwrap();
    assert!(output.status.success(), "{}", said(&output));

    let reply: Value = serde_json::from_slice(&output.stdout).unwrap();
    let missing =
        reply["missing"].as_array().unwrap().iter().map(|one| one["section"].as_str().unwrap().to_owned());
    (host.text("report.txt"), missing.collect())
}

#[track_caller]
fn section<'a>(report: &'a str, title: &str) -> &'a str {
    let (_, rest) =
        report.split_once(&format!("\n== {title} ==\n")).unwrap_or_else(|| panic!("no {title}: {report}"));
    rest.split("\n== ").next().unwrap()
}

/// A secret as text, and its bytes as hexadecimal digits, as a list of numbers, and in Base64 at each alignment.
fn encodings(secret: &str) -> Vec<String> {
    let decoded =
        [hex::decode(secret).ok(), BASE64_STANDARD_NO_PAD.decode(secret.trim_end_matches('=')).ok()];
    let mut all = vec![secret.to_owned(), secret.replace(' ', "%20")];

    for bytes in decoded.into_iter().flatten().chain([secret.as_bytes().to_vec()]) {
        all.extend([
            hex::encode(&bytes),
            hex::encode_upper(&bytes),
            format!("{bytes:?}")[1..].replace(']', ""),
        ]);
        for skipped in 0..3 {
            let groups = &bytes[skipped..][..(bytes.len() - skipped) / 3 * 3];
            all.extend([BASE64_STANDARD_NO_PAD.encode(groups), BASE64_URL_SAFE_NO_PAD.encode(groups)]);
        }
    }
    all
}

/// The long words of a text, which are the secret parts of keys, tokens and their files.
fn long_words(text: &str) -> Vec<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '+' && c != '/');
    let words = Vec::from_iter(words.filter(|word| word.len() >= 40).map(str::to_owned));
    assert!(!words.is_empty(), "{text}");
    words
}

#[test]
fn a_report_has_none_of_the_secrets_of_its_cluster_even_if_they_were_logged() {
    isolated(|| {
        let mut host = Host::new(1);
        let path = |host: &Host, name: &str| host.path(name).display().to_string();
        let metrics_token = "chosen.by.a.person.for.prometheus";
        std::fs::write(host.path("token"), metrics_token).unwrap();
        let token_flag = format!("--set metrics_token_file='{}'", path(&host, "token"));
        let join_token = host.create(&format!("--closed --disk a {token_flag}"));
        host.edit("[node]", "# the password of the BMC is swordfish-1985\n[node]");
        host.start();

        let cert = path(&host, "tls.crt");
        let key = path(&host, "tls.key");
        run(&format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s -keyout {key} -out {cert}"
        ));
        host.ok("s3 master-key create master.key");
        let mut serve = host.command(
            "-vv serve --s3-threads 1 --s3-cert tls.crt --s3-cert-key tls.key --s3-master-key master.key",
        );
        serve
            .stderr(std::fs::File::options().append(true).create(true).open(host.path("serve.log")).unwrap());
        let service = ApiServer::start(serve);

        host.ok("pool create p --copies 1 --pgs 4");
        host.ok("status --wait-clean 1m");
        host.ok("key create boss --role admin --output boss.key");
        host.ok("key create acme --tenant --quota 1GiB --output acme.key");
        host.ok("s3 create main --user anna --bucket photos");
        host.ok("s3 bucket set photos --encryption on --master-key master.key");
        host.ok("fs create home --export 127.0.0.1");
        let access_key = host.json("s3 key create bob");

        let (content, file_name, object_name) =
            ("the merger is on Friday", "salaries-2031.ods", "diagnosis-of-carol.pdf");
        std::fs::write(host.path("data"), content).unwrap();
        host.ok(&format!("s3 object put data photos {object_name} --master-key master.key"));
        host.ok("image import data vm1 --size 1M");
        wait_until("the export", || {
            let target = format!("nfs://127.0.0.1/home/{file_name}");
            Command::new("nfs-cp").args([path(&host, "data"), target]).output().unwrap().status.success()
        });
        wait_until("a refusal that names the object", || {
            Command::new("curl")
                .args(["-sk", "--noproxy", "*", &format!("https://127.0.0.1:9000/photos/{object_name}")])
                .output()
                .unwrap();
            host.text("serve.log").contains(object_name)
        });

        let link = host.ok(&format!("console --api {}", service.address));
        let ticket = link.split_once("#login=").unwrap().1.split_whitespace().next().unwrap();
        let anybody = Client { address: service.address, key: String::new() };
        let session = anybody.post("session/login", json!({ "token": ticket })).ok()["session"]
            .as_str()
            .unwrap()
            .to_owned();

        // The services log none of these, so the test does.
        let mut secrets = vec![metrics_token.to_owned(), session];
        secrets
            .extend(["access_key", "secret_key"].map(|field| access_key[field].as_str().unwrap().to_owned()));
        let files =
            ["var/secret", "boss.key", "acme.key", "master.key", "tls.key"].map(|name| host.text(name));
        let mut journal = String::from_iter(
            secrets.iter().chain([&join_token]).map(|secret| format!("refused {secret} at once\n")),
        );
        journal += &files.join("\n");
        journal += &format!(
            "\nopen {link}\nlost path=\"/{file_name}\" inode=7\naltered key=\"{object_name}\"\nthe last line\n"
        );
        std::fs::write(host.path("journal"), &journal).unwrap();

        secrets.extend(files.iter().chain([&join_token]).flat_map(|text| long_words(text)));
        secrets.extend([ticket, content, file_name, object_name, "swordfish-1985"].map(str::to_owned));

        let (text, missing) = report(&host, JOURNAL, "--log serve.log --log log --timeout 2m");
        assert_eq!(missing, [""; 0], "{text}");
        for secret in secrets.iter().flat_map(|secret| encodings(secret)) {
            assert!(
                !text.contains(&secret),
                "{secret} is in: {:?}",
                text.lines().find(|line| line.contains(&secret))
            );
        }

        let version = format!("\"version\":\"{}", env!("CARGO_PKG_VERSION"));
        for (title, words) in [
            ("cluster", host.config().cluster.id.unwrap().to_string().as_str()),
            ("nodes and their versions", version.as_str()),
            ("services and their versions", version.as_str()),
            ("layout", "host h1"),
            ("pools", "\"pg_count\":4"),
            ("settings", "nearfull 85%"),
            ("node.toml", "node.cores = 1"),
            ("this node's metrics", "drystone_"),
            ("journal of drystone", "inode=7\naltered key=\"[redacted]\"\nthe last line"),
            ("log of serve.log", "leading fs/home"),
        ] {
            assert_says(section(&text, title), words);
        }
        assert_eq!(host.path("report.txt").metadata().unwrap().permissions().mode() & 0o777, 0o600);
        host.refuses("report report.txt", "--overwrite");

        // Without a key it has what the host knows, and says why it has no more.
        let (text, missing) = report(&host, JOURNAL, "--key-file none --timeout 2m");
        assert!(
            missing.contains(&"problems".to_owned()) && !missing.contains(&"node.toml".to_owned()),
            "{missing:?}"
        );
        assert_says(section(&text, "missing"), "key");
    });
}

#[test]
fn a_report_of_a_broken_cluster_ends_and_is_bounded() {
    use_short_leases();
    isolated(|| {
        let ([first, mut second, mut third], _) = Host::cluster([512; 3]);
        first.ok("pool create p --pgs 4");
        first.ok("status --wait-clean 1m");
        third.kill();

        let flood = "[ \"$2\" != drystone ] || { echo newest; exec yes an older line; }";
        wait_until("the problem", || {
            let (text, missing) = report(&first, flood, "--timeout 2m");
            missing.is_empty() && section(&text, "problems").contains("\"kind\":\"node_down\"")
        });
        let text = first.text("report.txt");
        assert_says(section(&text, "links between nodes"), "\"node\":3");
        let journal = section(&text, "journal of drystone");
        assert!(journal.starts_with("[earlier lines are left out]\n") && journal.ends_with("line\nnewest\n"));
        assert!(text.len() < 2 << 20, "{}", text.len());

        second.kill();
        let log = "2001-01-01T00:00:00.000000Z  WARN too old\n2999-01-01T00:00:00.000000Z  WARN recent\n";
        std::fs::write(first.path("own.log"), log).unwrap();

        // On a busy machine, what could have answered may miss so short a timeout, too.
        let expected = [
            "\nproblems: cannot",
            "\njournal of drystone: no answer within --timeout",
            "\nlog of absent.log: cannot read",
            "\"peer\":\"127.0.0.2:7700\"",
            "== log of own.log ==\n2999-01-01T00:00:00.000000Z  WARN recent\n",
        ];
        wait_until("a report without the cluster, and with the node", || {
            let (text, _) = report(&first, "exec sleep 3600", "--timeout 2s --log own.log --log absent.log");
            expected.iter().all(|words| text.contains(words))
        });
    });
}
