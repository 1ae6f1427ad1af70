"""Tests of the dashboard in Chromium, and of its metrics with Prometheus's own checker."""

import json
import os
import shutil
import signal
import subprocess
import time
import urllib.request

import dunlin
import psutil
import pytest
import torch
from dashboard_support import TIMEOUT, chromium, dashboard, started, text, wait_for_text
from join_support import launch
from selenium.webdriver import ActionChains
from selenium.webdriver.support.wait import WebDriverWait

MARKUP = '<img src=x onerror="document.title=1">\\'
TRAIN = ["dunlin", "train", "mf", "--train=sample:ratings", "--validation=0.1", "--quiet"]


@pytest.fixture(scope="module")
def shared_browser():
    if not (shutil.which("chromium") and shutil.which("chromedriver")):
        pytest.skip("needs the packages chromium and chromium-driver")
    with chromium() as browser:
        yield browser


@pytest.fixture
def browser(shared_browser):
    shared_browser.get("about:blank")
    shared_browser.get_log("browser")
    yield shared_browser
    assert [entry for entry in shared_browser.get_log("browser") if entry["source"] != "network"] == []


def pixels(browser, selector):
    return browser.execute_script("return document.querySelector(arguments[0] + ' canvas').toDataURL()", selector)


def bottlenecks(run):
    return [
        found["cause"]
        for found in json.loads(subprocess.check_output(["dunlin", "show", run, "--json"]))["bottlenecks"]
    ]


def test_live_page_names_slow_and_killed_workers(browser, tmp_path):
    options = ["--cluster=processes", "--workers=4", "--strategy=bsp", "--epochs=100000", "--slow=2:200"]
    with dashboard(MARKUP, cwd=tmp_path) as (url, _):
        browser.get(url)
        wait_for_text(browser, "#finish", "Waiting for the run to start")
        with started(*TRAIN, *options, "--out", tmp_path / MARKUP) as run:
            wait_for_text(browser, "#bottleneck", "worker 2 is")
            assert "validation_rmse" in text(browser, "#quality")
            assert " left" in text(browser, "#finish")
            before = pixels(browser, "#curves")
            psutil.Process(run.pid).children()[0].kill()
            assert "worker " in wait_for_text(browser, "#failures", "failed")
            assert "Lost: worker " in text(browser, "#finish")
            WebDriverWait(browser, TIMEOUT, 0.1).until(lambda _: pixels(browser, "#curves") != before)
            run.send_signal(signal.SIGINT)
            wait_for_text(browser, "#state", "stopped")
        assert pixels(browser, "#curves") != before
        assert text(browser, "h1") == MARKUP
        assert not browser.find_elements("css selector", "img")
        loaded = browser.execute_script("return performance.getEntriesByType('resource').map((entry) => entry.name)")
        assert set(loaded) - {f"{url}favicon.ico"} == {f"{url}api/runs"}
    wait_for_text(browser, "#connection", "does not answer")


def test_runs_are_compared_and_a_saved_report_can_be_zoomed(browser, tmp_path):
    for rank in (2, 8):
        subprocess.run([*TRAIN, f"--set=rank={rank}", "--epochs=5", f"--out=rank{rank}"], cwd=tmp_path, check=True)
    (tmp_path / "token").write_text("0123456789abcdef")
    with dashboard("rank2", "rank8", "--token-file=token", cwd=tmp_path) as (url, _):
        browser.get(url.replace("TOKEN", "0123456789abcdef"))
        assert wait_for_text(browser, "#comparison .wide", "rank8").startswith("runstatevalidation_rmsetimerankrank2")
    subprocess.run(["dunlin", "show", "rank2", "--html"], cwd=tmp_path, check=True)
    browser.get((tmp_path / "rank2" / "report.html").as_uri())
    wait_for_text(browser, "#finish", "5 of 5 epochs")
    plot, whole = browser.find_element("css selector", "#timeline .u-over"), pixels(browser, "#timeline")
    ActionChains(browser).click_and_hold(plot).move_by_offset(50, 0).move_by_offset(50, 0).release().perform()
    assert pixels(browser, "#timeline") != whole
    ActionChains(browser).double_click(plot).perform()
    assert pixels(browser, "#timeline") == whole


def train_with_faults(out, slow_rank, killed_rank, load_seconds):
    class Samples(torch.utils.data.Dataset):
        def __len__(self):
            return 10_000

        def __getitem__(self, index):
            time.sleep(load_seconds)
            return torch.ones(1)

    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    flock = dunlin.join(model, optimizer, out=out, total_steps=12)
    for step, batch in zip(range(12), flock.loader(Samples(), batch=1), strict=False):
        if (flock.rank, step) == (killed_rank, 4):
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.5 if flock.rank == slow_rank else 0.1)
        optimizer.zero_grad()
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        flock.log(loss=loss)
    flock.leave()


def test_join_names_slow_and_killed_workers(browser, tmp_path):
    launch(train_with_faults, tmp_path, 1, 3, 0, ranks=4)
    with dashboard(tmp_path) as (url, _):
        browser.get(url)
        assert "12 of 12 steps" in wait_for_text(browser, "#finish", "Lost: worker 3.")
        assert text(browser, "#bottleneck strong").startswith("worker 1 is")
        assert text(browser, "#quality strong").startswith("loss ")
    # A second job in the same directory replaces the first.
    launch(train_with_faults, tmp_path, None, None, 0.2, ranks=2)
    report = json.loads(subprocess.check_output(["dunlin", "show", tmp_path, "--json"]))
    assert (len(report["workers"]), report["failures"], report["bottlenecks"][0]["cause"]) == (2, [], "loading")


def test_slow_input_is_diagnosed(tmp_path):
    command = ["dunlin", "train", "mf", "--train=-", "--format=ratings", "--epochs=2", "--out", tmp_path]
    with started(*command, stdin=subprocess.PIPE) as run:
        # This exceeds the pipe's buffer, so the run is loading when the write returns.
        run.stdin.write("".join(f"{row // 100}\t{row % 100}\t{row % 5}\n" for row in range(20_000)))
        time.sleep(1.5)
        run.stdin.close()
        assert run.wait() == 0
    assert bottlenecks(tmp_path)[0] == "loading"


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs the package prometheus")
def test_promtool_accepts_the_metrics(tmp_path):
    subprocess.run([*TRAIN, "--workers=2", "--strategy=bsp", "--epochs=2", "--out", MARKUP], cwd=tmp_path, check=True)
    with dashboard(MARKUP, "absent", cwd=tmp_path) as (url, _):
        metrics = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{url}metrics").read()
    assert b'worker="worker 1",activity="compute"}' in metrics
    subprocess.run(["promtool", "check", "metrics"], input=metrics, check=True)
