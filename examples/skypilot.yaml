# Trains one model on four spot instances, with a bucket as the only shared state. After a preemption, SkyPilot starts
# new instances, and the run resumes from the bucket. Launch it from the root of the repository:
#
#     cargo zigbuild --release --target x86_64-unknown-linux-gnu.2.17
#     export DUNLIN_TOKEN=$(openssl rand -hex 16)
#     sky jobs launch examples/skypilot.yaml --secret DUNLIN_TOKEN \
#         --env DATA=s3://my-bucket/ratings.csv --env RUN=s3://my-bucket/run
name: dunlin
num_nodes: 4

resources:
  infra: aws
  cpus: 4+
  use_spot: true
  job_recovery:
    # A machine that receives a preemption notice exits with code 3 before it is stopped.
    recover_on_exit_codes: [3]

envs:
  DATA: null
  RUN: null

secrets:
  DUNLIN_TOKEN: null

file_mounts:
  ~/bin/dunlin: target/x86_64-unknown-linux-gnu/release/dunlin

# Copies through a bucket lose their permissions.
setup: chmod +x ~/bin/dunlin

run: |
  ~/bin/dunlin spot run --coordinator "$RUN" --notice aws --workers 4 -- \
      train mf --train "$DATA" --lanes 16 --out "$RUN"
