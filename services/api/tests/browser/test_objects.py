"""Browsing a bucket."""

import random
import re

import pytest
from playwright.sync_api import expect

from browser import act, button, confirm, log_in, open_dialog, region, snippet, upload, visit
from rig import MARKUP, fetch

HOSTILE = b"<script>alert(localStorage['drystone.session'])</script>"


def open_bucket(page, cluster, store, name, *settings):
    cluster.call(f"s3 bucket create {name} --owner ann --store", store)
    if settings:
        cluster.call(f"s3 bucket set {name} --store", store, *settings)
    visit(page, "bucket", store=store, name=name)


def download(page, control):
    with page.expect_download() as started:
        control.click()
    return started.value


def test_an_object_is_uploaded_downloaded_shared_and_never_run(page, cluster, store):
    open_bucket(page, cluster, store, "pages")
    act(page, "Create folder", "s3 object put", name=MARKUP)
    expect(page.get_by_role("group", name="Path")).to_contain_text(MARKUP)
    upload(page, {f"{MARKUP} +ü.html": HOSTILE})
    key = f"{MARKUP}/{MARKUP} +ü.html"

    saved = download(page, button(page, f"Download {key}"))
    assert saved.path().read_bytes() == HOSTILE
    assert saved.suggested_filename.endswith("+ü.html")
    # Whoever is lured to the download's address gets a file, too.
    with page.expect_download():
        page.evaluate("(url) => location.assign(url)", saved.url)

    act(page, f"Share {key}", "s3 object share", expires="1h")
    link = snippet(page, "The link")
    button(page, "Close").click()
    assert not link.startswith(cluster.origin)
    assert fetch(link) == HOSTILE
    act(page, f"Delete {key}", "s3 object rm", destroys="delete")
    assert fetch(link) == 404


def test_selected_objects_and_a_folder_are_deleted(page, cluster, store):
    open_bucket(page, cluster, store, "tidy")
    names = page.locator("td.name")
    act(page, "Create folder", "s3 object put", name="old")
    expect(page.get_by_role("group", name="Path")).to_contain_text("old")
    upload(page, {"inner": b"x"})
    expect(names).to_have_text(["inner"])
    page.get_by_role("link", name="tidy").click()
    expect(names).to_have_text(["old/"])
    upload(page, {"a": b"x", "ab": b"x", "c": b"x"})
    expect(names).to_have_text(["old/", "a", "ab", "c"])

    # On a busy machine, several clicks fall into one frame.
    click_all = """(labels) => labels.forEach((label) => document.querySelector(`[aria-label="${label}"]`).click())"""
    page.evaluate(click_all, ["Select all on this page", "Select old/", "Select ab"])
    act(page, "Delete 2 selected", "s3 object rm", destroys="delete")
    expect(names).to_have_text(["old/", "ab"])
    act(page, "Delete old/", "s3 object rm", destroys="delete")
    expect(names).to_have_text(["ab"])


@pytest.mark.nightly
@pytest.mark.refused
def test_replacing_asks_first_and_old_versions_come_back(page, cluster, store):
    def buttons(verb):
        return page.get_by_role("button", name=re.compile(f"^{verb} <i>, version"))

    open_bucket(page, cluster, store, "history", "--versioning=enabled")
    first = random.randbytes(9 << 20)
    upload(page, {"<i>": first})
    expect(button(page, "Download <i>")).to_be_visible()
    upload(page, {"<i>": b"second"})
    button(page, "Replace 1 object").click()
    expect(page.get_by_role("table")).to_contain_text("6 B")
    act(page, "Delete <i>", "s3 object rm")
    expect(region(page, "Objects")).to_contain_text("No objects")
    expect(page.get_by_role("main")).to_contain_text("3 versions")

    page.get_by_label("Versions").select_option("all")
    expect(buttons("Delete")).to_have_count(2)
    assert download(page, buttons("Download").last).path().read_bytes() == first
    act(page, "Restore <i>", "s3 object restore")
    page.get_by_label("Versions").select_option("")
    assert download(page, button(page, "Download <i>")).path().read_bytes() == b"second"


@pytest.mark.nightly
def test_a_folder_is_uploaded_paged_and_searched(page, cluster, store, tmp_path):
    (tmp_path / "<i>").mkdir()
    for number in range(10, 63):
        (tmp_path / "<i>" / f"file{number}").touch()
    open_bucket(page, cluster, store, "many")
    with page.expect_file_chooser() as chooser:
        button(page, "Upload folder").click()
    chooser.value.set_files(tmp_path / "<i>")
    expect(page.get_by_role("status")).to_contain_text("Uploaded 53 files")

    names = page.locator("td.name")
    page.get_by_role("link", name="<i>/").click()
    button(page, "Next").click()
    expect(names).to_have_text(["file60", "file61", "file62"])
    page.get_by_label("Select all on this page").first.check()
    act(page, "Delete 3 selected", "s3 object rm", destroys="delete")
    expect(names).to_have_count(50)
    page.get_by_role("searchbox").fill("file2")
    expect(names).to_have_count(10)

    page.get_by_role("link", name="many").click()
    expect(names).to_have_text(["<i>/"])
    act(page, "Create folder", "s3 object put", name="empty")
    act(page, "Delete this folder", "s3 object rm")
    page.get_by_role("link", name="many").click()
    expect(names).to_have_text(["<i>/"])
    drag = "() => { const data = new DataTransfer(); data.items.add(new File(['x'], 'dropped')); return data; }"
    region(page, "Objects").dispatch_event("drop", {"dataTransfer": page.evaluate_handle(drag)})
    expect(names).to_have_text(["<i>/", "dropped"])


@pytest.mark.nightly
@pytest.mark.refused
def test_an_upload_is_refused_with_the_reason_or_cancelled(tab, cluster, store):
    log_in(tab, cluster.link(cluster.key("uploader", "--image=s3/main*")))
    open_bucket(tab, cluster, store, "tight", "--quota=1M")
    upload(tab, {"large": bytes(12 << 20), "small": b"x"})
    uploads = region(tab, "Uploads")
    expect(uploads).to_contain_text("1 of 2 files")
    expect(uploads.locator(".notice.error")).to_contain_text("quota")

    cluster.call("s3 bucket set tight --quota none --store", store)
    slow = {"offline": False, "latency": 0, "downloadThroughput": -1, "uploadThroughput": 100_000}
    network = tab.context.new_cdp_session(tab)
    network.send("Network.enable")
    network.send("Network.emulateNetworkConditions", slow)
    button(tab, "Retry 1 object").click()
    expect(uploads.get_by_role("meter")).to_have_attribute("aria-valuenow", re.compile("[1-9]"))
    button(tab, "Cancel uploads").click()
    expect(uploads).to_be_hidden()

    upload(tab, {"late": bytes(12 << 20)})
    expect(uploads.get_by_role("meter")).to_have_attribute("aria-valuenow", re.compile("[1-9]"))
    cluster.call("key rm uploader --keep-access")
    expect(tab.get_by_role("alert")).to_contain_text("1 file could not be uploaded")
    assert cluster.call("s3 bucket info tight --store", store)["objects"] == 1


@pytest.mark.refused
def test_a_bucket_that_fills_before_the_click_stays_and_gets_a_new_plan(page, cluster, store):
    open_bucket(page, cluster, store, "filling")
    button(page, "Settings and access").click()
    dialog = open_dialog(page, "Remove bucket", with_objects="on")
    expect(dialog).to_contain_text("no objects")

    cluster.call("s3 object put", __file__, "filling", "late", "--store", store)
    confirm(dialog, "s3 bucket rm", "filling")
    expect(dialog).to_contain_text("1 object")
    assert cluster.call("s3 bucket info filling --store", store)["objects"] == 1


def test_a_search_finds_a_name_however_its_accents_are_stored(page, cluster, store):
    composed, decomposed = "\u00dcbung 1", "U\u0308bung 2"
    open_bucket(page, cluster, store, "accents")
    upload(page, {composed: b"", decomposed: b"", "Uhr": b""})
    names = page.locator("td.name")
    expect(names).to_have_count(3)

    for words in (composed[:3], decomposed[:4]):
        page.get_by_role("searchbox").fill(words)
        expect(names).to_have_text([decomposed, composed])
        page.get_by_role("searchbox").fill("")
        expect(names).to_have_count(3)
