"""Each action shows its plan and its command first, and then does what they say."""

import os
import re
import shlex

import pytest
from playwright.sync_api import expect

from browser import act, button, log_in, open_dialog, planned, region, visit
from rig import MARKUP, Cluster, program, until

MIB = 1 << 20
SEVERAL_POLLS_MS = 3000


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


def test_the_trashed_parent_of_a_clone_is_restored_from_its_page(page, cluster):
    for line in ("image create base -p ssd -s 1M", "snap create base@s", "image clone base@s heir", "trash move base"):
        cluster.call(line)
    visit(page, "image", name="heir")
    region(page, "Image").get_by_role("link", name="trash/").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("base")
    expect(page.get_by_role("link", name="heir")).to_be_visible()
    expect(page.locator("main button[data-key]")).to_have_text(["Restore", "Remove"])
    expect(region(page, "Attach it")).to_have_count(0)

    act(page, "Restore base", "trash restore")
    expect(region(page, "Attach it")).to_contain_text("drystone map base")


def test_a_standby_offers_only_what_it_allows(page, cluster):
    cluster.call("image create -p ssd -s 1M spare")
    cluster.call("snap create spare@one")
    cluster.call("backup demote --yes --image spare")

    visit(page, "image", name="spare")
    expect(page.get_by_text("It is a standby")).to_be_visible()
    expect(button(page, "Clone spare@one")).to_be_visible()
    for label in ["Resize", "Take snapshot", "Roll back to spare@one", "Edit schedule", "Edit limits"]:
        expect(button(page, label)).to_have_count(0)
    expect(page.get_by_role("region", name="Attach it")).to_have_count(0)

    cluster.call("backup promote --yes --force --image spare")
    expect(button(page, "Resize")).to_be_visible()


@pytest.mark.nightly
def test_limits_a_schedule_and_a_restore_under_another_name(page, cluster):
    name = f"limited{MARKUP}"
    cluster.call("image create -p ssd -s 1M", name)
    visit(page, "image", name=name)
    about = page.get_by_role("region", name="Image")
    act(page, "Edit limits", "image set", iops="500", bandwidth="20M")
    expect(about).to_contain_text("500 IOPS, 20 MiB/s")
    act(page, "Edit limits", "image set", iops="")
    limits = cluster.call("image info", name)["limits"]
    assert (limits["iops"], limits["bytes_per_second"]) == (0, 20 * MIB)

    act(page, "Edit schedule", "snap schedule", daily="7", monthly="2", at="02:30", every="90m", keep="3")
    expect(about).to_contain_text("keeps 3 at intervals of 90m, 7 daily, 2 monthly, from 02:30 UTC")
    act(page, "Edit schedule", "snap schedule", daily="")
    assert [rule["keep"] for rule in cluster.call("snap schedule", name)] == [3, 2]
    act(page, "Edit schedule", "snap schedule", off="on")
    assert cluster.call("snap schedule", name) == []

    act(page, "Move to trash", "trash move")
    cluster.call("image create -p ssd -s 2M", name)
    act(page, f"Restore {name}", "trash restore", name=f"{name}2")
    assert cluster.call("image info", f"{name}2")["disk_bytes"] == MIB


@pytest.mark.nightly
def test_every_view_names_the_cluster(page, cluster):
    expect(page.locator(".cluster")).to_contain_text(cluster.call("status")["cluster"][:8])
    act(page, "Rename the cluster", "cluster rename", name=MARKUP)
    visit(page, "trash")
    expect(page.locator(".cluster")).to_have_text(MARKUP)
    expect(page).to_have_title(f"Trash · {MARKUP} · Drystone")


@pytest.mark.nightly
def test_destroying_asks_for_the_name(page, cluster):
    for line in ("image create gone -p ssd -s 8M", "snap create gone@old"):
        cluster.call(line)
    visit(page, "image", name="gone")
    act(page, "Remove gone@old", "snap rm gone@old", destroys="gone@old")
    # It is listed as being removed until the nodes have merged its layer.
    until(lambda: cluster.call("snap ls gone") == [])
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
    dialog.get_by_label("To continue, type").fill("stale")
    cluster.call("image resize stale --size 5M")
    agree.click()
    expect(dialog).to_contain_text("its last 1MiB are destroyed")
    expect(agree).to_be_disabled()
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


def test_a_pool_is_created_bounded_and_removed(page, cluster):
    visit(page, "pools")
    act(page, "Create pool", "pool create 'cold<i>'", name="cold<i>", scheme="2+1")
    row = page.get_by_role("row").filter(has_text="cold<i>")
    expect(row).to_contain_text("erasure code 2+1")
    act(page, "Quota of pool cold<i>", "pool set 'cold<i>'", quota="77M")
    act(page, "Limits of pool cold<i>", "pool set 'cold<i>'", iops="300")
    expect(row).to_contain_text("77 MiB300 IOPS")
    act(page, "Remove pool cold<i>", "pool rm 'cold<i>'", destroys="cold<i>")
    expect(row).to_have_count(0)
    cluster.settle()


@pytest.mark.nightly
@pytest.mark.refused
def test_a_pool_over_its_quota_is_measured_against_that(tab, tmp_path):
    with Cluster(tmp_path, hosts=1, disks=3, disk_bytes=256 << 20) as cluster:
        cluster.found()
        cluster.call("pool create small --copies 2 --failure-domain disk --pgs 16")
        (tmp_path / "data").write_bytes(b"x" * 8 * MIB)
        cluster.call("image import", tmp_path / "data", "data")
        cluster.call("pool set small --quota 4M")
        log_in(tab, cluster.link())
        expect(tab.locator(".share", has_text="Pool small")).to_contain_text("8 MiB of 4 MiB 200%")

        visit(tab, "pools")
        expect(tab.locator("td[data-title=Used]")).to_contain_text("8 MiB of 4 MiB 200%")
        expect(tab.locator("td[data-title=State]")).to_contain_text("over its quota")
        expect(tab.locator("td[data-title='Safe up to']")).to_have_text("beyond its quota")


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
    page.route("**/image/resize?wait=*", lose_the_answer, times=1)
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


@pytest.mark.nightly
@pytest.mark.refused
def test_neither_a_disk_nor_a_host_is_called_drained_while_it_has_data(tab, tmp_path):
    with Cluster(tmp_path, disks=2, disk_bytes=256 << 20) as cluster:
        cluster.found()
        cluster.call("pool create two --copies 2 --pgs 32")
        (tmp_path / "data").write_bytes(b"x" * 16 * MIB)
        cluster.call("image import", tmp_path / "data", "data")
        cluster.settle()
        log_in(tab, cluster.link())

        for node, label, words, fields, state in [
            (2, "Drain ssd2", "disk drain", {}, tab.locator("tr:has(b:text-is('ssd2')) .badge")),
            (3, "Drain host3", "node drain", {"scope": "everything"}, tab.locator("main .badge").first),
        ]:
            cluster.call("set norebalance")
            visit(tab, "host", node=node)
            act(tab, label, words, **fields)
            expect(state).to_have_text("draining")
            tab.wait_for_timeout(SEVERAL_POLLS_MS)
            expect(state).to_have_text("draining")
            assert not re.search("can be stopped|is drained", tab.get_by_role("main").inner_text())

            cluster.call("unset norebalance")
            expect(state).to_have_text("drained")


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
