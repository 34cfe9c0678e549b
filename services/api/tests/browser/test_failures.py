"""The page tells of a dead node, a lost cluster and a lost service, and of their return."""

import signal
import time

import pytest
from playwright.sync_api import expect

from browser import log_in, region, visit
from rig import Cluster, until

pytestmark = pytest.mark.refused

EXPLANATION_MS = 1000


def seconds_until_a_kill_is_seen(page, cluster):
    health = page.get_by_role("region", name="Health")
    expect(health).to_contain_text("All is well")
    began = time.monotonic()
    cluster.kill("host3")
    try:
        page.wait_for_selector("text=node 3 (host3) is down")
        seconds = time.monotonic() - began
        expect(health).to_contain_text("2 of 3 hosts up")
        expect(health).to_contain_text("start node 3")
        expect(health.locator("li.detail", has_text="a metadata voter is missing")).to_be_visible()
        expect(health.locator("li.detail", has_text="lack copies").first).to_be_visible()
        # The page asks `explain` only after it has seen the problem.
        page.wait_for_timeout(EXPLANATION_MS)
        for words in ("node 3 (host3) is down", "start node 3"):
            expect(health.locator("li", has_text=words)).to_have_count(1)
        health.locator("li", has_text="start node 3").get_by_role("link", name="Troubleshooting").click()
        expect(region(page, "What to do")).to_contain_text("Start the node, or replace its host.")
        expect(region(page, "What to do")).to_contain_text("/usr/share/doc/drystone/docs/operate/replace-host.md")
        visit(page, "hardware")
        expect(page.get_by_role("link", name="host3: down for")).to_be_visible()
    finally:
        cluster.start(3)
    expect(page.get_by_role("link", name="host3: up")).to_be_visible()
    cluster.settle()
    visit(page, "overview")
    print(f"a killed node was on the page after {seconds:.1f} s")
    return seconds


def test_a_killed_node_is_shown_with_what_to_do(page, cluster):
    seconds_until_a_kill_is_seen(page, cluster)


@pytest.mark.nightly
def test_a_killed_node_is_seen_within_5_s(page, cluster):
    assert any(seconds_until_a_kill_is_seen(page, cluster) < 5 for _ in range(3))


def is_told(page, words):
    expect(page.get_by_role("alert")).to_contain_text(words)
    health = page.get_by_role("region", name="Health")
    expect(health).to_contain_text("The health is not known")
    expect(health).to_contain_text("As of")
    expect(health.locator(".figures")).to_have_css("filter", "grayscale(1)")
    expect(page.locator(".pulse")).to_contain_text("Unknown")


def is_well(page):
    expect(page.get_by_role("heading", name="All is well")).to_be_visible()
    expect(page.locator(".loss")).to_be_empty()


def test_a_lost_cluster_is_told_and_old_figures_are_grey(page, cluster):
    is_well(page)
    cluster.kill("host1", "host2", "host3")
    try:
        is_told(page, "The service has lost the cluster")
        expect(region(page, "Why the cluster does not answer")).to_contain_text("host2")
        page.get_by_role("navigation").get_by_role("link", name="Hardware").click()
        expect(page.locator(".figures.old .servers")).to_contain_text("host2")
        expect(page.get_by_text("Loading…")).to_have_count(0)
    finally:
        for host in cluster.hosts:
            cluster.start(host)
    visit(page, "overview")
    is_well(page)


@pytest.mark.nightly
def test_a_service_that_hangs_or_dies_is_told(page, cluster):
    is_well(page)
    cluster.processes["serve"].send_signal(signal.SIGSTOP)
    try:
        is_told(page, "The service does not answer")
    finally:
        cluster.processes["serve"].send_signal(signal.SIGCONT)
    is_well(page)
    cluster.kill("serve")
    try:
        is_told(page, "The service does not answer")
    finally:
        cluster.serve()
    expect(page.get_by_role("alert")).to_contain_text("Your session has ended")


@pytest.mark.nightly
def test_a_key_gets_the_findings_of_a_service_that_started_without_a_quorum(tab, tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.found()
        key = cluster.key("ops", "--role=admin")
        log_in(tab, cluster.link(key))
        cluster.kill("serve", "host2", "host3")
        cluster.serve()
        tab.reload()
        tab.get_by_label("Or give a key").fill(key.read_text())
        tab.keyboard.press("Enter")
        expect(tab.get_by_role("alert")).to_contain_text(f"{cluster.net}.2:7700")


@pytest.mark.nightly
def test_a_full_pool_is_not_shown_as_clean(tab, tmp_path):
    with Cluster(tmp_path, hosts=1, disk_bytes=256 << 20) as cluster:
        cluster.found()
        cluster.call("pool create small --copies 1 --pgs 4")
        cluster.call("image create hog --size 1G")
        cluster.load("hog", 10_000, "--rw=write", "--bs=1M", "--size=1G")
        log_in(tab, cluster.link())
        visit(tab, "pools")
        expect(tab.get_by_role("table").locator(".badge.error")).to_have_text("full")

        visit(tab, "overview")
        problems = cluster.call("status")["problem_list"]
        assert problems
        for problem in problems:
            expect(region(tab, "Health")).to_contain_text(problem["sentence"].replace("`", ""))


@pytest.mark.nightly
def test_a_pool_beyond_its_safe_level_is_marked(tab, tmp_path):
    with Cluster(tmp_path, hosts=1, disks=3, disk_bytes=128 << 20) as cluster:
        cluster.found()
        cluster.call("pool create small --copies 2 --failure-domain disk --pgs 16")
        until(lambda: cluster.call("status")["pools"][0]["safe_bytes"])
        log_in(tab, cluster.link())
        visit(tab, "pools")
        expect(tab.get_by_role("columnheader", name="Safe up to")).to_be_visible()
        expect(tab.get_by_title("the loss of a disk or host can be healed")).to_contain_text("MiB")
        expect(tab.get_by_role("table").locator(".badge.ok")).to_have_text("clean")

        data = tmp_path / "data"
        safe_mib = cluster.call("status")["pools"][0]["safe_bytes"] >> 20
        data.write_bytes(b"x" * ((safe_mib + 4) << 20))
        cluster.call("image import", data, "hog")
        expect(tab.get_by_role("table").locator(".badge.warning")).to_have_text("beyond safe level")
