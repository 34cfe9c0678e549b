"""Old versions, deleted objects and deleted folders come back."""

import re

import pytest
from playwright.sync_api import expect

from browser import act, button, confirm, open_dialog, visit
from test_objects import download, open_bucket


def versions(page, verb, key):
    """The buttons of a key's versions, the newest first."""
    return page.get_by_role("button", name=re.compile(f"^{verb} {key}, version"))


@pytest.fixture
def objects(cluster, store, tmp_path):
    """Runs `s3 object`. With `data`, that is the file to upload."""

    def call(verb, *words, data=None):
        if data is not None:
            (tmp_path / "data").write_text(data)
            words = (tmp_path / "data", *words)
        return cluster.text("s3", "object", verb, *words, "--store", store, *([] if verb == "ls" else ["--yes"]))

    return call


def test_an_old_version_an_object_and_a_folder_come_back_by_one_button(page, cluster, store, objects):
    open_bucket(page, cluster, store, "undo", "--versioning=enabled")
    for key, data in [
        ("<i>", "first"),
        ("<i>", "second"),
        ("gone", "x"),
        ("old/a", "a"),
        ("old/in/b", "b"),
        ("up/c", "c"),
    ]:
        objects("put", "undo", key, data=data)
    objects("rm", "undo", "gone", "old/", "--recursive")

    page.get_by_label("Versions").select_option("all")
    expect(button(page, "Restore old/")).to_be_visible()
    expect(button(page, "Restore up/")).to_have_count(0)
    expect(versions(page, "Restore", "<i>")).to_have_count(1)
    expect(versions(page, "Delete", "gone")).to_have_count(1)

    act(page, versions(page, "Restore", "<i>").get_attribute("aria-label"), "s3 object restore")
    expect(versions(page, "Download", "<i>")).to_have_count(3)
    act(page, "Restore gone", "s3 object restore")
    act(page, "Restore old/", "s3 object restore")
    expect(page.get_by_role("status")).to_contain_text("2 objects restored")
    expect(button(page, "Restore all deleted")).to_have_count(0)

    page.get_by_label("Versions").select_option("")
    expect(page.locator("td.name")).to_have_text(["old/", "up/", "<i>", "gone"])
    assert download(page, button(page, "Download <i>")).path().read_text() == "first"
    assert objects("get", "undo", "old/in/b", "-") == "b"


@pytest.mark.nightly
def test_a_folder_of_several_pages_comes_back(page, cluster, store, objects, tmp_path):
    """With their markers, these are more versions than the leader lists at once."""
    (tmp_path / "big").mkdir()
    for number in range(501):
        (tmp_path / "big" / f"{number:03}").touch()
    open_bucket(page, cluster, store, "large", "--versioning=enabled")
    objects("put", "large", "alive", data="x")
    with page.expect_file_chooser() as chooser:
        button(page, "Upload folder").click()
    chooser.value.set_files(tmp_path / "big")
    expect(page.get_by_role("status")).to_contain_text("Uploaded 501 files")
    act(page, "Delete big/", "s3 object rm")

    visit(page, "bucket", store=store, name="large", prefix="big/")
    page.get_by_role("link", name="Show deleted objects").click()
    expect(button(page, "Restore big/000")).to_be_visible()
    visit(page, "bucket", store=store, name="large", versions="all")
    act(page, "Restore all deleted", "s3 object restore", deleted_within="1h")
    expect(page.get_by_role("status")).to_contain_text("501 objects restored")
    assert len(cluster.call("s3 object ls large big/ --limit 1000 --store", store)["objects"]) == 501


@pytest.mark.nightly
@pytest.mark.refused
def test_a_restore_destroys_only_what_its_plan_has_named(page, cluster, store, objects):
    open_bucket(page, cluster, store, "paused", "--versioning=enabled")
    objects("put", "paused", "a", data="first")
    objects("put", "paused", "a", data="second")
    page.get_by_label("Versions").select_option("all")
    label = versions(page, "Restore", "a").get_attribute("aria-label")
    dialog = open_dialog(page, label)
    expect(dialog).to_contain_text("all other versions stay")

    cluster.call("s3 bucket set paused --versioning suspended --store", store)
    objects("put", "paused", "a", data="third")
    confirm(dialog, "s3 object restore")
    expect(dialog.locator(".grave")).to_contain_text("(5B) is destroyed")
    assert objects("get", "paused", "a", "-") == "third"

    page.reload()
    act(page, label, "s3 object restore", destroys="replace")
    assert objects("get", "paused", "a", "-") == "first"
