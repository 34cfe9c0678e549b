"""An upload that fails says so, and one that has arrived is not called a failure."""

import pytest
from playwright.sync_api import expect

from browser import button, log_in, region, upload
from test_objects import open_bucket

pytestmark = pytest.mark.refused

UPLOADS = "**/s3/object-put?*"


def test_an_upload_whose_answer_was_lost_counts_as_done(page, cluster, store):
    def lose_the_answer(route):
        # Playwright cannot pass on the body of a file.
        route.fetch(post_data=b"same")
        route.abort()

    open_bucket(page, cluster, store, "unsure", "--quota=4B")
    page.route(UPLOADS, lose_the_answer, times=1)
    upload(page, {"a": b"same"})
    expect(page.get_by_role("status")).to_contain_text("Uploaded 1 file")

    upload(page, {"a": b"else"})
    expect(region(page, "Uploads")).to_contain_text("unsure/a exists already")
    button(page, "Dismiss").click()
    assert cluster.text("s3", "object", "get", "unsure", "a", "-", "--store", store) == "same"


@pytest.mark.nightly
def test_uploads_outlast_a_restart_of_the_service(page, cluster, store):
    open_bucket(page, cluster, store, "patient")
    network = page.context.new_cdp_session(page)
    network.send("Network.enable")
    conditions = {"offline": False, "latency": 0, "downloadThroughput": -1}
    network.send("Network.emulateNetworkConditions", conditions | {"uploadThroughput": 100_000})
    upload(page, {"done": b"x", "cut": bytes(12 << 20), "waiting": b"x"})
    uploads = region(page, "Uploads")
    expect(uploads).to_contain_text("cut, 12")

    cluster.kill("serve")
    try:
        network.send("Network.emulateNetworkConditions", conditions | {"uploadThroughput": -1})
    finally:
        cluster.serve()
    expect(page.get_by_role("alert")).to_contain_text("2 files could not be uploaded")
    expect(page.locator("body")).not_to_contain_text("patient")

    # A terminal opens the link in a new tab.
    other = page.context.new_page()
    log_in(other, cluster.link())
    page.bring_to_front()
    expect(uploads).to_contain_text("patient/cut")
    button(page, "Retry 2 objects").click()
    expect(page.get_by_role("status")).to_contain_text("Uploaded 3 files")
    assert cluster.call("s3 bucket info patient --store", store)["objects"] == 3

    upload(page, {"done": b"y"})
    expect(uploads).to_contain_text("exists already")
    button(other, "Log out").click()
    expect(page.get_by_role("heading", name="Log in")).to_be_visible()
    expect(page.locator("body")).not_to_contain_text("could not be uploaded")
