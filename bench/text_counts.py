"""Compares the CPU time from raw text to word counts with that of scikit-learn's CountVectorizer.

    python bench/text_counts.py FILE...

Each line of a file is a document. Dunlin's time is that of the whole `dunlin data` process, including reading and
decoding the file. The time of CountVectorizer is that of `fit_transform` on strings in memory. Both are the median of
three runs.
"""

import gzip
import resource
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from sklearn.feature_extraction.text import CountVectorizer


def cpu_seconds(work: Callable[[], object], who: int) -> float:
    """Returns the user and system time of `work` in this process or in its children."""
    before = resource.getrusage(who)
    work()
    after = resource.getrusage(who)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def compare(path: Path, plain: Path) -> None:
    """Prints the times for the file `path`, which is first decompressed to `plain`."""
    plain.write_bytes(gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes())
    documents = plain.read_text(encoding="utf-8").splitlines()
    command = ["dunlin", "data", str(plain), "--documents", "lines"]
    runs = [
        (
            cpu_seconds(lambda: subprocess.run(command, check=True, capture_output=True), resource.RUSAGE_CHILDREN),
            cpu_seconds(lambda: CountVectorizer().fit_transform(documents), resource.RUSAGE_SELF),
        )
        for _ in range(3)
    ]
    ours, peer = map(statistics.median, zip(*runs, strict=True))
    times = f"dunlin {ours:.3f} s, CountVectorizer {peer:.3f} s, {ours / peer:.2f}x"
    print(f"{path.name}: {len(documents)} documents, {times}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        for name in sys.argv[1:]:
            compare(Path(name), Path(directory, "documents.txt"))
