"""The pages can be read and used by all: contrast, names of controls, keyboard."""

import re

import pytest

from buquet import Queue
from buquet.dashboard.wsgi import STATIC_FILES
from tests.dashboard.browser import Browser
from tests.dashboard.failures import fail_tasks

WORDS = ("ink", "quiet", "link", "good", "bad", "late", "wait", "busy")


def luminance(colour: str) -> float:
    parts = [int(colour[at : at + 2], 16) / 255 for at in (1, 3, 5)]
    red, green, blue = (
        part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts
    )
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def contrast(one: str, other: str) -> float:
    dark, light = sorted((luminance(one), luminance(other)))
    return (light + 0.05) / (dark + 0.05)


@pytest.mark.parametrize("scheme", [0, 1], ids=["light", "dark"])
def test_text_has_enough_contrast(scheme: int) -> None:
    style = STATIC_FILES["style.css"][1].decode()
    found = re.findall(r"--(\w+): light-dark\((#\w{6}), (#\w{6})\);", style)
    colours = {name: pair[scheme] for name, *pair in found}

    assert contrast("#000000", "#ffffff") == pytest.approx(21)
    for word in WORDS:
        for behind in ("paper", "soft"):
            assert contrast(colours[word], colours[behind]) >= 4.5, (word, behind)


def test_every_control_has_a_name_and_is_reached_by_keyboard(
    browser: Browser, queue: Queue
) -> None:
    (failed,) = fail_tasks(queue, 1)
    queue.submit("mail")
    queue.schedules.save("nightly", "mail", cron="@daily")

    for url in ("/queue", "/queue/tasks", f"/queue/tasks/{failed}", "/queue/schedules"):
        page = browser.open(url)
        labelled = "".join(re.findall(r"<label>.*?</label>", page.html))
        for control in re.findall(r"<input[^>]*>", page.html):
            is_named = "aria-label=" in control or control in labelled
            assert is_named or 'type="hidden"' in control, control
        assert all(re.findall(r"<(?:button|a)\b[^>]*>([^<]*)", page.html))
        assert {each.get("tabindex", "0") for each in page.elements("a", "button", "pre")} == {"0"}


def test_people_choose_how_often_a_page_refreshes_itself(browser: Browser) -> None:
    assert 'data-refresh="10"' in browser.open("/queue?refresh=0.1").html
    assert 'data-refresh="60"' in browser.open("/queue?refresh=60").html
    assert 'data-refresh="' not in browser.open("/queue?refresh=off").html
    assert 'data-refresh="' not in browser.open("/queue/tasks").html
