"""A store has one address, which its page, its keys and its links all name."""

import subprocess

import pytest
from playwright.sync_api import expect

from browser import act, button, launch, region, snippet, upload, visit
from proxy import tls_proxy
from rig import API_PORT, PATIENCE_S, Cluster

SHARED_PORT = 18000


@pytest.mark.nightly
def test_the_lines_of_a_key_work_once_its_store_has_an_endpoint(page, cluster):
    cluster.call("s3 create portless -p ssd --port none")
    visit(page, "store", name="portless")
    act(page, "Create access key", "s3 key create", user="ann")
    expect(page.get_by_role("dialog")).to_contain_text("export AWS_ENDPOINT_URL=ENDPOINT")
    lines = snippet(page, "For aws, rclone and restic")
    listing = next(line for line in snippet(page, "Then try one of these").splitlines() if "rclone" in line)
    button(page, "Close").click()

    cluster.call("s3 bucket create found --owner ann --store portless")
    endpoint = cluster.call("s3 set portless --port auto")["endpoint"]
    script = f"export AWS_ENDPOINT_URL={endpoint}\n{lines}\n{listing}"
    assert "found" in subprocess.check_output(["env", "-i", "sh", "-euc", script], text=True, timeout=PATIENCE_S)
    cluster.call("s3 rm portless")


@pytest.mark.nightly
def test_the_console_and_its_links_work_behind_tls_and_a_proxy_with_the_shared_port(browser, tmp_path):
    """Chromium itself resolves all names below localhost to loopback."""
    with (
        Cluster(tmp_path, hosts=1) as cluster,
        tls_proxy(tmp_path, console=f"{cluster.net}.1:{API_PORT}", stores=f"{cluster.net}.1:{SHARED_PORT}") as proxy,
        # A context's own setting for the proxy's self-signed certificate does not cover downloads.
        launch(browser.browser_type, "--ignore-certificate-errors") as trusting,
        trusting.new_context() as context,
    ):
        cluster.found()
        cluster.call("pool create one --copies 1 --pgs 4")
        cluster.call(f"s3 endpoint set --port {SHARED_PORT} --domain s3.localhost --proxy https:{proxy.server_port}")
        cluster.call("s3 create web --user ann --bucket site")

        page = context.new_page()
        page.goto(f"https://localhost:{proxy.server_port}")
        page.get_by_label("Or give a key").fill(cluster.key("remote", "--role=admin").read_text())
        page.keyboard.press("Enter")
        expect(page.get_by_role("navigation")).to_be_visible()
        visit(page, "bucket", store="web", name="site")
        upload(page, {"a ü": b"data"})
        with page.expect_download() as download:
            button(page, "Download a ü").click()
        assert download.value.path().read_bytes() == b"data"

        for settings, host in [
            ("--port none", "web.s3.localhost"),
            ("--port auto", "web.s3.localhost"),
            ("--domain files.localhost", "files.localhost"),
            ("--port none", "files.localhost"),
        ]:
            endpoint = f"https://{host}:{proxy.server_port}"
            assert cluster.call(f"s3 set web {settings}")["endpoint"] == endpoint

            visit(page, "store", name="web")
            expect(region(page, "Connect to it").locator("code").first).to_have_text(endpoint)
            act(page, "Create access key", "s3 key create", user="bob")
            assert f"AWS_ENDPOINT_URL={endpoint}\n" in snippet(page, "For aws, rclone and restic")
            button(page, "Close").click()

            visit(page, "bucket", store="web", name="site")
            act(page, "Share a ü", "s3 object share")
            link = snippet(page, "The link")
            button(page, "Close").click()
            assert link.startswith(f"{endpoint}/site/")
            with context.new_page() as outsider:
                with outsider.expect_download() as download:
                    outsider.evaluate("(url) => location.assign(url)", link)
                assert download.value.path().read_bytes() == b"data"
