"""Each action shows its plan and its command first, and then does what they say."""

import os
import shlex

import pytest
from playwright.sync_api import expect

from browser import button, open_dialog, visit
from rig import program, until

MIB = 1 << 20


def planned(dialog, words):
    expect(dialog.locator(".plan .what")).not_to_be_empty()
    expect(dialog.locator(".command")).to_contain_text(f"drystone {words}")
    return dialog.locator("[type=submit]")


def act(page, label, words, destroys=None, **fields):
    dialog = open_dialog(page, label, **fields)
    agree = planned(dialog, words)
    if destroys:
        for wrong in ("", destroys[:-1]):
            dialog.get_by_label("To go on, type").fill(wrong)
            dialog.get_by_label("To go on, type").press("Enter")
            expect(agree).to_be_disabled()
        dialog.get_by_label("To go on, type").fill(destroys)
    agree.click()
    expect(agree).to_be_hidden()


def names(cluster, line):
    return [each["name"] for each in cluster.call(line)]


def test_an_image_from_its_creation_to_the_trash_and_back(page, cluster):
    def info(name="vm"):
        return cluster.call("image info --no-space", name)

    visit(page, "images")
    act(page, "Create image", "image create vm", name="vm", size="8M", pool="ssd")
    expect(page.get_by_role("heading", level=1)).to_have_text("vm")
    act(page, "Take snapshot", "snap create vm@one", name="one")
    act(page, "Resize", "image resize vm", size="+4M")
    assert info()["disk_bytes"] == 12 * MIB
    expect(page.get_by_role("region", name="Image")).to_contain_text("12 MiB")
    act(page, "Roll back to vm@one", "snap rollback vm@one", destroys="vm")
    assert info()["disk_bytes"] == 8 * MIB
    act(page, "Clone vm@one", "image clone vm@one twin", name="twin")
    assert info("twin")["parent"]["name"] == "one"
    page.get_by_role("region", name="Snapshots and clones").get_by_role("link", name="twin").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("twin")
    act(page, "Move to trash", "trash move twin")
    assert "twin" not in names(cluster, "image ls")
    act(page, "Restore twin", "trash restore")
    assert info("twin")["state"] == "ready"


@pytest.mark.nightly
def test_destroying_asks_for_the_name(page, cluster):
    for line in ("image create gone -p ssd -s 8M", "snap create gone@old"):
        cluster.call(line)
    visit(page, "image", name="gone")
    act(page, "Remove gone@old", "snap rm gone@old", destroys="gone@old")
    assert cluster.call("snap ls gone") == []
    act(page, "Resize", "image resize gone", destroys="gone", size="4M", shrink="on")
    assert cluster.call("image info gone")["disk_bytes"] == 4 * MIB
    act(page, "Move to trash", "trash move gone", destroys="gone", expires="7d")
    act(page, "Remove gone", "trash rm", destroys="gone")
    assert all(each["trashed"]["name"] != "gone" for each in cluster.call("trash ls"))


def test_a_plan_that_has_gone_stale_is_not_carried_out(page, cluster):
    cluster.call("image create stale -p ssd -s 3M")
    visit(page, "image", name="stale")
    dialog = open_dialog(page, "Resize", size="4M", shrink="on")
    agree = planned(dialog, "image resize")
    dialog.get_by_label("To go on, type").fill("stale")
    cluster.call("image resize stale --size 5M")
    agree.click()
    expect(dialog).to_contain_text("changed by somebody else")
    assert cluster.call("image info stale")["disk_bytes"] == 5 * MIB


@pytest.mark.nightly
def test_an_import_that_was_cut_off_is_removed(page, cluster):
    os.mkfifo(cluster.folder / "pipe")
    cluster.spawn("import", program(), "image", "import", cluster.folder / "pipe", "half", "--pool=ssd")
    with (cluster.folder / "pipe").open("wb") as pipe:
        pipe.write(b"x" * 8 * MIB)
        until(lambda: "half" in names(cluster, "image ls"))
        cluster.kill("import")
    until(lambda: not cluster.call("image info --no-space half")["users"])
    visit(page, "image", name="half")
    act(page, "Remove", "image rm half", destroys="half")
    assert "half" not in names(cluster, "image ls")


def test_a_pool_is_created(page, cluster):
    visit(page, "pools")
    act(page, "Create pool", "pool create cold", name="cold", scheme="2+1")
    expect(page.get_by_role("row").filter(has_text="cold")).to_contain_text("erasure code 2+1")
    cluster.call("pool rm cold")
    cluster.settle()


@pytest.mark.refused
def test_neither_a_second_click_nor_a_lost_answer_makes_a_change_twice(page, cluster):
    def lose_the_answer(route):
        route.fetch()
        route.abort()

    cluster.call("image create once -p ssd -s 1M")
    visit(page, "image", name="once")
    agree = planned(open_dialog(page, "Resize", size="+1M"), "image resize")
    agree.evaluate("(button) => { button.click(); button.click(); }")
    expect(agree).to_be_hidden()
    agree = planned(open_dialog(page, "Resize", size="+2M"), "image resize")
    page.route("**/image/resize?wait=0&*", lose_the_answer, times=1)
    agree.click()
    expect(page.get_by_role("dialog")).to_contain_text("may have been made")
    until(lambda: cluster.call("image info once")["disk_bytes"] == 4 * MIB)
    agree.click()
    expect(agree).to_be_hidden()
    assert cluster.call("image info once")["disk_bytes"] == 4 * MIB


def test_what_cannot_be_done_is_refused_in_the_plan(page):
    visit(page, "image", name="busy")
    for label, fields, why in [("Resize", {"size": "much"}, "much"), ("Move to trash", {}, "drystone attach")]:
        dialog = open_dialog(page, label, **fields)
        expect(dialog.locator(".notice.error")).to_contain_text(why)
        expect(dialog.locator("[type=submit]")).to_be_disabled()
        page.keyboard.press("Escape")


def test_a_host_is_drained_and_undrained(page, cluster):
    visit(page, "hardware")
    page.get_by_role("link", name="host2: up").click()
    act(page, "Drain host2", "node drain 2 --primaries-only")
    assert cluster.call("status")["nodes"][1]["drain"]
    visit(page, "tasks")
    expect(page.get_by_role("table", name="tasks")).to_contain_text("node 2 (host2)")
    page.go_back()
    act(page, "Undrain host2", "node undrain 2")
    cluster.settle()


def test_a_disk_is_drained_and_replaced(page, cluster):
    def disks():
        return {disk["path"].rsplit("/", 1)[1]: disk["weight"] for disk in cluster.call("disk ls") if disk["node"] == 3}

    visit(page, "host", node=3)
    act(page, "Drain ssd2", "disk drain")
    assert disks() == {"ssd1": 1, "ssd2": 0}
    act(page, "Undrain ssd2", "disk undrain")
    old = next(disk for disk in cluster.call("disk ls") if disk["node"] == 3 and disk["path"].endswith("ssd2"))
    cluster.call(f"disk set {old['disk']} --weight 0.5")
    cluster.settle()
    expect(open_dialog(page, "Replace ssd2")).to_contain_text("it serves")
    page.keyboard.press("Escape")
    act(page, "Replace ssd2", "disk retire", destroys="ssd2", force="on")
    assert disks() == {"ssd1": 1}
    # What is left to do on the host, typed as it is shown.
    line = page.get_by_role("dialog").locator(".command").inner_text()
    cluster.text(*shlex.split(line.replace("NEW", str(cluster.blank(3, "ssd2"))))[1:], host=3)
    button(page, "Close").click()
    expect(button(page, "Drain ssd2")).to_be_visible()
    assert disks() == {"ssd1": 1, "ssd2": 0.5}
    cluster.settle()
