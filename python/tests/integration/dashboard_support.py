"""Starts dashboard servers and a headless Chromium."""

import os
import shutil
import signal
import subprocess
from contextlib import contextmanager, suppress

from selenium import webdriver
from selenium.webdriver.support.wait import WebDriverWait

TIMEOUT = 120
OFFLINE_FLAGS = (
    "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking "
    "--disable-component-update --disable-sync"
)


@contextmanager
def chromium():
    """Yield a WebDriver for the Chromium on the PATH."""
    os.environ.update(SE_OFFLINE="true", SE_AVOID_STATS="true")
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium")
    options.set_capability("goog:loggingPrefs", {"browser": "SEVERE"})
    for flag in [*OFFLINE_FLAGS.split(), "--window-size=1200,900", *(["--no-sandbox"] if os.geteuid() == 0 else [])]:
        options.add_argument(flag)
    with webdriver.Chrome(options, webdriver.ChromeService(shutil.which("chromedriver"))) as browser:
        yield browser


@contextmanager
def started(*command, **options):
    """Yield a process, and kill it and its children afterwards."""
    with subprocess.Popen(list(map(str, command)), text=True, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def dashboard(*arguments, cwd=None):
    """Yield the URL and the process of `dunlin ui` on a free port."""
    with started("dunlin", "ui", *arguments, "--port=0", stdout=subprocess.PIPE, cwd=cwd) as server:
        yield server.stdout.readline().strip(), server


def text(browser, selector):
    """Return the text of an element."""
    return browser.execute_script("return document.querySelector(arguments[0]).textContent", selector)


def wait_for_text(browser, selector, part):
    """Wait until an element contains `part`, and return its text."""
    with suppress(Exception):
        WebDriverWait(browser, TIMEOUT).until(lambda _: part in text(browser, selector))
    found = text(browser, selector)
    assert part in found, found
    return found
