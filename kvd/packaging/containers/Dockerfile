# Run from the repository root: docker build -f kvd/packaging/containers/Dockerfile -t kvd:0.12.0 .
ARG BUILD_IMAGE=rust:1.100-slim-bookworm
ARG RUNTIME_IMAGE=debian:bookworm-slim

FROM $BUILD_IMAGE AS build
RUN apt-get update && apt-get install -y --no-install-recommends make
WORKDIR /src
COPY . .
RUN cargo build --locked --profile dist --features kvd/jemalloc -p kvd -p kvctl -p kvtop

FROM $RUNTIME_IMAGE
# kvctl verifies S3 endpoints with the system's CA certificates.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
RUN useradd --system --uid 7400 kvd && install -d -o kvd -m 0700 /data
COPY --from=build /src/target/dist/kvd /src/target/dist/kvctl /src/target/dist/kvtop /usr/local/bin/
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 7400
# This address accepts both IPv6 and IPv4 connections.
ENV KVD_DATA_DIR=/data KVD_LISTEN=[::]:7400
VOLUME /data
# The Redis port is served only if KVD_REDIS_LISTEN is set.
EXPOSE 7400 6379
ENTRYPOINT ["kvd"]
