//! Keys from STS's `AssumeRole`.

use s3_protocol::AccessKey;
use serde_json::json;
use testbed_system::s3::http_client::*;
use testbed_system::s3::rig::S3Rig;

/// A client with a temporary key.
struct Session {
    s3: S3,
    token: String,
}

fn assume_role(s3: &S3, parameters: &str) -> Request {
    s3.post("/").body(format!("Action=AssumeRole&Version=2011-06-15{parameters}"))
}

impl Session {
    /// It uses the rig's last gateway.
    fn start(rig: &S3Rig, parent: &S3, statements: Option<serde_json::Value>) -> Self {
        let policy =
            statements.map(|all| format!("&Policy={}", escape(&json!({ "Statement": all }).to_string(), "")));
        let reply = assume_role(parent, &policy.unwrap_or_default()).ok();

        let [id, secret, token] =
            ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|name| reply.all(name).remove(0));
        let key = AccessKey { id, secret, ..AccessKey::default() };
        Self { s3: S3::new(rig, rig.services.len() - 1, Some(&key)), token }
    }

    fn code(&self, method: &str, target: &str) -> String {
        self.s3.request(method, target).with("x-amz-security-token", &self.token).code()
    }
}

#[test]
fn a_temporary_key_has_only_what_its_policy_and_its_parent_both_allow() {
    let (rig, s3) = start(2);
    let other = S3::new(&rig, 0, Some(&rig.add_key("other")));
    other.put("/theirs").ok();
    other.put("/theirs/k").ok();
    for target in ["/box/%E8%A1%A8/k", "/box/secret"] {
        s3.put(target).body("x").ok();
    }

    let statements = json!([
        { "Effect": "Allow", "Action": ["s3:GetObject", "s3:PutObject", "kms:Decrypt"], "Resource": ["arn:aws:s3:::box/表/*", "arn:aws:s3:::theirs/*"] },
    ]);
    let narrow = Session::start(&rig, &s3, Some(statements));
    assert_eq!(
        [narrow.code("GET", "/box/%E8%A1%A8/k"), narrow.code("PUT", "/box/%E8%A1%A8/new")],
        ["200"; 2]
    );
    for line in [
        "GET /box/secret",
        "PUT /box/secret",
        "DELETE /box/%E8%A1%A8/k",
        "GET /theirs/k",
        "GET /box",
        "GET /",
        "PUT /new",
        "DELETE /box",
        "GET /box?policy",
        "DELETE /box?policy",
        "POST /box/secret?uploads",
    ] {
        let (method, target) = line.split_once(' ').unwrap();
        assert_eq!(narrow.code(method, target), "AccessDenied", "{line}");
    }
    let copy =
        narrow.s3.copy("/box/secret", "/box/%E8%A1%A8/copy").with("x-amz-security-token", &narrow.token);
    assert_eq!(copy.code(), "AccessDenied");

    let whole = Session::start(&rig, &s3, None);
    assert_eq!([whole.code("GET", "/box/secret"), whole.code("GET", "/theirs/k")], ["200", "AccessDenied"]);
    let presigned = whole.s3.get(&format!("/box/secret?X-Amz-Security-Token={}", whole.token)).presign(60);
    S3::new(&rig, 1, None).get(&presigned).ok();

    // No key gets the rights of another token, or a new lease of life.
    assert_eq!(
        narrow.s3.get("/box/secret").with("x-amz-security-token", &whole.token).code(),
        "InvalidToken"
    );
    assert_eq!(narrow.s3.get("/box/secret").code(), "InvalidAccessKeyId");
    assert_eq!(
        assume_role(&narrow.s3, "").with("x-amz-security-token", &narrow.token).code(),
        "AccessDenied"
    );

    rig.cluster.ok(&["s3", "key", "rm", &rig.key.id, "--yes"]);
    assert_eq!(whole.code("GET", "/box/secret"), "InvalidAccessKeyId");
}

#[test]
fn a_new_bucket_gets_no_setting_that_the_session_could_not_give_it_later() {
    let (rig, s3) = start(1);
    let tags = "<CreateBucketConfiguration><Tags><Tag><Key>k</Key><Value>v</Value></Tag></Tags></CreateBucketConfiguration>";
    let lock = ["s3:PutBucketObjectLockConfiguration", "s3:PutBucketVersioning"];

    for (bucket, headers, body, needed) in [
        ("/locked", &[("x-amz-bucket-object-lock-enabled", "true")][..], "", &lock[..]),
        ("/public", &[("x-amz-acl", "public-read")], "", &["s3:PutBucketAcl"]),
        ("/tagged", &[], tags, &["s3:PutBucketTagging"]),
    ] {
        let create = |actions: &[&str]| {
            let actions = [actions, &["s3:CreateBucket"]].concat();
            let statement = json!({"Effect": "Allow", "Action": actions, "Resource": "arn:aws:s3:::*"});
            let Session { s3, token } = Session::start(&rig, &s3, Some(statement));
            s3.put(bucket).with_all(headers).with("x-amz-security-token", token).body(body).code()
        };
        assert_eq!(create(&needed[1..]), "AccessDenied", "{bucket}");
        assert_eq!(s3.get(bucket).code(), "NoSuchBucket");
        assert_eq!(create(needed), "200", "{bucket}");
    }
}

#[test]
fn what_cannot_be_honoured_gets_no_key() {
    let (rig, s3) = start(1);
    let large = json!({"Statement": {"Effect": "Allow", "Action": "s3:*", "Resource": format!("arn:aws:s3:::{}", "x".repeat(5000))}});

    for (parameters, code) in [
        ("&DurationSeconds=899".to_owned(), "InvalidParameterValue"),
        ("&PolicyArns.member.1.arn=readonly".to_owned(), "InvalidParameterValue"),
        ("&Policy=".to_owned(), "MalformedPolicyDocument"),
        (format!("&Policy={}", escape(&large.to_string(), "")), "PackedPolicyTooLarge"),
    ] {
        assert_eq!(assume_role(&s3, &parameters).code(), code, "{parameters:.40}");
    }
    assert_eq!(assume_role(&S3::new(&rig, 0, None), "").code(), "AccessDenied");
    assert_eq!(s3.post("/").body("Action=GetSessionToken").code(), "InvalidAction");
}
