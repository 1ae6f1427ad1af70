# An image with the dunlin command. Build it from the root of the repository:
#
#     docker build -f examples/Dockerfile -t registry.example/dunlin .

FROM rust:1.100-bookworm AS build
COPY . /source
RUN cargo install --locked --path /source/crates/cli --root /usr/local

FROM debian:bookworm-slim
# HTTPS connections to object stores need the root certificates.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
COPY --from=build /usr/local/bin/dunlin /usr/local/bin/dunlin
USER 10001:10001
# In this form, dunlin is the container's first process and receives SIGTERM.
ENTRYPOINT ["dunlin"]
