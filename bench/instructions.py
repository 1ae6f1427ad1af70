"""Compares the instruction counts and the models of two builds, training on one thread.

    python bench/instructions.py OLD NEW [WORKLOAD...]

OLD and NEW are `dunlin` executables. Valgrind counts the instructions, so other load on the machine has no effect. It
supports AVX2 but not AVX-512. The count for *startup* is that of a run of one epoch, from loading to saving. The count
for *training* is the increase with the workload's number of epochs, and includes their evaluation.
"""

import re
import subprocess
import sys
import tempfile
from pathlib import Path

DATA = Path(__file__).parent / "../../shared/data"
RATINGS = DATA / "movielens-100k/u1.base.gz"
DOCUMENTS = "synth:lda?docs=500&words=2000&topics=20"
SPARSE = "synth:softmax?n=3000&columns=2000&nonzeros=50"
BINARY = DATA / "a9a/a9a.test.svm.gz"
DIGITS = "sample:digits"

#: The model, data, number of epochs and settings. The settings name everything whose default differs between releases.
WORKLOADS: dict[str, tuple[str, Path | str, int, str]] = {
    "mf": ("mf", RATINGS, 4, "rank=32"),
    "mf-als": ("mf", "synth:mf?n=20000", 3, "rank=16 solver=als"),
    "implicit": ("implicit", "synth:mf?n=20000", 3, "rank=32 regularisation=10"),
    "lda": ("lda", DOCUMENTS, 6, "topics=100 sampler=ahead"),
    "lda-vb": ("lda-vb", DOCUMENTS, 2, "topics=20"),
    "softmax-dual": ("softmax", SPARSE, 4, "solver=dual c=10 bias=false"),
    "softmax-lbfgs": ("softmax", SPARSE, 6, "solver=lbfgs c=10 bias=false"),
    "softmax-newton": ("softmax", DIGITS, 5, "solver=newton c=1 bias=true"),
    "ds-softmax": ("ds-softmax", SPARSE + "&classes=50", 3, "solver=dual c=10 bias=false"),
    "logistic": ("logistic", BINARY, 5, "solver=newton c=1 bias=false"),
    "svm": ("svm", BINARY, 8, "solver=dual c=1 bias=false"),
    "lasso": ("lasso", "synth:lasso?n=200&columns=500", 40, "solver=proximal lambda_fraction=0.01"),
    "kmeans": ("kmeans", DIGITS, 6, "clusters=100 start=random"),
    "nmf": ("nmf", DIGITS, 8, "components=16"),
    "sparse-coding": ("sparse-coding", DIGITS, 2, ""),
    "dml": ("dml", DIGITS, 4, "solver=descent"),
    "mlp": ("mlp", DIGITS, 2, ""),
    "lenet": ("lenet", "synth:softmax?n=16&columns=784&nonzeros=150", 2, ""),
}


def train(dunlin: str, workload: str, epochs: int) -> tuple[int, bytes]:
    """Returns the number of instructions and the trained tables."""
    model, data, _, settings = WORKLOADS[workload]
    with tempfile.TemporaryDirectory() as directory:
        valgrind = ["valgrind", "--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={directory}/counts"]
        flags = [f"--train={data}", f"--epochs={epochs}", "--workers=1", "--lanes=1", f"--out={directory}/run"]
        flags += [f"--set={setting}" for setting in settings.split()]
        # Valgrind would not follow the re-execution that enables huge pages.
        command = ["env", "DUNLIN_NO_REEXEC=1", *valgrind, dunlin, "train", model, *flags]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        count = re.search(r"I\s+refs:\s+([\d,]+)", result.stderr)
        if result.returncode != 0 or count is None:
            raise SystemExit(f"{workload} failed with {dunlin}:\n{result.stderr}")
        return int(count[1].replace(",", "")), Path(directory, "run/model.safetensors").read_bytes()


def measure(dunlin: str, workload: str) -> tuple[int, int, bytes]:
    """Returns the instructions of startup and of training, and the trained tables."""
    startup, _ = train(dunlin, workload, 1)
    total, tables = train(dunlin, workload, WORKLOADS[workload][2])
    return startup, total - startup, tables


def main() -> None:
    """Prints a table with millions of instructions."""
    if len(sys.argv) < 3 or not set(sys.argv[3:]) <= WORKLOADS.keys():
        raise SystemExit(f"{__doc__}\nThe workloads are {', '.join(WORKLOADS)}.")
    if not DATA.is_dir():
        raise SystemExit(f"the datasets in {DATA} are absent")
    print("| Workload | Startup, old | New | Training, old | New | Ratio | Same model |\n|---|--:|--:|--:|--:|--:|---|")
    for workload in sys.argv[3:] or WORKLOADS:
        old, new = (measure(dunlin, workload) for dunlin in sys.argv[1:3])
        counts = " | ".join(f"{count / 1e6:.0f}" for count in (old[0], new[0], old[1], new[1]))
        print(f"| {workload} | {counts} | {new[1] / old[1]:.2f} | {'yes' if old[2] == new[2] else 'no'} |", flush=True)


if __name__ == "__main__":
    main()
