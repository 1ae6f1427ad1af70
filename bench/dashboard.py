"""Measures the dashboard: diagnosis of planted bottlenecks, update latency, load time and CPU overhead.

Usage: python bench/dashboard.py [bottlenecks] [live] [large]

It needs `dunlin`, `tc`, `chromium` and `chromedriver` on the PATH, and the packages selenium and psutil. Runs and
screenshots go to bench/out/dashboard.
"""

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from typing import Any

import psutil

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / "python/tests/integration"))
from dashboard_support import chromium, dashboard, started, text, wait_for_text  # noqa: E402

TRAIN = ["dunlin", "train", "mf", "--workers", "4", "--lanes", "4", "--validation", "0.1", "--quiet"]
DATA = "--train=synth:mf?users=2000&items=500&n=200000"
# Four busy processes would measure the scheduler of a small machine, so every clock also sleeps for up to 20 ms.
PACED = ["--slow=random:1:20"]
# Runs a command in a new network namespace whose loopback interface carries 2 Mbit/s.
THROTTLE = 'ip link set lo up mtu 1500 && tc qdisc add dev lo root tbf rate 2mbit burst 16kb latency 1s && exec "$@"'
SLOW_LINK = ("unshare", "--map-root-user", "--net", "sh", "-c", THROTTLE, "sh")


def train(
    name: str, *options: str, cluster: str = "processes", prefix: tuple[str, ...] = (), stdin: Any = None
) -> None:
    """Trains into a new directory."""
    shutil.rmtree(name, ignore_errors=True)
    command = [*prefix, *TRAIN, *options, "--cluster", cluster, "--out", name]
    subprocess.run(command, check=True, stdin=stdin, stdout=subprocess.DEVNULL)


def bottlenecks() -> None:
    """Prints the diagnosis of real runs with planted bottlenecks."""
    cases = {
        "healthy": [DATA, *PACED],
        "straggler": [DATA, *PACED, "--slow=2:30"],
        "slow-link": [DATA, *PACED],
        "checkpoints": ["--train=synth:mf?users=50000&items=500&n=100000", "--set=rank=64", "--checkpoint-epochs=1"],
        "slow-loading": ["--train=-", "--format=ratings", *PACED],
    }
    ratings = 'for user in $(seq 50); do seq 100 | sed "s/.*/$user & 3/"; sleep 0.2; done'
    for name, options in cases.items():
        with started("sh", "-c", ratings, stdout=subprocess.PIPE) as source:
            cluster = "threads" if "--train=-" in options else "processes"
            prefix = SLOW_LINK if name == "slow-link" else ()
            train(name, *options, "--seconds=3", "--epochs=1000", cluster=cluster, prefix=prefix, stdin=source.stdout)
        found = json.loads(subprocess.check_output(["dunlin", "show", name, "--json"]))["bottlenecks"]
        print(f"{name}: {[bottleneck['text'] for bottleneck in found]}")


def screenshots(browser: Any, name: str) -> None:
    """Saves the first screen in light and dark colors and at the width of a phone."""
    for suffix, scheme, width in [("light", "light", 1100), ("dark", "dark", 1100), ("phone", "light", 390)]:
        metrics = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": False}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        media = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
        browser.execute_cdp_cmd("Emulation.setEmulatedMedia", media)
        time.sleep(1)
        browser.save_screenshot(f"{name}-{suffix}.png")


def live() -> None:
    """Prints the delay from an evaluation in the log to the page, and the CPU time of the server."""
    shutil.rmtree("ratings", ignore_errors=True)
    options = [DATA, *PACED, "--slow=2:30", "--epochs=600", "--checkpoint-epochs=20", "--out=ratings"]
    options.append("--cluster=processes")
    with chromium() as browser, dashboard("ratings") as (url, server), started(*TRAIN, *options) as run:
        browser.get(url)
        wait_for_text(browser, "#finish", " left")
        delays = []
        for _ in range(20):
            logged = Path("ratings/events.jsonl").read_text().count('"evaluated"')
            while Path("ratings/events.jsonl").read_text().count('"evaluated"') == logged:
                time.sleep(0.01)
            start = time.monotonic()
            while int(text(browser, "#finish p").split()[0]) <= logged:
                time.sleep(0.02)
            delays.append(time.monotonic() - start)
        print(f"delay: median {median(delays):.2f} s, maximum {max(delays):.2f} s")
        shares = []
        for _ in range(3):
            before = sum(psutil.Process(server.pid).cpu_times()[:2])
            time.sleep(10)
            shares.append((sum(psutil.Process(server.pid).cpu_times()[:2]) - before) / 10)
        print(f"server with an open page: {median(shares):.1%} of one core")
        psutil.Process(run.pid).children()[0].kill()
        wait_for_text(browser, "#finish", "Lost: ")
        time.sleep(10)
        screenshots(browser, "live")


def large() -> None:
    """Prints the time to show 100,000 events, of which 1,000 are evaluations with the timings of 100 workers each."""
    train("large", DATA, "--epochs=1")
    start, *events = map(json.loads, Path("large/events.jsonl").read_text().splitlines())
    evaluation = next(event for event in events if event["event"] == "evaluated")
    start["run"]["workers"], start["run"]["stop"]["epochs"] = 100, 2000
    start["hosts"] = [f"node{rank:02}" for rank in range(100)]
    with open("large/events.jsonl", "w") as file:
        print(json.dumps(start), file=file)
        for index in range(1, 100_000):
            event: Any = {
                "event": "progress",
                "seconds": index / 4.9,
                "epochs": index / 100,
                "samples_per_second": 1e6 / 3,
            }
            if index % 100 == 0:
                busy = [event["seconds"] * (0.93 if rank == 7 else 0.3 + rank / 5000) for rank in range(100)]
                times = [{"compute_seconds": s, "blocked_seconds": 0.99 * event["seconds"] - s} for s in busy]
                workers = [evaluation["workers"][0] | entry for entry in times]
                event = evaluation | {"seconds": event["seconds"], "epochs": index // 100, "workers": workers}
            print(json.dumps(event, separators=(",", ":")), file=file)
    with chromium() as browser:
        browser.execute_cdp_cmd("Performance.enable", {"timeDomain": "threadTicks"})
        seconds, cpu_seconds, page_seconds = [], [], []
        for _ in range(3):
            with dashboard("large") as (url, server):
                begin = time.monotonic()
                browser.get(url)
                while "node07" not in text(browser, "#bottleneck"):
                    time.sleep(0.02)
                seconds.append(time.monotonic() - begin)
                cpu_seconds.append(sum(psutil.Process(server.pid).cpu_times()[:2]))
                metrics = browser.execute_cdp_cmd("Performance.getMetrics", {})["metrics"]
                page_seconds.append(next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration"))
                if len(seconds) == 3:
                    screenshots(browser, "large")
        cpu = f"{median(cpu_seconds):.2f} CPU seconds in the server and {median(page_seconds):.2f} in the page"
        print(f"first load: {median(seconds):.2f} s, with {cpu}")


if __name__ == "__main__":
    (ROOT / "bench/out/dashboard").mkdir(parents=True, exist_ok=True)
    os.chdir(ROOT / "bench/out/dashboard")
    for measure in [bottlenecks, live, large]:
        if measure.__name__ in sys.argv or len(sys.argv) == 1:
            measure()
