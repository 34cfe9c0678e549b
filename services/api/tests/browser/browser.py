"""Debian's Chromium, and what a person does in it."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlencode

from playwright.sync_api import Browser, BrowserType, FilePayload, Locator, Page, expect, sync_playwright

from rig import PATIENCE_S

expect.set_options(timeout=PATIENCE_S * 1000)

WIDE, PHONE = (1360, 860), (380, 760)
TENANT_LISTS = ("overview", "pools", "images", "file-systems", "stores", "buckets", "trash")
LISTS = (*TENANT_LISTS, "hardware", "tasks", "keys", "usage", "log")


def launch(kind: BrowserType, *flags: str) -> Browser:
    path = os.environ.get("CHROMIUM") or shutil.which("chromium")
    assert path, "no chromium on PATH, and CHROMIUM is not set"
    return kind.launch(executable_path=path, args=["--disable-gpu", "--disable-quic", *flags])


@contextmanager
def chromium() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        yield launch(playwright.chromium)


def new_page(browser: Browser) -> Page:
    """A tab of a browser that knows nothing yet."""
    context = browser.new_context(viewport={"width": WIDE[0], "height": WIDE[1]})
    context.set_default_timeout(PATIENCE_S * 1000)
    return context.new_page()


def resize(page: Page, size: tuple[int, int]) -> None:
    page.set_viewport_size({"width": size[0], "height": size[1]})


def log_in(page: Page, link: str) -> None:
    page.goto(link)
    expect(page.get_by_role("navigation")).to_be_visible()


def visit(page: Page, view: str, **params: object) -> None:
    """Returns when the view has its data."""
    show = """async (hash) => {
        if (location.hash !== hash) {
            location.hash = hash;
            await new Promise((resolve) => addEventListener("hashchange", resolve, { once: true }));
        }
        do await new Promise(requestAnimationFrame); while (document.querySelector("main [aria-busy]"));
    }"""
    page.evaluate(show, f"#/{view}?{urlencode(params)}")


def button(within: Page | Locator, name: str) -> Locator:
    return within.get_by_role("button", name=name, exact=True)


def open_dialog(page: Page, label: str, **fields: str) -> Locator:
    """Presses a button, and fills in the fields of its dialog."""
    button(page, label).click()
    dialog = page.get_by_role("dialog")
    for field, value in fields.items():
        control = dialog.locator(f"[name={field}]")
        match control.evaluate("(control) => control.type"):
            case "checkbox":
                control.set_checked(bool(value))
            case "select-one":
                control.select_option(value)
            case _:
                control.fill(value)
    return dialog


def planned(dialog: Locator, words: str) -> Locator:
    """Waits for a plan whose command begins with these words, and returns the button that agrees."""
    expect(dialog.locator(".command")).to_contain_text(f"drystone {words}")
    expect(dialog.locator(".plan .what")).not_to_be_empty()
    return dialog.locator("[type=submit]")


def confirm(dialog: Locator, words: str, destroys: str | None = None) -> None:
    agree = planned(dialog, words)
    if destroys:
        for wrong in ("", destroys[:-1]):
            dialog.get_by_label("To continue, type").fill(wrong)
            dialog.get_by_label("To continue, type").press("Enter")
            expect(agree).to_be_disabled()
        dialog.get_by_label("To continue, type").fill(destroys)
    agree.click()


def act(page: Page, label: str, words: str, destroys: str | None = None, **fields: str) -> None:
    """Makes a change, from its button to its end."""
    dialog = open_dialog(page, label, **fields)
    confirm(dialog, words, destroys)
    expect(dialog.locator("[type=submit]")).to_be_hidden()


def snippet(page: Page, title: str) -> str:
    return page.get_by_role("figure", name=title, exact=True).locator("code").inner_text()


def region(page: Page, name: str) -> Locator:
    return page.get_by_role("region", name=name, exact=True)


def upload(page: Page, files: dict[str, bytes], media_type: str = "text/html") -> None:
    with page.expect_file_chooser() as chooser:
        button(page, "Upload files").click()
    payloads = [FilePayload(name=name, mimeType=media_type, buffer=data) for name, data in files.items()]
    chooser.value.set_files(payloads)
