#!/bin/bash
# Trains one model on four nodes, and requeues itself at the time limit until training is complete. The arguments are
# those of `dunlin train`, and --out must be on a shared file system:
#
#     sbatch slurm.sbatch mf --train ratings.csv --out run
#
#SBATCH --job-name=dunlin
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=1
#SBATCH --time=04:00:00
#SBATCH --signal=USR1@120
#SBATCH --requeue
#SBATCH --no-kill
#SBATCH --open-mode=append

DUNLIN_TOKEN=$(openssl rand -hex 16) || exit
export DUNLIN_TOKEN

# srun returns the highest exit code of its tasks, but the run survives failed workers. Rank 0 therefore saves its own
# code in the working directory. The trap keeps its shell alive when Slurm signals every process.
export CODE_FILE=$PWD/.dunlin-$SLURM_JOB_ID
rm -f "$CODE_FILE"
task='trap : USR1 TERM; "$@"; code=$?; [ "$SLURM_PROCID" != 0 ] || echo "$code" > "$CODE_FILE"'
srun --no-kill --kill-on-bad-exit=0 --wait=0 bash -c "$task" task dunlin train "$@" --cluster env --resume
code=$(cat "$CODE_FILE") || exit
rm "$CODE_FILE"

# Exit code 3 means that a signal stopped the run after a checkpoint.
if [ "$code" = 3 ]; then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
