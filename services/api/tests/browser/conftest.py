"""One cluster and one browser for all tests. Each test has a tab of its own, which must stay free of errors."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page

from browser import chromium, log_in, new_page
from rig import MARKUP, Cluster, excerpts_of_logs

FOLDER = pytest.StashKey[Path]()


@pytest.fixture(scope="session", autouse=True)
def remember_folder(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> None:
    pytestconfig.stash[FOLDER] = tmp_path_factory.getbasetemp()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """Adds the logs to the output of a test that has failed."""
    if call.excinfo and FOLDER in item.config.stash:
        item.add_report_section(call.when, "stderr", excerpts_of_logs(item.config.stash[FOLDER]))


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), disks=2, disk_bytes=256 << 20) as cluster:
        cluster.found()
        cluster.call("pool create ssd --pgs 8")
        cluster.settle()
        cluster.call("image create busy --pool ssd --size 16M")
        cluster.load("busy", 20)
        yield cluster


@pytest.fixture(scope="session")
def store(cluster: Cluster) -> str:
    """The name of a store that has the user ann. It sorts before those of other tests."""
    name = f"main{MARKUP}"
    cluster.call("s3 create -p ssd", name)
    cluster.call("s3 key create ann --store", name)
    return name


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    with chromium() as browser:
        yield browser


@pytest.fixture
def tab(browser: Browser, request: pytest.FixtureRequest) -> Iterator[Page]:
    """Chromium itself logs each answer that is an error: only tests that are marked `refused` may cause those."""
    page = new_page(browser)
    errors: list[str] = []
    asked: set[str] = set()
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda line: errors.append(f"{line.text} {line.location}") if line.type == "error" else None)
    page.on("dialog", lambda alert: errors.append(f"a script has opened {alert.message}"))
    page.on("request", lambda sent: asked.add("/".join(sent.url.split("/")[:3])))
    yield page
    injected = page.locator("img[src=x]").count()
    page.context.close()
    assert injected == 0
    # No fault of the page: a busy service, an image that has just gone, and the plan for a form that is half filled.
    allowed = ["status of 429", "status of 503", "dry_run=true", "/api/v1/image?", "/api/v1/image/family?"]
    allowed += ["Failed to load resource"] if request.node.get_closest_marker("refused") else []
    assert [error for error in errors if not any(words in error for words in allowed)] == []
    assert len(asked) == 1, asked


@pytest.fixture
def page(tab: Page, cluster: Cluster) -> Page:
    """Logged in as root on a node."""
    log_in(tab, cluster.link())
    return tab
