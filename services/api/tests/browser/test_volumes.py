"""File systems and stores are managed from the page, under names that look like markup."""

import shlex
import subprocess

import pytest
from playwright.sync_api import expect

from browser import act, button, confirm, open_dialog, region, snippet, upload, visit
from rig import MARKUP, PATIENCE_S, fetch, until

MIB = 1 << 20


def test_a_new_file_system_shows_how_it_is_mounted(page, cluster):
    name = f"new{MARKUP}"
    visit(page, "file-systems")
    act(page, "Create file system", "fs create", name=name, pool="ssd", quota="8M", networks="127.0.0.0/8")
    info = cluster.call("fs info", name)
    assert info["quota_bytes"] == 8 * MIB
    assert snippet(page, "By NFS 4.1") == info["mount"]["nfs4"]
    assert shlex.split(snippet(page, "By FUSE, on a host with Drystone")) == ["drystone", "fs", "mount", name, "/mnt"]


@pytest.mark.nightly
def test_the_export_of_a_missing_directory_leaves_the_others_usable(page, cluster):
    def listing():
        url = f"nfs://{cluster.net}.1/partial?nfsport=12049&mountport=12049"
        return subprocess.run(["nfs-ls", url], capture_output=True, text=True, timeout=PATIENCE_S)

    cluster.call("fs create partial -p ssd --export 127.0.0.0/8 --any-port")
    until(lambda: listing().returncode == 0)
    visit(page, "file-system", name="partial")
    act(page, "Add export", "fs export", to="127.0.0.0/8", directory="/later", any_port="on")
    expect(region(page, "Exports")).to_contain_text("/later")
    assert (listing().returncode, listing().stderr) == (0, "")


@pytest.mark.nightly
def test_exports_and_quotas_of_a_file_system(page, cluster):
    def exports():
        return [(each["to"], each["read_only"], each["any_port"]) for each in cluster.call("fs info", name)["exports"]]

    def quotas():
        every = cluster.call("fs quota ls", name)
        return {each["path"] or each["id"]: (each["quota_bytes"], each["quota_files"]) for each in every}

    name = f"shared{MARKUP}"
    cluster.call("fs create -p ssd --quota 1234567", name)
    quota = cluster.call("fs info", name)["quota_bytes"]
    visit(page, "file-system", name=name)
    act(page, "Add export", "fs export", to="127.1.0.0/24, 127.2.0.0/24", read_only="on")
    act(page, "Edit export to 127.1.0.0/24", "fs export", any_port="on")
    act(page, "Remove export to 127.2.0.0/24", "fs unexport")
    assert exports() == [("127.1.0.0/24", True, True)]

    act(page, "Add export", "fs export", to="127.3.0.0/24", directory="/<i>")
    assert "/<i>" in snippet(page, "Only /<i>, by NFS 4.1")
    act(page, "Remove export to 127.3.0.0/24 for /<i>", "fs unexport")

    act(page, f"Quota of {name}", "fs set", max_files="50")
    info = cluster.call("fs info", name)
    assert (info["quota_bytes"], info["quota_files"], info["directories"]) == (quota, 50, [])

    act(page, "Add quota", "fs quota set", kind="user", id="1000", bytes="1M", files="9")
    act(page, "Edit quota of user 1000", "fs quota set", bytes="")
    assert quotas()[1000] == (None, 9)
    expect(open_dialog(page, "Add quota", path="/<i>", bytes="1M").locator(".notice.error")).to_contain_text("<i>")


@pytest.mark.nightly
@pytest.mark.refused
@pytest.mark.parametrize("kind", ["fs", "s3"])
def test_a_volume_is_cloned_rolled_back_and_restored(page, cluster, kind):
    def states():
        return {each["name"]: each["state"] for each in cluster.call(f"{kind} ls")}

    name = f"past{MARKUP}"
    image = f"{kind}/{name}"
    cluster.call(f"{kind} create -p ssd", name)
    visit(page, "image", name=image)
    act(page, "Take snapshot", "snap create", name="one")
    act(page, f"Clone {image}@one", "image clone", name="twin<i>")
    assert "twin<i>" in states()

    dialog = open_dialog(page, f"Roll back to {image}@one")
    confirm(dialog, f"{kind} stop")
    confirm(dialog, "snap rollback", destroys=name)
    confirm(dialog, f"{kind} start")
    expect(dialog).to_be_hidden()
    # `fs start` returns before a service has taken the lead.
    until(lambda: states()[name] == "served")

    act(page, "Stop", f"{kind} stop")
    expect(page.locator("main")).to_contain_text("It is stopped")
    act(page, "Start", f"{kind} start")
    act(page, "Move to trash", "trash move")
    act(page, f"Restore {image}", "trash restore", name="restored<i>")
    assert "restored<i>" in states()
    assert name not in states()


@pytest.mark.nightly
@pytest.mark.refused
def test_a_store_from_its_creation_to_a_public_bucket(page, cluster):
    def inside(line):
        return cluster.call(f"s3 {line} --store", name)

    name = f"new{MARKUP}"
    visit(page, "stores")
    act(page, "Create store", "s3 create", name=name, pool="ssd", quota="9M")
    act(page, f"Quota of {name}", "s3 set", max_objects="70")
    act(page, "Edit endpoint", "s3 set", port="19077")
    expect(region(page, "Connect to it")).to_contain_text(":19077")
    info = cluster.call("s3 info", name)
    assert (info["quota_bytes"], info["quota_objects"]) == (9 * MIB, 70)

    # A store without users asks for one first.
    for label, user in [("Create bucket", "ann"), ("Create access key", "bob")]:
        act(page, label, "s3 key create", user=user)
        key, secret = snippet(page, "Access key"), snippet(page, "Secret")
        assert f"AWS_SECRET_ACCESS_KEY={secret}" in shlex.split(snippet(page, "For aws, rclone and restic"))
        button(page, "Close").click()
        expect(region(page, "Access keys")).to_contain_text(key)
        expect(page.locator("body")).not_to_contain_text(secret)

    act(page, "Create bucket", "s3 bucket create", name="site", owner="ann")
    upload(page, {"index": b"hello"})
    expect(button(page, "Download index")).to_be_visible()
    url = f"http://{cluster.net}.1:19077/site/index"
    button(page, "Settings and access").click()
    act(page, "Grant access", "s3 allow", user="bob", prefix="<i>/", read_only="on")
    assert inside("bucket info site")["allowed"] == [{"user": "bob", "prefix": "<i>/", "read_only": True}]
    act(page, "Revoke access of bob to <i>/", "s3 disallow")
    act(page, "Grant access", "s3 allow", everybody="on")
    assert fetch(url) == b"hello"
    visit(page, "buckets", store=name)
    expect(page.get_by_role("row").filter(has_text="site")).to_contain_text("public")
    page.go_back()
    act(page, "Revoke access of everybody", "s3 disallow")
    expect(region(page, "Access")).to_contain_text("It is private")
    assert fetch(url) == 403

    act(page, "Edit settings", "s3 bucket set", quota="1M", owner="bob", versioning="enabled")
    info = inside("bucket info site")
    assert (info["quota_bytes"], info["owner"], info["versioning"]) == (MIB, "bob", "enabled")
    act(page, "Remove bucket", "s3 bucket rm", destroys="site", with_objects="on")
    assert inside("bucket ls") == []
    visit(page, "store", name=name)
    act(page, f"Remove {key}", "s3 key rm", destroys="bob")
    assert [each["user"] for each in inside("key ls")] == ["ann"]
