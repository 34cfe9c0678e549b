"""What the views show, to whom and on which screen."""

import json
import re
import shlex
import time

import pytest
from playwright.sync_api import expect

from browser import LISTS, PHONE, button, open_dialog, region, resize, visit
from rig import MARKUP

SCRIPT = "<script>alert(2)</script>"
LONG = "x" * 100


@pytest.fixture(scope="module")
def views(cluster, store):
    """All of them, with something in each."""
    cluster.call("image create -p ssd -s 1M", MARKUP, "--label", f"note={SCRIPT}")
    cluster.call("snap create", f"{MARKUP}@<b>{LONG[:40]}")
    cluster.call("image clone", f"{MARKUP}@<b>{LONG[:40]}", LONG)
    cluster.call("image create -p ssd -s 1M", "<i>binned")
    cluster.call("trash move", "<i>binned")
    cluster.key("reader", "--image", "<u>*", "--read-only")
    cluster.call("fs create home -p ssd")
    cluster.call("s3 bucket create photos --owner ann --store", store)
    details = [("host", {"node": 1}), ("file-system", {"name": "home"}), ("store", {"name": store})]
    details += [("bucket", {"store": store, "name": "photos"}), ("key", {"name": "reader"})]
    return [(view, {}) for view in LISTS] + details + [("image", {"name": name}) for name in (MARKUP, LONG)]


def test_the_overview_plots_the_load_and_names_its_image(page):
    operations = page.get_by_role("region", name="Operations")
    expect(operations.locator("dd b").first).to_have_text(re.compile(r"[1-9].*/s"))
    expect(operations.locator("path.line").first).to_have_attribute("d", re.compile(r"\d \d"))
    expect(page.get_by_role("region", name="Capacity")).to_contain_text("Pool ssd")
    page.get_by_role("region", name="Busiest images").get_by_role("link", name="busy").click()
    expect(page.get_by_role("region", name="Who uses it")).to_contain_text("drystone attach")


def test_the_card_of_backups_names_a_failed_run_and_counts_every_image(page, cluster):
    now_ms = int(time.time() * 1000)
    report = {"every_s": 86400, "site": "offsite", "received_ms": now_ms, "started_ms": now_ms, "finished_ms": now_ms}
    cluster.call("meta put", f"/backups/pullers/main@{7:032x}", json.dumps(report | {"error": "the pool is full"}))
    try:
        card = region(page, "Backups")
        expect(card).to_contain_text(re.compile(r"main@offsite failing.*Period24.h.*ago, failed: the pool is full"))
        expect(card).to_contain_text(re.compile(r"Images([1-9]\d*), kept at another site; \1 without a backup yet"))
        expect(card).not_to_contain_text("Oldest backup")
        expect(region(page, "Health")).to_contain_text("has failed: the pool is full")
    finally:
        cluster.call("backup rm main@offsite --yes")


def test_every_view_shows_its_things_as_text_and_fits_a_phone(page, views):
    shown = {"images": SCRIPT, "trash": "<i>binned", "keys": "<u>*", "log": "<img src=x", "image": MARKUP}
    shown |= {"file-systems": "home", "buckets": "photos", "hardware": "host3", "host": "ssd2", "pools": "3 copies"}
    shown |= {"bucket": "No objects", "key": "<u>*"}
    resize(page, PHONE)
    for view, params in views:
        visit(page, view, **params)
        expect(page.locator("main")).to_contain_text(shown.get(view, "ssd"))
        expect(page.locator("main :is(img, script, i, u)")).to_have_count(0)
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE[0], view
    dialog = open_dialog(page, "Resize", size="2M")
    expect(dialog.locator(".command")).to_be_visible()
    assert dialog.evaluate("(dialog) => dialog.scrollWidth <= dialog.clientWidth")
    page.keyboard.press("Escape")
    button(page, "Menu").click()
    page.get_by_role("link", name="Pools").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Pools")


def test_a_name_like_markup_survives_a_link_and_a_command(page, views, cluster):
    visit(page, "images", search="<img")
    page.get_by_role("link", name=MARKUP).first.click()
    expect(page.get_by_role("heading", level=1)).to_have_text(MARKUP)
    dialog = open_dialog(page, "Resize", size="3M")
    expect(dialog.locator(".what")).to_contain_text(MARKUP)
    cluster.text(*shlex.split(dialog.locator(".command").inner_text())[1:])
    assert cluster.call("image info", MARKUP)["disk_bytes"] == 3 << 20


@pytest.mark.nightly
def test_the_service_searches_sorts_and_cuts_pages(page, cluster):
    create = """async () => {
        const { call } = await import("/assets/api.js");
        const create = (n) => call("image/create", { body: { name: `many${n}`, pool: "ssd", size: n << 12 } });
        for (let n = 10; n < 70; n++) await create(n);
    }"""
    page.evaluate(create)
    visit(page, "images")
    page.get_by_role("searchbox").fill("MANY")
    links = page.get_by_role("table").get_by_role("link")
    expect(page.locator(".pager")).to_contain_text("50 of 60")
    button(page, "Size").click()
    expect(links).to_have_text([f"many{n}" for n in range(69, 19, -1)])
    button(page, "Next").click()
    expect(links).to_have_text([f"many{n}" for n in range(19, 9, -1)])
    page.reload()
    button(page, "Previous").click()
    expect(links.first).to_have_text("many69")


def test_the_keyboard_is_enough(page, cluster):
    def tab_to(target):
        expect(target).to_be_visible()
        for _ in range(40):
            page.keyboard.press("Tab")
            if target.evaluate("(target) => target === document.activeElement"):
                return expect(target).to_have_css("outline-style", "solid")
        pytest.fail(f"Tab does not reach {target}")

    page.keyboard.press("/")
    expect(page.get_by_role("searchbox")).to_be_focused()
    page.keyboard.type("bus")
    expect(page.get_by_role("table").get_by_role("link")).to_have_text(["busy"])
    page.keyboard.press("Shift+Tab")
    expect(button(page, "Create image")).to_be_focused()
    page.keyboard.press("Enter")
    page.keyboard.type("typed")
    page.keyboard.press("Tab")
    page.keyboard.type("1M")
    dialog = page.get_by_role("dialog")
    expect(dialog.locator(".command")).to_contain_text("typed")
    expect(dialog.locator(".command")).to_contain_text("1M")
    for key in ["Tab"] * 8 + ["Shift+Tab"] * 8:
        page.keyboard.press(key)
        assert dialog.evaluate("(dialog) => dialog.contains(document.activeElement)")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="typed")).to_be_focused()
    tab_to(button(page, "Resize"))
    page.keyboard.press("Enter")
    page.keyboard.press("Escape")
    expect(button(page, "Resize")).to_be_focused()
    assert cluster.call("image info typed")["disk_bytes"] == 1 << 20


@pytest.mark.nightly
def test_polling_keeps_typing_focus_and_selection(page, cluster):
    def appears(name):
        cluster.call("image create -p ssd -s 1M", name)
        expect(page.get_by_role("link", name=name)).to_be_visible()

    visit(page, "images")
    page.get_by_role("searchbox").press_sequentially("poll")
    page.keyboard.press("ArrowLeft")
    appears("poll-c")
    assert page.evaluate("[document.activeElement.value, document.activeElement.selectionStart]") == ["poll", 3]
    page.get_by_role("link", name="poll-c").evaluate(
        "(link) => { link.focus(); getSelection().selectAllChildren(link); }"
    )
    appears("poll-b")
    assert page.evaluate("[document.activeElement.text, String(getSelection())]") == ["poll-c", "poll-c"]
    dialog = open_dialog(page, "Create image", name="half")
    appears("poll-a")
    expect(dialog.get_by_label("Name")).to_have_value("half")
    expect(dialog.get_by_label("Name")).to_be_focused()


@pytest.mark.nightly
def test_a_hidden_tab_asks_nothing(page):
    # Headless Chromium hides no tab. Its clock is run forward, so that the test need not wait.
    hide = "(value) => Object.defineProperty(document, 'hidden', { value, configurable: true })"
    page.clock.install()
    page.reload()
    expect(page.get_by_role("region", name="Health")).to_contain_text("hosts up")
    page.evaluate(hide, True)
    page.evaluate("() => { const real = fetch; window.asked = 0; fetch = (...all) => (asked++, real(...all)); }")
    page.clock.run_for(20_000)
    assert page.evaluate("asked") == 0
    with page.expect_request("**/status"):
        page.evaluate(hide, False)


@pytest.mark.nightly
def test_the_theme_follows_the_system_until_it_is_chosen(page):
    def has_ground(colour):
        expect(page.locator("html")).to_have_css("background-color", colour)

    light, dark = "rgb(246, 246, 244)", "rgb(19, 21, 23)"
    has_ground(light)
    page.emulate_media(color_scheme="dark")
    has_ground(dark)
    button(page, "Theme: system").click()
    has_ground(light)
    page.reload()
    expect(button(page, "Theme: light")).to_be_visible()
    has_ground(light)
