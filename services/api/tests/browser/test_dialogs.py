"""What every dialog does with a slip of the hand."""

import pytest
from playwright.sync_api import expect

from browser import act, button, open_dialog, planned, snippet, visit
from test_objects import open_bucket


def test_a_new_secret_outlasts_a_second_enter_and_going_back(page, cluster, store):
    visit(page, "stores")
    visit(page, "store", name=store)
    dialog = open_dialog(page, "Create access key", user="hasty")
    planned(dialog, "s3 key create").press("Enter")
    secret = snippet(page, "Secret")

    page.keyboard.press("Enter")
    page.go_back()
    expect(page.get_by_role("heading", name="Stores", include_hidden=True)).to_be_attached()
    assert secret
    assert snippet(page, "Secret") == secret
    cluster.call("s3 key rm", snippet(page, "Access key"), "--store", store)


def test_a_question_closes_with_its_view(page):
    visit(page, "pools")
    visit(page, "images")
    dialog = open_dialog(page, "Create image")
    page.go_back()
    expect(dialog).to_be_hidden()


def test_a_size_needs_its_unit(page):
    visit(page, "images")
    dialog = open_dialog(page, "Create image", name="unitless")
    for size in ("10", "1.5"):
        dialog.get_by_label("Size").fill(size)
        dialog.get_by_label("Size").press("Enter")
        expect(dialog.get_by_text("Add a unit")).to_be_visible()
        expect(dialog.locator(".plan")).to_be_hidden()


@pytest.mark.refused
def test_advice_names_the_fields_of_the_dialog(page, cluster):
    def refusal(label, **fields):
        page.keyboard.press("Escape")
        return open_dialog(page, label, **fields).locator(".notice.error")

    visit(page, "pools")
    expect(refusal("Quota of pool ssd", quota="0")).to_contain_text("an empty field “Space” removes the limit")
    visit(page, "image", name="busy")
    expect(refusal("Resize", size="1M")).to_contain_text("the box “Make it smaller” allows")
    expect(page.get_by_label("Do it anyway")).to_be_hidden()

    expect(refusal("Move to trash")).to_contain_text("the box “Do it anyway” takes it away")
    page.get_by_label("Do it anyway").check()
    expect(planned(page.get_by_role("dialog"), "trash move busy --force")).to_be_disabled()
    expect(page.get_by_label("To continue, type")).to_be_visible()

    fields = {"port": {"label": "Port"}, "scope": {"label": "Scope", "flag": "few", "options": [["few", "a few"]]}}
    reword = """async ([text, fields]) => (await import("/assets/advice.js")).inDialogWords(text, fields)"""
    for text, words in [
        ("choose another, or `--port auto`", "choose another, or `auto` as “Port”"),
        ("see `drystone s3 set --port 1` for a--port", "see `drystone s3 set --port 1` for a--port"),
        ("first give --few", "first use the choice “a few”"),
        ("or give --other.", "or give --other (on the command line)."),
    ]:
        assert page.evaluate(reword, [text, fields]) == words


@pytest.mark.nightly
def test_the_plan_of_a_volume_has_its_quota(page, store):
    for view, params, label, fields in [
        ("stores", {}, "Create store", {"name": "bounded"}),
        ("file-systems", {}, "Create file system", {"name": "bounded"}),
        ("store", {"name": store}, f"Quota of {store}", {}),
    ]:
        visit(page, view, **params)
        dialog = open_dialog(page, label, quota="9M", **fields)
        expect(dialog.locator(".plan")).to_contain_text("its quota from now on: 9MiB")


def test_a_folder_needs_a_name_that_clients_can_reach(page, cluster, store):
    open_bucket(page, cluster, store, "paths")
    dialog = open_dialog(page, "Create folder")
    name = dialog.get_by_label("Name")
    for names, is_valid in (
        (["/", "..", " . ", "a/../b", "a//b", "/a"], False),
        (["a", "a/", "a/b", ".a", "a..b"], True),
    ):
        for each in names:
            name.fill(each)
            assert name.evaluate("(input) => input.validity.valid") == is_valid, each


@pytest.mark.nightly
def test_a_store_may_be_named_with_its_prefix(page, cluster):
    visit(page, "stores")
    act(page, "Create store", "s3 create", name="s3/prefixed")
    expect(button(page, "Create access key")).to_be_visible()
    cluster.call("s3 rm prefixed")
