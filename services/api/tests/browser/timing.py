"""timing.py LINK: how long each view of a running cluster takes to show its data, at the first visit and later."""

import statistics
import sys
import time

from browser import LISTS, chromium, log_in, new_page, visit

ROUNDS = 5
SERVER_ERROR = 500


def main(link: str) -> None:
    with chromium() as browser:
        page = new_page(browser)
        log_in(page, link)
        visit(page, "images", pool="")
        name = page.get_by_role("table").get_by_role("link").first.inner_text()
        views: list[tuple[str, dict[str, object]]] = [(view, {}) for view in LISTS]
        views += [("images", {"search": name[1:]}), ("host", {"node": 1}), ("images", {"sort": "-disk_bytes"})]
        views += [("image", {"name": name})]
        failures: list[str] = []
        page.on("response", lambda got: failures.append(got.url) if got.status >= SERVER_ERROR else None)
        times: list[list[float]] = [[] for _ in views]
        for _ in range(ROUNDS):
            for (view, params), own in zip(views, times, strict=True):
                began = time.monotonic()
                visit(page, view, **params)
                own.append((time.monotonic() - began) * 1000)
        print(f"{'ms':<16}{'first':>7}{'median':>7}{'most':>7}")
        for (view, params), own in zip(views, times, strict=True):
            print(f"{' '.join([view, *params]):<16}{own[0]:7.0f}{statistics.median(own):7.0f}{max(own):7.0f}")
        assert failures == []


if __name__ == "__main__":
    main(sys.argv[1])
