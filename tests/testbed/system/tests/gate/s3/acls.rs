//! The canned ACLs `private` and `public-read`.

use testbed_system::s3::http_client::*;

const PUBLIC: [(&str, &str); 1] = [("x-amz-acl", "public-read")];

fn ownership(name: &str) -> String {
    format!("<OwnershipControls><Rule><ObjectOwnership>{name}</ObjectOwnership></Rule></OwnershipControls>")
}

#[test]
fn public_read_is_accepted_where_the_policy_says_the_same_and_outlasts_nothing() {
    let (rig, s3) = start(1);
    let anybody = S3::new(&rig, 0, None);
    rig.cluster.ok(&["s3", "allow", "box/web/", "--public"]);

    s3.put("/box/web/k").with_all(&PUBLIC).body("x").ok();
    assert_eq!(s3.put("/box/k").with_all(&PUBLIC).code(), "AccessControlListNotSupported");
    assert_eq!(s3.put("/box?acl").with_all(&PUBLIC).code(), "AccessControlListNotSupported");

    rig.cluster.ok(&["s3", "disallow", "box/web/", "--public"]);
    rig.cluster.ok(&["s3", "bucket", "set", "box", "--acls", "on"]);
    assert_eq!(anybody.get("/box/web/k").code(), "AccessDenied");
}

#[test]
fn public_read_opens_one_object_while_the_owner_has_acls_on() {
    let (rig, s3) = start(1);
    let anybody = S3::new(&rig, 0, None);
    let is_public = |key: &str| anybody.get(&format!("/box/{key}")).code() == "200";
    s3.put("/box?ownershipControls").body(ownership("BucketOwnerPreferred")).ok();

    s3.put("/box/public").with_all(&PUBLIC).body("x").ok();
    s3.put("/box/private").body("x").ok();
    s3.upload("/box/parts", &PUBLIC, &[b"x"]);
    s3.copy("/box/public", "/box/copy").ok();
    assert_eq!(["public", "private", "parts", "copy"].map(is_public), [true, false, true, false]);
    assert_eq!(s3.get("/box/public?acl").ok().all("Permission"), ["READ", "FULL_CONTROL"]);

    // It gives nothing else.
    for request in [
        anybody.get("/box"),
        anybody.get("/box/public?acl"),
        anybody.put("/box/public"),
        anybody.get("/box/none"),
    ] {
        assert_eq!(request.code(), "AccessDenied");
    }
    assert_eq!(
        s3.put("/box/k").with("x-amz-acl", "public-read-write").code(),
        "AccessControlListNotSupported"
    );

    // A writer cannot publish without that right.
    let guest = S3::new(&rig, 0, Some(&rig.add_key("guest")));
    rig.cluster.ok(&["s3", "allow", "box", "--to", "guest"]);
    assert_eq!(guest.put("/box/k").with_all(&PUBLIC).code(), "AccessDenied");

    s3.put("/box/private?acl").with_all(&PUBLIC).ok();
    s3.put("/box/parts?acl").with("x-amz-acl", "private").ok();
    assert_eq!(["private", "parts"].map(is_public), [true, false]);

    let block = "<PublicAccessBlockConfiguration><IgnorePublicAcls>true</IgnorePublicAcls></PublicAccessBlockConfiguration>";
    s3.put("/box?publicAccessBlock").body(block).ok();
    assert!(!is_public("public"));
    s3.delete("/box?publicAccessBlock").ok();
    assert!(is_public("public"));
    s3.put("/box?ownershipControls").body(ownership("BucketOwnerEnforced")).ok();
    assert!(!is_public("public"));
}

#[test]
fn a_public_object_that_is_deleted_is_not_public_by_its_version_id() {
    let (rig, s3) = start(1);
    rig.cluster.ok(&["s3", "bucket", "set", "box", "--acls", "on", "--versioning", "enabled"]);
    let put = s3.put("/box/k").with_all(&PUBLIC).body("x").ok();
    s3.delete("/box/k").ok();

    let version = format!("/box/k?versionId={}", put.header("x-amz-version-id"));
    s3.get(&version).ok();
    assert_eq!(S3::new(&rig, 0, None).get(&version).code(), "AccessDenied");
}

#[test]
fn a_bucket_that_is_created_public_can_be_listed_and_an_existing_one_stays_private() {
    let (rig, s3) = start(1);
    let anybody = S3::new(&rig, 0, None);

    assert_eq!(s3.put("/box").with_all(&PUBLIC).code(), "BucketAlreadyOwnedByYou");
    assert_eq!(anybody.get("/box").code(), "AccessDenied");

    s3.put("/site").with_all(&PUBLIC).ok();
    s3.put("/site/k").body("x").ok();
    assert_eq!(anybody.get("/site").ok().all("Key"), ["k"]);
    assert_eq!(anybody.get("/site/k").code(), "AccessDenied");
    s3.put("/site?acl").with("x-amz-acl", "private").ok();
    assert_eq!(anybody.get("/site").code(), "AccessDenied");
}
