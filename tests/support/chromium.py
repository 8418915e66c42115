"""Chromium without a screen, used as people use it. It is driven by WebDriver, as W3C has it."""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from shutil import which
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from attrs import frozen

ELEMENT = "element-6066-11e4-a52e-4f735466cecf"
"""The name under which WebDriver returns an element."""

OPTIONS = [
    "--headless=new",
    "--no-sandbox",  # a container may have no user but root,
    "--disable-dev-shm-usage",  # and little shared memory
    "--disable-background-networking",
    "--disable-features=BackForwardCache",  # the way back loads a page again, as on a small phone
]

FAULTS = Path(__file__).with_name("faults.js").read_text("utf-8")

FOCUSED = """
    const element = document.activeElement;
    const { left, top, width, height } = element.getBoundingClientRect();
    const onTop = document.elementFromPoint(left + width / 2, top + height / 2);
    const { outlineStyle, outlineWidth } = getComputedStyle(element);
    const isSeen = element.contains(onTop) && outlineStyle !== "none" && outlineWidth !== "0px";
    return { element, isSeen, html: element.outerHTML };
"""
"""Returns the element that has the focus, and whether that is seen."""

KEYS = {"Tab": "\ue004", "Shift": "\ue008", "Enter": "\ue007", "Space": " "}


@frozen
class Chromium:
    """A browser with one window."""

    connection: HTTPConnection
    session: str

    def open(self, url: str) -> None:
        """Open a page, and wait until it is there."""
        self._ask("POST", "/url", url=url)

    def forget(self) -> None:
        """Forget all cookies."""
        self._develop("Network.clearBrowserCookies")

    def back(self) -> None:
        self._ask("POST", "/back")

    def reload(self) -> None:
        """Reload the page. If it is the answer to a form, that sends the form again."""
        self._ask("POST", "/refresh")

    def click(self, name: str) -> None:
        """Click the first button, link or label of this name, and wait for the page it leads to."""
        found = self._find(name)
        leads_on = self.run(
            "const [found] = arguments; found.scrollIntoView({ block: 'center' });"
            "return window.isOld = found.matches('a, button')",
            {ELEMENT: found},
        )
        self._ask("POST", f"/element/{found}/click")
        if leads_on:
            self.wait_until("!window.isOld && document.readyState === 'complete'")

    def type(self, label: str, text: str) -> None:
        """Type into the field with this label."""
        field = self.run(
            "return [...document.querySelectorAll('label')].find("
            "each => each.textContent.trim() === arguments[0]).control",
            label,
        )
        self._ask("POST", f"/element/{field[ELEMENT]}/value", text=text)

    def press(self, *keys: str) -> None:
        """Press keys together."""
        signs = [KEYS.get(key, key) for key in keys]
        steps = [{"type": "keyDown", "value": sign} for sign in signs]
        steps += [{"type": "keyUp", "value": sign} for sign in reversed(signs)]
        self._ask("POST", "/actions", actions=[{"type": "key", "id": "keys", "actions": steps}])

    def tab(self) -> str:
        """Go to the next control by keyboard, check that it is seen, and return its name."""
        self.press("Tab")
        focused = self.run(FOCUSED)
        assert focused["isSeen"], focused
        found: str = self._ask("GET", f"/element/{focused['element'][ELEMENT]}/computedlabel")
        return found

    def wait_until(self, condition: str) -> None:
        """Wait until a condition holds in the page."""
        for _ in range(2000):
            if self.run(f"return {condition}"):
                return
        raise AssertionError(f"{condition} never holds: {self.text}")

    def faults(self) -> list[str]:
        """Return what is wrong with the page: errors, refused loads, text that is hard to read."""
        found: list[str] = self.run(FAULTS)
        return self.complaints() + found

    def run(self, script: str, *arguments: object) -> Any:
        """Run a script in the page, and return what it returns."""
        return self._ask("POST", "/execute/sync", script=script, args=arguments)

    @property
    def text(self) -> str:
        """The text of the page, as it is seen."""
        return " ".join(self.run("return document.body.innerText").split())

    @property
    def url(self) -> str:
        found: str = self._ask("GET", "/url")
        return found

    def complaints(self) -> list[str]:
        """Return what the browser has complained of since the last time: errors, refused loads."""
        return [each["message"] for each in self._ask("POST", "/se/log", type="browser")]

    def set_screen(self, width: int, *, scheme: str = "light") -> None:
        """Look through a screen of some width, in light or dark."""
        size = {"width": width, "height": 844, "deviceScaleFactor": 1, "mobile": width < 600}
        self._develop("Emulation.setDeviceMetricsOverride", **size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self._develop("Emulation.setEmulatedMedia", features=features)

    def _find(self, name: str) -> str:
        kinds = "self::a or self::button or self::label or self::input"
        path = f"//*[{kinds}][normalize-space()='{name}' or @aria-label='{name}']"
        found = self._ask("POST", "/element", using="xpath", value=path)
        return str(found[ELEMENT])

    def _develop(self, command: str, **params: object) -> Any:
        return self._ask("POST", "/goog/cdp/execute", cmd=command, params=params)

    def _ask(self, method: str, path: str, **body: object) -> Any:
        return _ask(self.connection, method, f"/session/{self.session}{path}", body)


def _ask(connection: HTTPConnection, method: str, path: str, body: object) -> Any:
    connection.request(method, path, json.dumps(body) if method == "POST" else None)
    answer = json.loads(connection.getresponse().read())["value"]
    if isinstance(answer, dict) and "error" in answer:
        raise AssertionError(f"{answer['error']}: {answer['message']}")
    return answer


@contextmanager
def chromium() -> Iterator[Chromium]:
    """Start a browser with an empty profile; skip the test where there is none."""
    driver, browser = which("chromedriver"), which("chromium") or which("google-chrome")
    if not (driver and browser):
        pytest.skip("There is no browser. On Debian: apt install chromium-driver")
    with (
        TemporaryDirectory() as folder,
        subprocess.Popen(
            [driver, "--port=0"],
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"TMPDIR": folder},
            start_new_session=True,
        ) as process,
    ):
        try:
            assert process.stdout is not None
            started = (re.search(r"successfully on port (\d+)", line) for line in process.stdout)
            port = next(int(found[1]) for found in started if found)
            options = {"binary": browser, "args": OPTIONS}
            wanted = {"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}}
            with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
                capabilities = {"alwaysMatch": wanted}
                made = _ask(connection, "POST", "/session", {"capabilities": capabilities})
                yield Chromium(connection, made["sessionId"])
        finally:
            os.killpg(process.pid, signal.SIGKILL)
