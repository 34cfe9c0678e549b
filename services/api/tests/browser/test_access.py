"""Who is let in, and what each key sees and may do."""

import pytest
from playwright.sync_api import expect

from browser import act, button, log_in, open_dialog, snippet, upload, visit
from proxy import PASSWORD, USER, balancer
from rig import API_PORT, Cluster, until

pytestmark = pytest.mark.refused


def test_a_link_logs_in_once(tab, cluster):
    link = cluster.link()
    log_in(tab, link)
    assert "login" not in tab.url
    tab.reload()
    button(tab, "Log out").click()
    expect(tab.get_by_role("alert")).to_contain_text("You are logged out")
    tab.goto(link)
    expect(tab.get_by_role("alert")).to_contain_text("link")
    expect(tab.get_by_role("navigation")).to_have_count(0)


def test_a_revoked_key_leads_to_the_login_and_leaves_nothing_on_the_screen(tab, cluster):
    key = cluster.key("leaving", "--role=admin").read_text().strip()
    tab.goto(f"{cluster.origin}/#/images")
    tab.get_by_label("Or give a key").fill(key)
    tab.keyboard.press("Enter")
    dialog = open_dialog(tab, "Create image")
    assert key not in tab.evaluate("JSON.stringify([localStorage, sessionStorage])")
    cluster.call("key rm leaving")
    expect(tab.get_by_role("alert")).to_contain_text("Your session has ended")
    expect(dialog).to_be_hidden()
    expect(tab.locator("body")).not_to_contain_text("busy")


@pytest.mark.nightly
def test_a_new_secret_outlasts_the_session(tab, cluster, store):
    log_in(tab, cluster.link(cluster.key("brief", "--role=admin")))
    visit(tab, "store", name=store)
    act(tab, "Create access key", "s3 key create", user="late")
    secret = snippet(tab, "Secret")
    cluster.call("key rm brief")
    expect(tab.get_by_text("Your session has ended")).to_be_attached()
    assert snippet(tab, "Secret") == secret
    cluster.call("s3 key rm late --store", store)


def test_a_monitor_sees_the_cluster_and_why_it_can_change_nothing(tab, cluster):
    log_in(tab, cluster.link(cluster.key("watcher", "--role=monitor")))
    expect(tab.locator(".locked")).to_contain_text("monitor")
    expect(tab.get_by_role("region", name="Health")).to_contain_text("3 hosts up")
    expect(tab.get_by_role("link", name="Keys")).to_have_count(0)
    visit(tab, "image", name="busy")
    dialog = open_dialog(tab, "Take snapshot", name="never")
    expect(dialog).to_contain_text("monitor")
    expect(button(dialog, "Take snapshot")).to_be_disabled()
    tab.keyboard.press("Enter")
    # The page is not what keeps it from changing things.
    send = """async () => {
        const { call } = await import("/assets/api.js");
        return call("snap/create", { body: { snapshots: ["busy@never"] } }).catch((error) => error.kind);
    }"""
    assert tab.evaluate(send) == "denied"
    assert cluster.call("snap ls busy") == []


@pytest.mark.nightly
def test_a_cluster_without_keys_shows_plans_and_changes_nothing(tab, tmp_path):
    with Cluster(tmp_path, hosts=1) as cluster:
        cluster.found("--open")
        log_in(tab, cluster.origin)
        expect(tab.locator(".locked")).to_contain_text("drystone cluster secure")
        visit(tab, "pools")
        dialog = open_dialog(tab, "Create pool", name="p", scheme="1")
        expect(dialog.locator(".command")).to_contain_text("drystone pool create p")
        expect(button(dialog, "Create pool")).to_be_disabled()
        button(dialog, "Create pool").click(force=True)
        assert cluster.call("pool ls") == []


@pytest.mark.nightly
def test_it_works_behind_a_balancer_with_basic_authentication(browser, cluster, store):
    cluster.call("s3 bucket create balanced --owner ann --store", store)
    cluster.serve(2, "second")
    try:
        until(lambda: len(cluster.call("status")["files"]["services"]) == 2)
        with (
            balancer([f"{cluster.net}.{host}:{API_PORT}" for host in (1, 2)]) as proxy,
            browser.new_context(http_credentials={"username": USER, "password": PASSWORD}) as context,
        ):
            page = context.new_page()
            page.goto(f"http://127.0.0.1:{proxy.server_port}/#/images")
            page.get_by_label("Or give a key").fill(cluster.key("remote", "--role=admin").read_text())
            page.keyboard.press("Enter")
            act(page, "Create image", "image create", name="balanced", size="1M", pool="ssd")
            act(page, "Take snapshot", "snap create", name="one")
            expect(button(page, "Clone balanced@one")).to_be_visible()

            visit(page, "bucket", store=store, name="balanced")
            upload(page, {"a": b"data"})
            with page.expect_download() as download:
                button(page, "Download a").click()
            assert download.value.path().read_bytes() == b"data"

            proxy.password = "changed"
            expect(page.get_by_role("alert")).to_contain_text("A proxy in front of the service")
            proxy.password = PASSWORD
            page.reload()
            expect(button(page, "Download a")).to_be_visible()
    finally:
        cluster.processes["second"].terminate()
        cluster.processes.pop("second").wait()
