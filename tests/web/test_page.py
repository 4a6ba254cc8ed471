"""The dashboard in a real browser: every screen of each simulated mesh, mouse and keyboard use, and hostile strings."""

import os
import pathlib
import re
import sys
import threading
import urllib.parse
from collections.abc import Iterator
from typing import Any

import pytest

from tests import browser as chromium
from tests.browser import Browser
from tests.until import until
from tests.web.simulated import SCENES, Simulated

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(chromium.PROGRAM is None, reason="needs Chromium: apt-get install chromium"),
]
pytest.importorskip("uvicorn", reason="in the extra `watch`")

SCREENS = ("", "tasks", "actors", "hosts", "memory", "logs", "jobs", "profile")


class Clock:
    """A clock that the test advances manually."""

    def __init__(self) -> None:
        self.now = 1_800_000_000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture(scope="module")
def tab() -> Iterator[Browser]:
    with chromium.browser() as browser:
        yield browser


class Served:
    """A dashboard in a thread of this process."""

    def __init__(self, source: Any) -> None:
        import uvicorn

        from zmesh._dashboard import server

        listener = server.listen("127.0.0.1", 0)
        self.port = listener.getsockname()[1]
        self.address = f"http://127.0.0.1:{self.port}/?token=look"
        app = server.application(source, token="look", port=self.port)
        self.server = uvicorn.Server(uvicorn.Config(app, log_level="error", lifespan="off", ws="none"))
        self.thread = threading.Thread(target=self.server.run, args=([listener],))

    def __enter__(self) -> "Served":
        self.thread.start()
        until(lambda: self.server.started)
        return self

    def __exit__(self, *error: object) -> None:
        self.server.should_exit = True
        self.thread.join()


@pytest.mark.parametrize("scene", ["empty", "million", "hosts", "hostile"])
def test_every_screen_renders_without_overflow_or_console_errors(scene: str, tab: Browser) -> None:
    tab.open("about:blank")
    tab.complaints.clear()
    with Served(Simulated(scene, Clock())) as served:
        tab.open(served.address)
        for screen in SCREENS:
            tab.run(f"location.hash = '#/{screen}'")
            tab.gone("Loading from the mesh")
            for width, dark in ((1280, False), (400, True)):
                tab.look(width, 800, dark=dark)
                wide = tab.run("document.documentElement.scrollWidth - innerWidth")
                assert wide <= 0, f"{screen or 'now'} at {width} px is {wide} px too wide"
    assert not tab.complaints


def test_strings_from_tasks_are_never_rendered_as_markup(tab: Browser) -> None:
    tab.open("about:blank")
    tab.complaints.clear()
    with Served(Simulated("hostile", Clock())) as served:
        tab.look()
        tab.open(served.address)
        tab.until("<img src=x onerror=alert(1)>")
        tab.run("document.querySelector('details summary').click()")
        tab.until("</script><script>")
        assert tab.run("document.querySelectorAll('main img, main script, main b i').length") == 0
        assert "owned" not in tab.run("document.title")
        assert "token" not in tab.run("location.href"), "it would stay in the history"
    assert not tab.complaints


def test_three_clicks_lead_from_a_failure_to_what_its_task_printed(tab: Browser) -> None:
    with Served(Simulated("failures", Clock())) as served:
        tab.look()
        tab.open(served.address)
        tab.until("could not convert string to float")
        tab.run("document.querySelector('details summary').click()")
        tab.until("Open one of them")
        tab.run("[...document.querySelectorAll('a')].find((a) => a.innerText === 'Open one of them').click()")
        tab.until("Output")
        assert "number(one) for one in column" in tab.text()


def test_the_keyboard_reaches_screens_and_the_runs_of_workers(tab: Browser) -> None:
    with Served(Simulated("ten", Clock())) as served:
        tab.look()
        tab.open(served.address)
        tab.until("Workers in the last 30 seconds")
        tab.run("document.querySelector('canvas').focus()")
        tab.press("ArrowDown", "ArrowLeft")
        tab.until(", started")
        tab.press("Enter")
        tab.until("Attempt")
        tab.press("4")
        tab.until("1 host")


def test_page_keeps_polling_and_reports_an_unresponsive_server(tab: Browser) -> None:
    clock = Clock()
    served = Served(Simulated("ten", clock))
    with served:
        tab.look()
        tab.open(served.address)
        tab.until("4 done")
        clock.now += 4
        tab.until("10 done")
    tab.until("no response")
    assert "zmesh dashboard" in tab.text()
    assert "10 done" in tab.text(), "the last data remains visible"


def test_truncated_response_counts_as_no_response(tab: Browser) -> None:
    """A dashboard that is killed may have sent a partial response."""
    tab.open("about:blank")
    tab.complaints.clear()
    with Served(Simulated("hosts", Clock())) as served:
        tab.look()
        tab.open(f"{served.address}#/profile")
        tab.until("live")
        tab.run("void (window.fetch = async () => new Response('{\"rows\": ['))")
        tab.until("no response")
        tab.run("location.hash = '#/hosts'")
        tab.until("The dashboard is not responding")
    assert not tab.complaints


def test_overview_loads_less_than_200_kb(tab: Browser) -> None:
    with Served(Simulated("failures", Clock())) as served:
        tab.ask("Network.clearBrowserCache")
        tab.loaded.clear()
        tab.look()
        tab.open(served.address)
        tab.until("Failures")
        tab.run("document.fonts.ready.then(() => 1)")
        assert sum(tab.loaded.values()) < 200_000, tab.loaded
        assert all(address.startswith((f"http://127.0.0.1:{served.port}/", "data:")) for address in tab.loaded)


def test_a_report_opens_without_a_server(tab: Browser, tmp_path: pathlib.Path) -> None:
    from zmesh._dashboard import report

    tab.open("about:blank")
    tab.complaints.clear()
    path = tmp_path / "mesh.html"
    path.write_text(report.render(Simulated("hostile", Clock())))
    tab.look(400, 800, dark=True)
    tab.open(path.as_uri())
    tab.until("Report of")
    for screen in SCREENS[:-1]:
        tab.run(f"location.hash = '#/{screen}'")
        tab.gone("Loading from the mesh")
    assert not tab.complaints


def save_pictures(folder: str, scenes: list[str]) -> None:
    """Save a screenshot of each screen, in both themes and at two widths, for visual review."""
    os.makedirs(folder, exist_ok=True)
    with chromium.browser() as tab:
        for scene in scenes:
            with Served(Simulated(scene, Clock())) as served:
                for width, dark in ((1280, False), (1280, True), (400, False), (400, True)):
                    tab.look(width, 800, dark=dark)
                    for screen in SCREENS:
                        tab.open("about:blank")
                        tab.open(f"{served.address}#/{screen}")
                        tab.until("live")
                        tab.run("document.fonts.ready.then(() => 1)")
                        theme = "dark" if dark else "light"
                        tab.picture(f"{folder}/{scene}-{screen or 'now'}-{width}-{theme}.png", whole=True)
        print("\n".join(tab.complaints))


if __name__ == "__main__":  # python -m tests.web.test_page FOLDER [SCENE ...]
    save_pictures(sys.argv[1], sys.argv[2:] or list(SCENES))


def test_the_reason_for_which_a_host_is_avoided_is_shown(tab):
    reason = "simulate keeps failing here, but not elsewhere: OSError: [Errno 28] No space left on device"

    class Troubled(Simulated):
        def hosts(self, **query):
            page = super().hosts(**query)
            page["rows"][1]["problem"] = reason
            return page

    tab.open("about:blank")
    with Served(Troubled("failures", Clock())) as served:
        tab.look()
        tab.open(served.address + "#/hosts")
        tab.until(reason)


def test_going_back_restores_what_was_open_and_where(tab):
    with Served(Simulated("hosts", Clock())) as served:
        tab.look(1280, 500)
        tab.open("about:blank")
        tab.open(f"{served.address}#/hosts")
        tab.until("CPU use")
        tab.run("[...document.querySelectorAll('button.plain:enabled')].at(-1).click()")
        tab.until("Private memory")
        top = tab.run("(scrollTo(0, 1e6), scrollY)")
        tab.run("document.querySelector('.workers a').click()")
        tab.until("Attempt")
        tab.run("history.back()")
        tab.until("Private memory")
        assert tab.run("scrollY") == top > 0


def test_logs_are_searched_for_plain_text(tab):
    class Recording(Simulated):
        def logs(self, **query):
            patterns.append(query.get("grep"))
            return super().logs(**query)

    patterns, text = [], r"cost $5 [INFO] (a\b"
    with Served(Recording("failures", Clock())) as served:
        tab.open("about:blank")
        tab.open(f"{served.address}#/logs?q={urllib.parse.quote(text)}")
        tab.until("No lines match")
        assert "live" in tab.text()
    assert re.fullmatch(patterns[0], text)
