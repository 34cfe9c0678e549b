"""pictures.py readme FILE | all FOLDER: the README's picture, or every view: empty, busy and broken."""

from __future__ import annotations

import random
import sys
import tempfile
import time
from pathlib import Path

from playwright.sync_api import Page, expect

from browser import (
    LISTS,
    PHONE,
    TENANT_LISTS,
    WIDE,
    button,
    chromium,
    log_in,
    new_page,
    open_dialog,
    resize,
    upload,
    visit,
)
from rig import Cluster

README = (1280, 770)
README_BYTES_MAX = 200_000
#: What the plots show at first.
PLOT_S = 120
DATA = [("debian-13", "ssd", 150), ("postgres-1", "ssd", 150), ("mail", "ssd", 80), ("archive", "cold", 180)]
FURNITURE = """
snap create debian-13@v1
image clone debian-13@v1 web-1
image clone debian-13@v1 web-2
snap create web-1@before-upgrade
image clone web-1@before-upgrade web-staging
snap create debian-13@v2
snap protect debian-13@v2
image clone debian-13@v2 ci-runner
image label postgres-1 tier=gold team=data
image create old-wiki -p ssd -s 20M
trash move old-wiki --expires 7d
fs create home -p cold --quota 100M
fs export home --to 10.0.0.0/24
s3 create main -p cold
s3 key create backup
s3 bucket create nightly --owner backup --lock
s3 bucket create photos --owner backup
s3 bucket set photos --versioning enabled --quota 20M
s3 allow photos/web/ --public
fs quota set home --user 1000 --quota 20M
snap schedule fs/home --daily 7
image set mail --iops 5000 --bandwidth 200M
pool set cold --quota 1G
cluster rename Frankfurt
"""
TENANT = "--image=web-* --image=mail --image=fs/home --image=s3/main --also-read=debian-* --quota=400M --max-images=10"
DETAILS = {
    "image": {"name": "debian-13"},
    "file-system": {"name": "home"},
    "store": {"name": "main"},
    "bucket": {"store": "main", "name": "photos"},
}
PARAMS = DETAILS | {"host": {"node": "4"}, "key": {"name": "acme"}}
DIALOGS = [
    ("image", "Roll back to debian-13@v2", {}),
    ("image", "Edit schedule", {"daily": "7"}),
    ("images", "Create image", {"name": "web-3"}),
    ("file-system", "Add export", {"to": "10.0.1.0/24"}),
    ("bucket", "Share harbour.jpg", {}),
    ("keys", "Create key", {"name": "anna", "quota": "10G"}),
    ("key", "Edit rights", {"images": ""}),
    ("key", "Quota of key acme", {"quota": "1G"}),
]
LOADS = {
    "postgres-1": (4000, "--bs=8k --iodepth=4"),
    "web-1": (600, "--bs=16k"),
    "mail": (900, "--bs=4k"),
    "web-2": (300, "--bs=16k"),
    "ci-runner": (800, "--bs=32k --thinktime=25s --thinktime_iotime=15s --rate_ignore_thinktime=1"),
}


def furnish(cluster: Cluster) -> None:
    for line in ("node set 1 2 --rack r1", "node set 3 4 --rack r2", "pool create ssd --pgs 16"):
        cluster.call(line)
    cluster.call("pool create cold --ec 2+1 --pgs 8")
    cluster.settle()
    for name, pool, mebibytes in DATA:
        (cluster.folder / "data").write_bytes(random.randbytes(1 << 20) * mebibytes)
        cluster.call("image import --pool", pool, cluster.folder / "data", name)
    for line in FURNITURE.strip().splitlines():
        cluster.call(line)
    cluster.key("grafana", "--role=monitor")
    cluster.key("hypervisors", "--pool=ssd", "--image=web-*", "--also-read=debian-*")
    for name, (operations, flags) in LOADS.items():
        cluster.load(name, operations, *flags.split())
    # The plots are to show only this load.
    time.sleep(PLOT_S)


def shoot(page: Page, folder: Path, name: str) -> None:
    for theme, size in (("light", WIDE), ("dark", WIDE), ("light", PHONE), ("dark", PHONE)):
        resize(page, size)
        page.emulate_media(color_scheme="dark" if theme == "dark" else "light")
        page.evaluate("new Promise(requestAnimationFrame)")
        path = folder / f"{name}-{theme}-{'wide' if size == WIDE else 'narrow'}.png"
        page.screenshot(path=path, full_page=not page.get_by_role("dialog").count())
    resize(page, WIDE)


def tour(page: Page, folder: Path, state: str, *views: str) -> None:
    for view in views:
        visit(page, view, **PARAMS.get(view, {}))
        shoot(page, folder, f"{state}-{view}")


def add_photos(page: Page) -> None:
    for prefix in ("web/", "2031/", ""):
        visit(page, "bucket", **DETAILS["bucket"], prefix=prefix)
        upload(page, {"harbour.jpg": bytes(840_000), "team at the lake.jpg": bytes(310_000)}, "image/jpeg")
        expect(button(page, f"Download {prefix}team at the lake.jpg")).to_be_visible()


def dialogs(page: Page, folder: Path) -> None:
    for view, label, fields in DIALOGS:
        visit(page, view, **PARAMS.get(view, {}))
        expect(open_dialog(page, label, **fields).locator(".command")).to_be_visible()
        shoot(page, folder, "-".join(["dialog", *label.lower().split()[:2]]))
        page.keyboard.press("Escape")


def every_view(page: Page, tenant: Page, cluster: Cluster, folder: Path) -> None:
    log_in(tenant, cluster.link(cluster.key("acme", *TENANT.split())))
    tour(page, folder, "empty", *LISTS)
    tour(tenant, folder, "tenant-empty", *TENANT_LISTS)

    furnish(cluster)
    add_photos(page)
    tour(page, folder, "busy", *LISTS, *PARAMS)
    tour(tenant, folder, "tenant-busy", *TENANT_LISTS, *DETAILS)
    button(tenant, "Settings and access").click()
    expect(button(tenant, "Grant access")).to_be_visible()
    shoot(tenant, folder, "tenant-busy-bucket-settings")
    dialogs(page, folder)

    for line in ("key edit acme --quota 50M", "fs stop home", "s3 stop main"):
        cluster.call(line)
    cluster.call("disk drain", cluster.call("disk ls")[0]["disk"])
    cluster.kill("host4")
    visit(page, "overview")
    expect(page.get_by_role("region", name="Health")).to_contain_text("start node 4")
    tour(page, folder, "broken", *LISTS, *PARAMS)
    tour(tenant, folder, "tenant-broken", "overview")

    visit(page, "overview")
    cluster.kill("host1", "host2", "host3")
    expect(page.get_by_role("alert")).to_contain_text("lost the cluster")
    shoot(page, folder, "lost-overview")
    shoot(tenant, folder, "tenant-lost-overview")
    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_role("heading", name="Log in")).to_be_visible()
    shoot(page, folder, "login")


def main(what: str, to: str) -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        Cluster(Path(folder), 4, 2, 768 << 20) as cluster,
        chromium() as browser,
    ):
        cluster.found()
        page = new_page(browser)
        if what == "all":
            log_in(page, cluster.link())
            return every_view(page, new_page(browser), cluster, Path(to))
        furnish(cluster)
        resize(page, README)
        log_in(page, cluster.link(cluster.key("ops", "--role=admin")))
        visit(page, "overview", span=PLOT_S * 1000)
        expect(page.get_by_role("heading", name="All is well")).to_be_visible()
        assert folder not in page.inner_text("body")
        assert len(page.screenshot(path=to, full_page=True)) < README_BYTES_MAX
        return None


if __name__ == "__main__":
    main(*sys.argv[1:])
