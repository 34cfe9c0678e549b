"""An administrator manages keys, and a tenant sees what is its own."""

import subprocess

import pytest
from playwright.sync_api import expect

from browser import TENANT_LISTS, act, button, log_in, open_dialog, region, snippet, visit
from rig import MARKUP, CommandError


def offered(page):
    """The buttons of a view that lead to changes."""
    return page.locator("main button[data-key]")


def test_a_tenant_sees_its_quota_and_only_its_actions(tab, cluster):
    (cluster.folder / "data").write_bytes(b"x" * (2 << 20))
    cluster.call("image import --pool ssd", cluster.folder / "data", "own<i>")
    for line in ("image create template -p ssd -s 1M", "snap create template@v1"):
        cluster.call(line)
    log_in(tab, cluster.link(cluster.key("tenant", "--image=own*", "--also-read=template", "--quota=10M")))
    expect(region(tab, "Your usage")).to_contain_text("2 MiB of 10 MiB")
    expect(tab.locator(".who")).to_contain_text("tenant")
    expect(tab.get_by_role("navigation").get_by_role("link")).to_have_count(len(TENANT_LISTS))

    visit(tab, "images")
    expect(tab.get_by_role("table").get_by_role("link")).to_have_text(["own<i>", "template"])
    expect(tab.locator("td[data-title=Used]").first).to_have_text("2 MiB")
    for view, params, labels in [
        ("image", {"name": "own<i>"}, ["Resize", "Move to trash", "Edit", "Take snapshot"]),
        ("image", {"name": "template"}, ["Clone"]),
        ("file-systems", {}, []),
        ("pools", {}, []),
    ]:
        visit(tab, view, **params)
        expect(offered(tab)).to_have_text(labels)


@pytest.mark.refused
def test_a_suspended_tenant_has_closed_disks_and_a_plain_refusal(page, cluster):
    key = cluster.key("owing", "--tenant").read_text().strip()
    cluster.call("image create owing.vm -p ssd -s 1M")
    visit(page, "image", name="owing.vm")
    expect(region(page, "Attach it")).to_be_visible()

    cluster.call("key edit owing --suspend --yes")
    expect(region(page, "Image").locator(".badge")).to_have_text("closed")
    expect(region(page, "Attach it")).to_have_count(0)
    visit(page, "images", search="owing")
    expect(page.get_by_role("table").locator(".badge")).to_have_text("closed")

    button(page, "Log out").click()
    middle = len(key) * 3 // 4
    mistyped = key[:middle] + ("a" if key[middle] != "a" else "b") + key[middle + 1 :]
    for each, words in [(key, "mistyped or suspended"), (key[:-1], "that is not a key"), (mistyped, "mistyped")]:
        page.get_by_label("Or give a key").fill(each)
        with page.expect_response("**/session/login") as answer:
            page.keyboard.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text(words)
        assert cluster.net not in answer.value.text()


@pytest.mark.nightly
def test_the_page_follows_a_tenants_quota_and_rights(tab, cluster, store):
    cluster.call("image create rented -p ssd -s 1M")
    cluster.call("s3 bucket create rented --owner ann --store", store)
    log_in(tab, cluster.link(cluster.key("renter", "--image=rent*", "--image=s3/main*", "--max-images=1")))
    expect(region(tab, "Your usage")).to_contain_text("The quota is reached for images")
    visit(tab, "images")
    expect(open_dialog(tab, "Create image", name="rent2").locator(".notice.error")).to_contain_text("quota")
    tab.keyboard.press("Escape")

    cluster.call("key edit renter --role client")
    expect(offered(tab)).to_have_count(0)
    visit(tab, "image", name="rented")
    expect(offered(tab)).to_have_count(0)
    visit(tab, "store", name=store)
    expect(offered(tab)).to_have_text(["Create access key", "Remove", "Create bucket"])

    cluster.call("key edit renter --read-only")
    tab.reload()
    tab.get_by_role("link", name="rented").click()
    expect(region(tab, "Objects")).to_contain_text("No objects")
    expect(offered(tab)).to_have_count(0)


@pytest.mark.nightly
def test_a_key_from_a_name_alone_is_a_tenants(page, cluster):
    visit(page, "keys")
    act(page, "Create key", "key create", name="acme")
    button(page, "Close").click()
    act(page, "Edit rights", "key edit", read_only="on")

    key = next(key for key in cluster.call("key ls") if key["name"] == "acme")
    assert (key["tenant"], key["read_only"]) == (True, True)
    assert key["images"] == ["acme.*", "fs/acme.*", "s3/acme.*"]


@pytest.mark.nightly
def test_a_key_from_its_creation_to_its_removal(page, cluster, tmp_path):
    def save_key():
        subprocess.run(["sh", "-ec", snippet(page, "Save it on the client's host")], cwd=tmp_path, check=True)
        button(page, "Close").click()

    def works():
        try:
            cluster.call("image ls --key-file", tmp_path / f"{name}.key")
        except CommandError:
            return False
        return True

    def listed():
        return next(key for key in cluster.call("key ls") if key["name"] == name)

    name = "anna"
    visit(page, "keys")
    patterns = f"a{MARKUP}, *\nfs/anna"
    act(page, "Create key", "key create", name=name, tenant="", images=patterns, pools="ssd", quota="10 gb")
    save_key()
    assert works()

    expect(open_dialog(page, "Edit rights", images="").locator(".grave").first).to_be_visible()
    page.keyboard.press("Escape")
    act(page, "Edit rights", "key edit", read_only="on", also_read="<i>")
    rights = [listed()[field] for field in ("images", "pools", "also_read", "read_only")]
    assert rights == [[f"a{MARKUP}, *", "fs/anna"], ["ssd"], ["<i>"], True]
    expect(region(page, "Key")).to_contain_text("<i>")
    act(page, "Edit rights", "key edit", read_only="")

    expect(open_dialog(page, f"Quota of key {name}", quota="0").locator(".notice.error")).to_be_visible()
    page.keyboard.press("Escape")
    act(page, f"Quota of key {name}", "key edit", quota="", max_snapshots="5")
    act(page, f"Limits of key {name}", "key edit", bandwidth="5M")
    expect(region(page, "Usage")).to_contain_text("5 MiB/s")
    quota = cluster.call("usage --key", name)["keys"][0]["quota"]
    assert (quota["bytes"], quota["snapshots"]) == (None, 5)

    act(page, "Suspend", "key edit")
    assert not works()
    act(page, "Resume", "key edit")
    act(page, "Rotate secret", "key rotate")
    save_key()
    act(page, "Revoke old secrets", "key rotate", destroys=name)
    assert len(listed()["secrets"]) == 1
    assert works()

    cluster.call("fs create anna -p ssd --export 127.9.0.0/24")
    act(page, "Remove", "key rm", destroys=name, revoke="on", force="on")
    assert not works()
    assert cluster.call("fs info anna")["exports"] == []
